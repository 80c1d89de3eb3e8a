//! Variables as Compose has them: `${NAME:-default}` in values, and files such as `.env`.

use std::collections::{BTreeMap, BTreeSet};

/// Deepest nesting of defaults.
const DEPTH_MAX: usize = 32;
/// Longest result, in bytes. Each line of a file could double it.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// Text whose variables cannot be replaced. No message has a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VariableError {
    #[error(
        "`${{` must be followed by a name and `}}`, as in `${{NAME:-default}}`; write `$$` for a `$`"
    )]
    Syntax,
    #[error("the variable `{name}` is required{}{why}", if why.is_empty() { "" } else { ": " })]
    Required { name: String, why: String },
    #[error("variables are nested deeper than {DEPTH_MAX} levels, or give more than 1 MiB")]
    TooLarge,
    #[error("a quote is not closed")]
    Quote,
    #[error("a line is `NAME=VALUE`")]
    Line,
}

/// Names of variables, each with `true` if it has a value that is not empty.
pub type Asked = BTreeMap<String, bool>;

/// Variables that a text has asked for.
#[derive(Debug, Default)]
pub struct Used {
    /// Those whose values are in the result.
    pub set: BTreeSet<String>,
    /// Those without a value and without a default.
    pub unset: BTreeSet<String>,
    pub asked: Asked,
}

/// Returns the value of a variable.
pub type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Replaces the variables in a text.
pub fn interpolate(
    text: &str,
    lookup: Lookup<'_>,
    used: &mut Used,
) -> Result<String, VariableError> {
    expand(text, lookup, used, DEPTH_MAX)
}

fn expand(
    mut text: &str,
    lookup: Lookup<'_>,
    used: &mut Used,
    depth: usize,
) -> Result<String, VariableError> {
    let depth = depth.checked_sub(1).ok_or(VariableError::TooLarge)?;
    let mut result = String::new();
    while let Some((before, rest)) = text.split_once('$') {
        result.push_str(before);
        let (inside, after) = match rest.strip_prefix('{') {
            Some(rest) => braced(rest).ok_or(VariableError::Syntax)?,
            None if name_of(rest).is_empty() => {
                result.push('$');
                text = rest.trim_prefix('$');
                continue;
            }
            None => rest.split_at(name_of(rest).len()),
        };
        result.push_str(&value_of(inside, lookup, used, depth)?);
        if result.len() > VALUE_BYTES_MAX {
            return Err(VariableError::TooLarge);
        }
        text = after;
    }
    Ok(result + text)
}

/// Returns the name at the start of a text.
fn name_of(text: &str) -> &str {
    let end = text.find(|it: char| !it.is_ascii_alphanumeric() && it != '_').unwrap_or(text.len());
    if text.starts_with(|first: char| first.is_ascii_digit()) { "" } else { &text[..end] }
}

/// Splits a text at the brace that closes the one before it.
fn braced(text: &str) -> Option<(&str, &str)> {
    let mut open = 1_usize;
    let end = text.bytes().position(|byte| {
        open = open + usize::from(byte == b'{') - usize::from(byte == b'}');
        open == 0
    });
    let end = end.or_else(|| text.rfind('}'))?;
    Some((&text[..end], &text[end + 1..]))
}

fn value_of(
    inside: &str,
    lookup: Lookup<'_>,
    used: &mut Used,
    depth: usize,
) -> Result<String, VariableError> {
    let name = name_of(inside);
    if name.is_empty() {
        return Err(VariableError::Syntax);
    }
    let rest = &inside[name.len()..];
    let (needs_text, operation) = rest.strip_prefix(':').map_or((false, rest), |rest| (true, rest));
    let value = lookup(name).filter(|value| !needs_text || !value.is_empty());
    used.asked.insert(name.to_owned(), value.as_ref().is_some_and(|value| !value.is_empty()));
    match (operation.split_at_checked(1), value) {
        (Some(("+", other)), Some(_)) | (Some(("-", other)), None) => {
            expand(other, lookup, used, depth)
        }
        (Some(("+", _)), None) => Ok(String::new()),
        (Some(("?", why)), None) => {
            Err(VariableError::Required { name: name.to_owned(), why: why.to_owned() })
        }
        (operation, _) if !rest.is_empty() && !matches!(operation, Some(("-" | "?", _))) => {
            Err(VariableError::Syntax)
        }
        (_, Some(value)) => {
            used.set.insert(name.to_owned());
            Ok(value)
        }
        (_, None) => {
            used.unset.insert(name.to_owned());
            Ok(String::new())
        }
    }
}

/// Parses a file of variables. Those of `lookup` win over earlier lines. The error has its line, and `gaps` gets the
/// lines that use an unset variable.
pub fn parse_file(
    text: &str,
    lookup: Lookup<'_>,
    gaps: &mut Vec<usize>,
) -> Result<BTreeMap<String, String>, (usize, VariableError)> {
    let mut all = BTreeMap::<String, String>::new();
    let (mut rest, mut bytes) = (text.trim_start(), 0);
    let mut line = 1;
    let mut last_start = 0;
    while !rest.is_empty() {
        let start = text.len() - rest.len();
        line += text[last_start..start].matches('\n').count();
        last_start = start;
        let known = |name: &str| lookup(name).or_else(|| all.get(name).cloned());
        let mut used = Used::default();
        let read = assignment(&mut rest, &known, &mut used).and_then(|found| {
            bytes += found.as_ref().map_or(0, |(_, value)| value.len());
            if bytes > 4 * VALUE_BYTES_MAX { Err(VariableError::TooLarge) } else { Ok(found) }
        });
        all.extend(read.map_err(|error| (line, error))?);
        gaps.extend((!used.unset.is_empty()).then_some(line));
        rest = rest.trim_start();
    }
    Ok(all)
}

/// Returns `true` for a name that a file of variables may have.
pub fn is_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|it| it.is_alphanumeric() || "_.-[]".contains(it))
}

/// Takes one line, or more if a value in quotes goes on.
fn assignment(
    rest: &mut &str,
    lookup: Lookup<'_>,
    used: &mut Used,
) -> Result<Option<(String, String)>, VariableError> {
    let exported = rest.strip_prefix("export").filter(|after| after.starts_with([' ', '\t']));
    let text = exported.map_or(*rest, |after| after.trim_start_matches([' ', '\t']));
    let (line, later) = text.split_once('\n').unwrap_or((text, ""));
    *rest = later;
    if line.starts_with('#') {
        return Ok(None);
    }
    let end = line.find(['=', ':']);
    let name = line[..end.unwrap_or(line.len())].trim_end();
    if !is_name(name) {
        return Err(VariableError::Line);
    }
    let Some(end) = end else { return Ok(lookup(name).map(|value| (name.to_owned(), value))) };
    let value = text[end + 1..].trim_start_matches([' ', '\t']);
    let value = if let Some(quote @ ('"' | '\'')) = value.chars().next() {
        let (inside, after) = quoted(&value[1..], quote).ok_or(VariableError::Quote)?;
        *rest = after;
        if quote == '"' { interpolate(&inside, lookup, used)? } else { inside }
    } else {
        let line = value.lines().next().unwrap_or_default();
        let plain = line.split_once(" #").map_or(line, |(before, _)| before);
        interpolate(plain.trim_end(), lookup, used)?
    };
    Ok(Some((name.to_owned(), value)))
}

/// Returns the text up to the closing quote without its escapes, and the rest.
fn quoted(text: &str, quote: char) -> Option<(String, &str)> {
    let (mut inside, mut all) = (String::new(), text.chars());
    loop {
        match all.next()? {
            end if end == quote => return Some((inside, all.as_str())),
            '\\' => match (all.next()?, quote) {
                (same, _) if same == quote => inside.push(quote),
                ('n', '"') => inside.push('\n'),
                ('r', '"') => inside.push('\r'),
                ('t', '"') => inside.push('\t'),
                ('\\', '"') => inside.push('\\'),
                ('$', '"') => inside.push_str("$$"),
                (other, _) => inside.extend(['\\', other]),
            },
            other => inside.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lookup(name: &str) -> Option<String> {
        [("A", "a$B"), ("E", "")].iter().find(|it| it.0 == name).map(|it| it.1.to_owned())
    }

    #[test]
    fn each_form_is_replaced_once() {
        let of = |text: &str| interpolate(text, &lookup, &mut Used::default());
        for (text, expected) in [
            ("$A ${A}x $Ax $$A $ $1 a$", "a$B a$Bx  $A $ $1 a$"),
            ("${E:-d} ${E-d} ${N-d} ${E:+p} ${E+p} ${A:+p} ${N+p}", "d  d  p p "),
            ("${N:-${M:-{\"a\":${A}}}}.${E?no}", "{\"a\":a$B}."),
        ] {
            assert_eq!(of(text).as_deref(), Ok(expected), "{text}");
        }
        assert_eq!(
            of("${E:?set it}").unwrap_err().to_string(),
            "the variable `E` is required: set it"
        );
        for text in ["${", "${}", "${A", "${A:}", "${A/x}", "${Aé}"] {
            assert_eq!(of(text), Err(VariableError::Syntax), "{text}");
        }
        assert_eq!(
            of(&format!("{}{}", "${N-".repeat(99), "}".repeat(99))),
            Err(VariableError::TooLarge)
        );
    }

    #[test]
    fn file_has_quotes_comments_and_variables() {
        let text = "# c\nexport X = 1#2 # c\nY='$X\\n'  # c\nZ=\"$X\\n\\$X\n\\\"\"\nA\nN\nA2: $A\nEMPTY=\n";
        let parse = |text: &str| parse_file(text, &lookup, &mut Vec::new());
        let all = parse(text).unwrap();
        let all: Vec<_> = all.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(all, ["A=a$B", "A2=a$B", "EMPTY=", "X=1#2", "Y=$X\\n", "Z=1#2\n$X\n\""]);
        assert_eq!(parse("A=1\n\nB=\"x\n"), Err((3, VariableError::Quote)));
        assert_eq!(parse("a b\n"), Err((1, VariableError::Line)));
        let doubling = format!("X=x\n{}", "X=$X$X\n".repeat(64));
        assert_eq!(parse(&doubling), Err((22, VariableError::TooLarge)));
    }
}
