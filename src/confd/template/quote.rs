//! Letters in bytes, and their escaped forms for Go, HTML, JavaScript and URLs.

pub(super) use base::text::first_letter;

/// Control characters with their letters after a backslash.
pub(super) const ESCAPES: [(u8, u8); 7] =
    [(7, b'a'), (8, b'b'), (12, b'f'), (b'\n', b'n'), (b'\r', b'r'), (b'\t', b't'), (11, b'v')];

/// Longest part of a template or of a value in a message, in letters.
const EXCERPT_LETTERS_MAX: usize = 120;

/// Returns each letter with its bytes.
pub(super) fn letters(mut text: &[u8]) -> impl Iterator<Item = (char, &[u8])> {
    std::iter::from_fn(move || {
        let (letter, length) = first_letter(text);
        Some((letter, text.split_off(..length)?)).filter(|_| length > 0)
    })
}

pub(super) fn push_letter(text: &mut Vec<u8>, letter: char) {
    text.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
}

/// Returns the beginning of a text, in one line.
pub(super) fn excerpt(text: &[u8]) -> String {
    let mut letters = letters(text).map(|(letter, _)| letter);
    let mut shown = String::new();
    for letter in letters.by_ref().take(EXCERPT_LETTERS_MAX) {
        if letter.is_control() { shown.extend(letter.escape_debug()) } else { shown.push(letter) }
    }
    shown.extend(letters.next().map(|_| '…'));
    shown
}

/// Returns `true` for letters, marks, numbers, punctuation, symbols and the space.
pub(super) fn is_printable(letter: char) -> bool {
    if letter.is_ascii() {
        return !letter.is_ascii_control();
    }
    // The standard library escapes all others. It escapes marks only at the beginning of a text.
    String::from_iter(['a', letter]).escape_debug().count() == 2
}

/// Letters that a quoted text may have without an escape.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Alphabet {
    Ascii,
    Unicode,
}

/// Writes a text as a constant of Go, between two `quote`s.
pub(super) fn constant(text: &[u8], quote: char, alphabet: Alphabet) -> Vec<u8> {
    let mut quoted = String::from(quote);
    for (letter, bytes) in letters(text) {
        let code = u32::from(letter);
        let named = ESCAPES.iter().find(|(control, _)| u32::from(*control) == code);
        let is_invalid = bytes.len() != letter.len_utf8();
        let escape = match named {
            Some((_, name)) => format!("\\{}", char::from(*name)),
            None if is_invalid || letter.is_ascii_control() => format!("\\x{:02x}", bytes[0]),
            None if letter == quote || letter == '\\' => format!("\\{letter}"),
            None if is_printable(letter)
                && (letter.is_ascii() || alphabet == Alphabet::Unicode) =>
            {
                quoted.push(letter);
                continue;
            }
            None if code < 0x1_0000 => format!("\\u{code:04x}"),
            None => format!("\\U{code:08x}"),
        };
        quoted += &escape;
    }
    quoted.push(quote);
    quoted.into_bytes()
}

/// Returns `true` if a text can stand between backticks.
pub(super) fn fits_backticks(text: &[u8]) -> bool {
    let fits = |letter: char| {
        letter == '\t' || !(letter.is_ascii_control() || "`\u{feff}".contains(letter))
    };
    str::from_utf8(text).is_ok_and(|text| text.chars().all(fits))
}

fn replaced(text: &[u8], replacement: impl Fn(char, &[u8]) -> Option<String>) -> Vec<u8> {
    let mut replaced = Vec::with_capacity(text.len());
    for (letter, bytes) in letters(text) {
        replaced
            .extend_from_slice(replacement(letter, bytes).as_ref().map_or(bytes, String::as_bytes));
    }
    replaced
}

pub(super) fn html(text: &[u8]) -> Vec<u8> {
    replaced(text, |letter, _| {
        let entity = match letter {
            '"' => "&#34;",
            '\'' => "&#39;",
            '&' => "&amp;",
            '<' => "&lt;",
            '>' => "&gt;",
            '\0' => "\u{fffd}",
            _ => return None,
        };
        Some(entity.to_owned())
    })
}

pub(super) fn javascript(text: &[u8]) -> Vec<u8> {
    replaced(text, |letter, _| match letter {
        '\\' | '\'' | '"' => Some(format!("\\{letter}")),
        _ if "<>&=".contains(letter) || !(letter == '\x7f' || is_printable(letter)) => {
            Some(format!("\\u{:04X}", u32::from(letter)))
        }
        _ => None,
    })
}

pub(super) fn query(text: &[u8]) -> Vec<u8> {
    replaced(text, |letter, bytes| match letter {
        ' ' => Some("+".to_owned()),
        _ if letter.is_ascii_alphanumeric() || "-_.~".contains(letter) => None,
        _ => Some(bytes.iter().map(|byte| format!("%{byte:02X}")).collect::<Vec<_>>().concat()),
    })
}
