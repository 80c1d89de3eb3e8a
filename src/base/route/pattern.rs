//! Patterns for one part of a request: templates such as `/users/<id>`, prefixes, and regular expressions.

use regex::bytes::{Regex, RegexBuilder};
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, ClassBytesRange, Hir, HirKind, Look};

/// Largest compiled regular expression in bytes.
const REGEX_BYTES_MAX: usize = 1 << 20;
/// Characters with a meaning in a regular expression.
const SPECIAL: &str = r"\.+*?()|[]{}^$";

/// Compiles a regular expression. Its classes and its cases are those of ASCII.
pub fn regex(text: &str) -> Result<Regex, String> {
    RegexBuilder::new(text).unicode(false).size_limit(REGEX_BYTES_MAX).build().map_err(|error| {
        let error = error.to_string();
        let why = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
        format!("{text:?} is not a regular expression: {why}")
    })
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Piece {
    Text(String),
    /// `<name>` or `<string:name>`: anything up to the next separator.
    Word,
    /// `<int:name>`.
    Number,
    /// `<path:name>`: anything.
    Rest,
}

/// Compiled regular expression. Two are equal if their texts are.
#[derive(Debug, Clone)]
pub(super) struct Engine(Box<Regex>);

impl PartialEq for Engine {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Pattern {
    /// Text with placeholders. It needs an engine only if a placeholder may end before the next separator.
    Template { pieces: Vec<Piece>, separator: u8, engine: Option<Engine> },
    /// A path, and all paths below it.
    Prefix(String),
    /// Regular expression whose matches begin with `literal`. Most are no more than that, and need no
    /// engine.
    Regex { literal: String, is_anchored: bool, engine: Option<Engine> },
}

impl Pattern {
    pub(super) fn template(text: &str, separator: u8) -> Result<Self, String> {
        let (mut pieces, mut rest, mut needs_engine) = (Vec::new(), text, false);
        while let Some((before, after)) = rest.split_once('<') {
            let (name, after) =
                after.split_once('>').ok_or_else(|| format!("a `<` in {text:?} is not closed"))?;
            let piece = match name.split_once(':') {
                None | Some(("string", _)) => Piece::Word,
                Some(("int", _)) => Piece::Number,
                Some(("path", _)) => Piece::Rest,
                Some((kind, _)) => {
                    return Err(format!("{kind:?} is not `string`, `int` or `path`"));
                }
            };
            needs_engine |=
                after.bytes().next().is_some_and(|next| next != separator || piece == Piece::Rest);
            pieces.extend([Piece::Text(before.to_owned()), piece]);
            rest = after;
        }
        pieces.push(Piece::Text(rest.to_owned()));
        let engine = needs_engine.then(|| {
            let source = |piece: &Piece| match piece {
                Piece::Text(text) => regex::escape(text),
                Piece::Word => format!("[^{}]+", char::from(separator)),
                Piece::Number => "[0-9]+".to_owned(),
                Piece::Rest => ".*".to_owned(),
            };
            regex(&format!("^{}$", pieces.iter().map(source).collect::<String>()))
        });
        let engine = engine.transpose()?.map(|regex| Engine(regex.into()));
        Ok(Self::Template { pieces, separator, engine })
    }

    pub(super) fn regex(text: &str) -> Result<Self, String> {
        let body = text.trim_prefix('^');
        let (literal, rest) =
            body.split_at(body.find(|it| SPECIAL.contains(it)).unwrap_or(body.len()));
        let is_literal = matches!(rest, "" | ".*" | ".*$");
        let engine = if is_literal { None } else { Some(Engine(regex(text)?.into())) };
        let mut literal = literal.to_owned();
        if rest.contains('|') {
            literal.clear();
        } else if rest.starts_with(['?', '*', '{', '+']) {
            literal.pop();
        }
        Ok(Self::Regex { literal, is_anchored: body.len() < text.len(), engine })
    }

    pub(super) fn matches(&self, value: &str) -> bool {
        match self {
            Self::Template { engine: Some(engine), .. } => engine.0.is_match(value.as_bytes()),
            Self::Template { pieces, separator, engine: None } => {
                let mut rest = value.as_bytes();
                for piece in pieces {
                    let run = |belongs: &dyn Fn(&u8) -> bool| {
                        Some(rest.iter().take_while(|it| belongs(it)).count()).filter(|it| *it > 0)
                    };
                    let length = match piece {
                        Piece::Text(text) => {
                            rest.starts_with(text.as_bytes()).then_some(text.len())
                        }
                        Piece::Word => run(&|byte| byte != separator),
                        Piece::Number => run(&u8::is_ascii_digit),
                        Piece::Rest => Some(rest.len()),
                    };
                    let Some(length) = length else { return false };
                    rest = &rest[length..];
                }
                rest.is_empty()
            }
            Self::Prefix(prefix) => below(value, prefix).is_some(),
            Self::Regex { literal, is_anchored, engine } => {
                let may = value.starts_with(literal) || (!is_anchored && value.contains(literal));
                may && engine.as_ref().is_none_or(|engine| engine.0.is_match(value.as_bytes()))
            }
        }
    }

    /// Returns the only value that matches, if there is just one.
    pub(super) fn only_value(&self) -> Option<&str> {
        let Self::Template { pieces, .. } = self else { return None };
        if let [Piece::Text(text)] = &pieces[..] { Some(text) } else { None }
    }

    /// Returns the text after the placeholder of a pattern such as `*.shop.example`, with its separator.
    pub(super) fn after_wildcard(&self) -> Option<&str> {
        let Self::Template { pieces, engine: None, .. } = self else { return None };
        match &pieces[..] {
            [Piece::Text(start), Piece::Word, Piece::Text(rest)] if start.is_empty() => {
                Some(rest.as_str()).filter(|rest| !rest.is_empty())
            }
            _ => None,
        }
    }

    /// Returns `true` if it is certain to match each value that `other` matches.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let start = match other {
            Self::Template { pieces, .. } => match pieces.first() {
                Some(Piece::Text(text)) => text,
                _ => "",
            },
            Self::Prefix(text) | Self::Regex { literal: text, is_anchored: true, .. } => text,
            Self::Regex { is_anchored: false, .. } => "",
        };
        // After this start, anything may follow.
        let takes_any_rest = match self {
            Self::Prefix(prefix) => prefix.ends_with('/') || start.len() > prefix.len(),
            Self::Regex { engine, .. } => engine.is_none(),
            Self::Template { pieces, .. } => {
                matches!(&pieces[..], [_, Piece::Rest, Piece::Text(end)] if end.is_empty())
            }
        };
        self == other || ((takes_any_rest || other.only_value().is_some()) && self.matches(start))
    }

    /// Returns a number above 0 that is greater for a narrower pattern.
    ///
    /// The fixed text of a template counts first, or that at the start of a regular expression, and a fixed end. So
    /// `^/admin` keeps its requests from `.*/download/.*`. Then all fixed text counts, and then the need for more.
    pub(super) fn strictness(&self) -> usize {
        let (leading, fixed, needs_more) = match self {
            Self::Template { pieces, .. } => {
                let length = |piece: &Piece| if let Piece::Text(it) = piece { it.len() } else { 0 };
                let fixed = pieces.iter().map(length).sum::<usize>();
                let needs_more = pieces.contains(&Piece::Word) || pieces.contains(&Piece::Number);
                (fixed + usize::from(!pieces.contains(&Piece::Rest)), fixed, needs_more)
            }
            Self::Prefix(text) => (text.len(), text.len(), !text.ends_with('/')),
            Self::Regex { literal, engine: None, .. } => (literal.len(), literal.len(), false),
            Self::Regex { literal, engine: Some(engine), .. } => {
                let mut parser = ParserBuilder::new().unicode(false).utf8(false).build();
                let tree = parser.parse(engine.0.as_str()).unwrap_or_else(|_| Hir::empty());
                let (Fixed { leading, all, is_whole }, known) =
                    (Fixed::of(&tree), tree.properties());
                let has_end = is_whole && known.look_set_suffix().contains(Look::End);
                let is_anchored = known.look_set_prefix().contains(Look::Start);
                let leading =
                    if is_anchored { leading + usize::from(has_end) } else { literal.len() };
                (leading, all, known.minimum_len() > Some(all))
            }
        };
        // Each path has its first character.
        (leading.saturating_sub(1) << 24) + 2 * fixed + usize::from(needs_more) + 1
    }

    /// Returns words between separators that every match has.
    pub(super) fn words(&self, separator: char) -> Vec<&str> {
        /// Returns the words of `text`, without those at an open end.
        fn whole(text: &str, separator: char, open: (bool, bool)) -> Vec<&str> {
            let mut words: Vec<_> = text.split(separator).skip(open.0.into()).collect();
            words.truncate(words.len().saturating_sub(open.1.into()));
            words.retain(|word| !word.is_empty());
            words
        }
        match self {
            Self::Template { pieces, .. } => {
                let texts = pieces.iter().enumerate().filter_map(|(at, piece)| {
                    let Piece::Text(text) = piece else { return None };
                    Some(whole(text, separator, (at > 0, at + 1 < pieces.len())))
                });
                texts.flatten().collect()
            }
            Self::Prefix(text) => whole(text, separator, (false, false)),
            Self::Regex { literal, is_anchored, .. } => {
                whole(literal, separator, (!is_anchored, true))
            }
        }
    }
}

/// Returns the rest of a path that is `prefix`, or lies below it.
pub fn below<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(prefix)?;
    (rest.is_empty() || rest.starts_with('/') || prefix.ends_with('/')).then_some(rest)
}

/// Least numbers of fixed bytes in a match. A letter in either case counts as fixed.
#[derive(Debug, Clone, Copy)]
struct Fixed {
    /// Those before the first free one.
    leading: usize,
    all: usize,
    /// `true` if no byte is free.
    is_whole: bool,
}

impl Fixed {
    const FREE: Self = Self { leading: 0, all: 0, is_whole: false };

    const fn text(length: usize) -> Self {
        Self { leading: length, all: length, is_whole: true }
    }

    fn of(tree: &Hir) -> Self {
        match tree.kind() {
            HirKind::Literal(text) => Self::text(text.0.len()),
            HirKind::Class(Class::Bytes(class))
                if class.iter().map(ClassBytesRange::len).sum::<usize>() <= 2 =>
            {
                Self::text(1)
            }
            HirKind::Class(_) => Self::FREE,
            HirKind::Empty | HirKind::Look(_) => Self::text(0),
            HirKind::Repetition(repeated) => {
                let (one, least) = (Self::of(&repeated.sub), repeated.min as usize);
                let is_whole = one.is_whole && repeated.max.is_some();
                Self { leading: one.leading * least.min(1), all: one.all * least, is_whole }
            }
            HirKind::Capture(group) => Self::of(&group.sub),
            HirKind::Concat(parts) => {
                parts.iter().map(Self::of).fold(Self::text(0), |start, next| Self {
                    leading: start.leading + if start.is_whole { next.leading } else { 0 },
                    all: start.all + next.all,
                    is_whole: start.is_whole && next.is_whole,
                })
            }
            HirKind::Alternation(choices) => {
                let least = choices.iter().map(Self::of).reduce(|one, other| Self {
                    leading: one.leading.min(other.leading),
                    all: one.all.min(other.all),
                    is_whole: one.is_whole && other.is_whole,
                });
                least.unwrap_or(Self::FREE)
            }
        }
    }
}
