//! Parses `authorized_keys`: recognizes the lines that are ssh keys. Pure.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};

use base::sha256::Sha256;

const FINGERPRINT: &str = "SHA256:";

/// Longest line in bytes: `sshd` ignores longer ones.
pub const LINE_BYTES_MAX: usize = 8_192;

/// Decodes key blobs with or without padding, because some tools omit it.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Error for a line that is not a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not an ssh key: a type such as `ssh-ed25519`, then its base64 text")]
pub struct BadKey {
    /// Line number, from 1.
    pub line: usize,
}

/// Lines of a text, sorted into keys and errors.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Parsed<'a> {
    /// Keys, with their options and comments.
    pub keys: Vec<&'a str>,
    /// Errors for the other lines, except empty lines and comments.
    pub bad: Vec<BadKey>,
}

/// Parses a text line by line.
pub fn parse(text: &str) -> Parsed<'_> {
    let mut parsed = Parsed::default();
    for (number, line) in text.lines().map(str::trim).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if is_key(line) {
            parsed.keys.push(line);
        } else {
            parsed.bad.push(BadKey { line: number + 1 });
        }
    }
    parsed
}

/// Returns `true` if a line is a key: `[OPTIONS] TYPE BASE64 [COMMENT]`. The decoded blob must
/// begin with the same type.
fn is_key(line: &str) -> bool {
    if line.len() > LINE_BYTES_MAX || line.contains('\0') {
        return false;
    }
    is_plain_key(line) || after_options(line).is_some_and(is_plain_key)
}

fn is_plain_key(line: &str) -> bool {
    let mut words = line.split_ascii_whitespace();
    let (Some(kind), Some(blob)) = (words.next(), words.next()) else { return false };
    let Ok(blob) = BASE64.decode(blob) else { return false };
    let Some((length, rest)) = blob.split_first_chunk::<4>() else { return false };
    let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
    // A blob that ends after its type has no key.
    rest.len() > length && rest.get(..length) == Some(kind.as_bytes())
}

/// Key in a line of `authorized_keys`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey<'a> {
    /// `true` if the line begins with options.
    pub has_options: bool,
    pub kind: &'a str,
    /// The blob in Base64.
    pub text: &'a str,
    pub comment: &'a str,
    blob: Vec<u8>,
}

impl<'a> PublicKey<'a> {
    /// Reads one of [`Parsed::keys`].
    pub fn of(line: &'a str) -> Option<Self> {
        let has_options = !is_plain_key(line);
        let plain = if has_options { after_options(line)? } else { line };

        let word = |text: &'a str| text.trim().split_once([' ', '\t']).unwrap_or((text.trim(), ""));
        let (kind, rest) = word(plain);
        let (text, comment) = word(rest);
        let blob = BASE64.decode(text).ok().filter(|_| is_plain_key(plain))?;
        Some(Self { has_options, kind, text, comment: comment.trim(), blob })
    }

    /// Returns the hash as `ssh-keygen -l` prints it.
    pub fn fingerprint(&self) -> String {
        format!("{FINGERPRINT}{}", STANDARD_NO_PAD.encode(Sha256::digest(&self.blob)))
    }

    /// Returns `true` if the blob has all fields of its type (RFC 4253, 5656 and 8709), and nothing else.
    pub fn is_whole(&self) -> bool {
        let (mut rest, mut count) = (&self.blob[..], 0);
        while let Some((length, field)) = rest.split_first_chunk::<4>() {
            let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
            let Some(after) = field.get(length..) else { return false };
            (rest, count) = (after, count + 1);
        }

        let wanted = match self.kind {
            "ssh-ed25519" => 2,
            "ssh-rsa" | "sk-ssh-ed25519@openssh.com" => 3,
            "sk-ecdsa-sha2-nistp256@openssh.com" => 4,
            kind if kind.starts_with("ecdsa-sha2-") && !kind.contains("-cert-") => 3,
            _ => return false,
        };
        rest.is_empty() && count == wanted
    }
}

/// Returns the hash in a fingerprint.
pub fn hash_of(fingerprint: &str) -> Option<[u8; 32]> {
    STANDARD_NO_PAD.decode(fingerprint.strip_prefix(FINGERPRINT)?).ok()?.try_into().ok()
}

/// Returns the text after the options. A space inside quotes does not end them.
fn after_options(line: &str) -> Option<&str> {
    let mut quoted = false;
    let mut escaped = false;
    for (at, c) in line.char_indices() {
        match c {
            '"' if !escaped => quoted = !quoted,
            ' ' | '\t' if !quoted => return Some(line[at..].trim_start()),
            _ => {}
        }
        escaped = c == '\\' && !escaped;
    }
    None
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Valid keys without a known private half.
    pub(crate) const ED25519: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ1tT1o7ZC8yxvR5Yk1UQ0h0d2c0bDhqUHZ4Zm5yc3V2 core@a";
    pub(crate) const OTHER: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIGJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJi b";

    #[test]
    fn key_may_have_options_and_a_comment() {
        let with_options = format!("command=\"echo \\\"a b\\\"\",no-pty {ED25519}");
        let no_comment = ED25519.rsplit_once(' ').unwrap().0;
        for line in [ED25519, &with_options, no_comment] {
            assert_eq!(parse(line), Parsed { keys: vec![line], bad: vec![] }, "{line}");
        }
    }

    #[test]
    fn invalid_line_is_reported_with_its_number() {
        let type_differs = ED25519.replace("ssh-ed25519 ", "ssh-rsa ");
        let cut = &ED25519[..20];
        for bad in ["hello", "ssh-rsa", "ssh-rsa AAAA", "root:x:0:0:root:/root", cut, &type_differs]
        {
            let text = format!("# keys\n\n{bad}\n{ED25519}\r\n");
            let parsed = parse(&text);
            assert_eq!(parsed.bad, [BadKey { line: 3 }], "{bad}");
            assert_eq!(parsed.keys, [ED25519]);
        }
    }
}
