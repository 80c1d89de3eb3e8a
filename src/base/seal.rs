//! Encrypts values for the store, with ChaCha20-Poly1305 (RFC 8439).
//!
//! A sealed value is the Base64 of a random nonce, the ciphertext and its tag. It opens only under the name
//! that it was sealed for, so a copy under another name is useless.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use crate::random;

fn cipher(key: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("the key has 32 bytes"))
}

/// Seals a value.
///
/// # Panics
///
/// If the value has more than 256 GiB.
pub fn seal(key: &[u8; 32], name: &str, value: &[u8]) -> String {
    let nonce: [u8; NONCE_LEN] = random::secret();
    let mut sealed = value.to_vec();
    cipher(key)
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(name), &mut sealed)
        .expect("the value is short enough");
    STANDARD.encode([&nonce[..], &sealed].concat())
}

/// Opens a value. Returns `None` if it is damaged, or was sealed with another key or name.
pub fn open(key: &[u8; 32], name: &str, sealed: &str) -> Option<Vec<u8>> {
    let mut bytes = STANDARD.decode(sealed).ok()?;
    let (nonce, rest) = bytes.split_first_chunk_mut()?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    cipher(key).open_in_place(nonce, Aad::from(name), rest).ok().map(|value| value.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_opens_only_with_its_key_and_name() {
        let sealed = seal(&[1; 32], "db", b"value");
        assert_eq!(open(&[1; 32], "db", &sealed).unwrap(), b"value");
        assert_ne!(seal(&[1; 32], "db", b"value"), sealed);
        assert_eq!(open(&[2; 32], "db", &sealed), None);
        assert_eq!(open(&[1; 32], "other", &sealed), None);
        assert_eq!(open(&[1; 32], "db", &sealed[..16]), None);
        assert_eq!(open(&[1; 32], "db", ""), None);
    }
}
