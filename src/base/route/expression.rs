//! Expressions in Go's syntax: calls with constant arguments, comparisons, `&&`, `||` and parentheses.

/// Longest expression in bytes.
const BYTES_MAX: usize = 8 << 10;
/// Deepest nesting of parentheses.
const DEPTH_MAX: usize = 16;

#[derive(Debug, Clone, PartialEq)]
pub enum Constant {
    /// Text in backticks or double quotes.
    Text(String),
    Number(f64),
}

/// Operator of a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operator {
    /// `==`
    Equal,
    /// `!=`
    Unequal,
    /// `<=`
    AtMost,
    /// `>=`
    AtLeast,
    /// `<`
    Less,
    /// `>`
    Greater,
}

impl Operator {
    /// Compares two values.
    pub fn holds<T: PartialOrd + ?Sized>(self, left: &T, right: &T) -> bool {
        match self {
            Self::Equal => left == right,
            Self::Unequal => left != right,
            Self::AtMost => left <= right,
            Self::AtLeast => left >= right,
            Self::Less => left < right,
            Self::Greater => left > right,
        }
    }
}

/// Call of a function, whose result may be compared.
#[derive(Debug, Clone, PartialEq)]
pub struct Call {
    /// Name of the function.
    pub name: String,
    pub arguments: Vec<Constant>,
    /// Operator and right side.
    pub comparison: Option<(Operator, Constant)>,
}

/// Expression whose calls have become terms of type `T`.
#[derive(Debug, Clone, PartialEq)]
pub enum Expression<T> {
    Term(T),
    /// Parts joined by `&&`.
    All(Vec<Self>),
    /// Parts joined by `||`.
    Any(Vec<Self>),
}

impl<T> Expression<T> {
    /// Parses `text`. `term` gives each call its meaning, or refuses it.
    pub fn parse(text: &str, term: fn(Call) -> Result<T, String>) -> Result<Self, String> {
        if text.len() > BYTES_MAX {
            return Err(format!("it is longer than {BYTES_MAX} bytes"));
        }
        let mut parser = Parser { rest: text, term };
        let expression = parser.any(0)?;
        if parser.rest.trim().is_empty() { Ok(expression) } else { parser.expected("`&&` or `||`") }
    }

    /// Returns the value for these values of the terms.
    pub fn holds(&self, term: &impl Fn(&T) -> bool) -> bool {
        match self {
            Self::Term(one) => term(one),
            Self::All(parts) => parts.iter().all(|part| part.holds(term)),
            Self::Any(parts) => parts.iter().any(|part| part.holds(term)),
        }
    }
}

struct Parser<'a, T> {
    rest: &'a str,
    term: fn(Call) -> Result<T, String>,
}

impl<'a, T> Parser<'a, T> {
    fn any(&mut self, depth: usize) -> Result<Expression<T>, String> {
        let mut parts = vec![self.all(depth)?];
        while self.takes("||") {
            parts.push(self.all(depth)?);
        }
        Ok(if parts.len() == 1 { parts.remove(0) } else { Expression::Any(parts) })
    }

    fn all(&mut self, depth: usize) -> Result<Expression<T>, String> {
        let mut parts = vec![self.part(depth)?];
        while self.takes("&&") {
            parts.push(self.part(depth)?);
        }
        Ok(if parts.len() == 1 { parts.remove(0) } else { Expression::All(parts) })
    }

    fn part(&mut self, depth: usize) -> Result<Expression<T>, String> {
        if !self.takes("(") {
            return self.call().and_then(self.term).map(Expression::Term);
        }
        if depth == DEPTH_MAX {
            return Err(format!("it has more than {DEPTH_MAX} levels of parentheses"));
        }
        let inner = self.any(depth + 1)?;
        if self.takes(")") { Ok(inner) } else { self.expected("`)`") }
    }

    fn call(&mut self) -> Result<Call, String> {
        let name = self.word(|letter| letter.is_ascii_alphanumeric()).to_owned();
        if name.is_empty() {
            return self.expected("a function");
        }
        let mut arguments = Vec::new();
        // The manual of vulcand also writes `Attempts <= 2`.
        if self.takes("(") {
            while !self.takes(")") {
                if !arguments.is_empty() && !self.takes(",") {
                    return self.expected("`,` or `)`");
                }
                arguments.push(self.constant()?);
            }
        }
        let operators = [
            ("==", Operator::Equal),
            ("!=", Operator::Unequal),
            ("<=", Operator::AtMost),
            (">=", Operator::AtLeast),
            ("<", Operator::Less),
            (">", Operator::Greater),
        ];
        let comparison = match operators.into_iter().find(|(sign, _)| self.takes(sign)) {
            Some((_, operator)) => Some((operator, self.constant()?)),
            None => None,
        };
        Ok(Call { name, arguments, comparison })
    }

    fn constant(&mut self) -> Result<Constant, String> {
        if self.takes("`") {
            let Some((text, rest)) = self.rest.split_once('`') else {
                return Err("a backtick is not closed".to_owned());
            };
            self.rest = rest;
            return Ok(Constant::Text(text.to_owned()));
        }
        if self.rest.starts_with('"') {
            // The common escapes of Go are those of JSON.
            let mut texts = serde_json::Deserializer::from_str(self.rest).into_iter();
            let Some(Ok(text)) = texts.next() else {
                return Err("a text in quotes is not closed, or has an unknown escape".to_owned());
            };
            self.rest = &self.rest[texts.byte_offset()..];
            return Ok(Constant::Text(text));
        }
        let number = self.word(|letter| letter.is_ascii_digit() || letter == '.').parse();
        number.map(Constant::Number).or_else(|_| self.expected("a number or a text in backticks"))
    }

    fn word(&mut self, belongs: fn(char) -> bool) -> &'a str {
        let text = self.rest.trim_start();
        let (word, rest) = text.split_at(text.find(|it| !belongs(it)).unwrap_or(text.len()));
        self.rest = rest;
        word
    }

    fn takes(&mut self, sign: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(sign).map(|rest| self.rest = rest).is_some()
    }

    fn expected<U>(&self, what: &str) -> Result<U, String> {
        let next: String = self.rest.trim().chars().take(20).collect();
        Err(if next.is_empty() {
            format!("{what} is missing at the end")
        } else {
            format!("{what} is missing before {next:?}")
        })
    }
}
