//! Decoder for text files in UTF-8 or UTF-16, with or without a byte-order mark.

/// Replaces undecodable bytes. It is a noncharacter of Unicode, so no valid text contains it.
pub const UNREADABLE: char = '\u{fdd0}';

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8 text; save the file as UTF-8")]
pub struct BadEncoding {
    /// First undecodable line, from 1.
    pub line: usize,
    /// The text, with [`UNREADABLE`] for undecodable bytes.
    pub readable: String,
}

const MARK: char = '\u{feff}';

/// Decodes a file and removes the byte-order mark.
///
/// UTF-16 is recognized by its mark, or else by a zero byte beside the first ASCII character. UTF-8
/// text never begins with such a pair.
pub fn decode(bytes: &[u8]) -> Result<String, BadEncoding> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => from_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => from_utf16(rest, u16::from_be_bytes),
        [1..=u8::MAX, 0, ..] => from_utf16(bytes, u16::from_le_bytes),
        [0, 1..=u8::MAX, ..] => from_utf16(bytes, u16::from_be_bytes),
        _ => from_utf8(bytes),
    };
    let text = text?;
    let text = text.strip_prefix(MARK).map(str::to_owned).unwrap_or(text);
    // Classic Mac OS ended lines with `\r`, and some editors still do.
    Ok(if text.contains('\n') { text } else { text.replace('\r', "\n") })
}

fn from_utf8(bytes: &[u8]) -> Result<String, BadEncoding> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return Ok(text.to_owned());
    }
    let mut readable = String::new();
    for chunk in bytes.utf8_chunks() {
        readable.push_str(chunk.valid());
        readable.extend((!chunk.invalid().is_empty()).then_some(UNREADABLE));
    }
    Err(BadEncoding::of(readable))
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, BadEncoding> {
    let (pairs, odd) = bytes.as_chunks::<2>();
    let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
    match String::from_utf16(&units) {
        Ok(text) if odd.is_empty() => Ok(text),
        Ok(_) | Err(_) => {
            let letters = char::decode_utf16(units).map(|letter| letter.unwrap_or(UNREADABLE));
            let torn = odd.first().map(|_| UNREADABLE);
            Err(BadEncoding::of(letters.chain(torn).collect()))
        }
    }
}

impl BadEncoding {
    fn of(readable: String) -> Self {
        let good = readable.split(UNREADABLE).next().unwrap_or_default();
        Self { line: good.matches('\n').count() + 1, readable }
    }
}

/// Returns the first character and its length. An invalid byte is U+FFFD of length 1; the end has length 0.
pub fn first_letter(text: &[u8]) -> (char, usize) {
    match text.first() {
        None => (char::REPLACEMENT_CHARACTER, 0),
        Some(byte) if byte.is_ascii() => (char::from(*byte), 1),
        Some(_) => {
            let chunk = text[..text.len().min(4)].utf8_chunks().next();
            let letter = chunk.and_then(|chunk| chunk.valid().chars().next());
            letter.map_or((char::REPLACEMENT_CHARACTER, 1), |letter| (letter, letter.len_utf8()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn encodings_decode_to_the_same_text() {
        let clean = "[Unit]\nDescription=é 🦀\n";
        let marked = format!("{MARK}{clean}");
        for bytes in [
            clean.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            utf16(&marked, u16::to_le_bytes),
            utf16(&marked, u16::to_be_bytes),
            utf16(clean, u16::to_le_bytes),
            utf16(clean, u16::to_be_bytes),
            clean.replace('\n', "\r").into_bytes(),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(clean), "{bytes:?}");
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn unknown_encoding_is_reported_with_its_line() {
        let refused = decode(b"a\nb\ncaf\xe9\nd").unwrap_err();
        assert_eq!(refused, BadEncoding { line: 3, readable: "a\nb\ncaf\u{fdd0}\nd".to_owned() });
        assert_eq!(refused.to_string(), "line 3 is not UTF-8 text; save the file as UTF-8");
        let mut torn = utf16("a\nb", u16::to_le_bytes);
        torn.push(0xd8);
        assert_eq!(decode(&torn).unwrap_err().line, 2);
    }
}
