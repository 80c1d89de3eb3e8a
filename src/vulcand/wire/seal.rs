//! Sealed values: the `secretbox` of `NaCl`, which is `XSalsa20` with `Poly1305`.

use std::fmt;
use std::str::FromStr;

use poly1305::Poly1305;
use poly1305::universal_hash::KeyInit as _;
use salsa20::XSalsa20;
use salsa20::cipher::{KeyIvInit as _, StreamCipher as _};
use serde_json::Value;
use subtle::ConstantTimeEq as _;

use crate::wire::KeyPair;
use crate::wire::json::{self, Blob, objects};

const ENCRYPTION: &str = "secretbox.v1";
const TAG_BYTES: usize = 16;

objects! {
    struct Sealed {
        encryption: String,
        value: Secretbox,
    }

    struct Secretbox {
        /// The tag, then the encrypted bytes.
        val: Blob,
        nonce: Blob,
    }
}

/// Failure to open a sealed value. It has no source, since a parser's message could quote a private key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SealError {
    #[error("a `KeyPair` needs `-sealKey`, or `VULCAND_SEAL_KEY`")]
    NoKey,
    #[error("a seal key has 64 hexadecimal digits, as from `vctl secret new_key`")]
    BadKey,
    #[error("`KeyPair` is not sealed as `vctl secret seal_keypair` does it")]
    NotSealed,
    #[error("the sealed `KeyPair` is cut short")]
    Truncated,
    #[error("`KeyPair` is damaged, or sealed with another key")]
    Damaged,
    #[error("the sealed value is not a key pair")]
    NotAKeyPair,
}

/// Key that all balancers of a cluster share.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct SealKey([u8; 32]);

impl fmt::Debug for SealKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SealKey")
    }
}

impl FromStr for SealKey {
    type Err = SealError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = hex::FromHex::from_hex(text.trim()).ok();
        bytes.map(Self).ok_or(SealError::BadKey)
    }
}

impl SealKey {
    /// Returns the JSON of the box.
    pub(crate) fn seal(&self, pair: &KeyPair) -> String {
        let nonce: [u8; 24] = base::random::secret();
        let (mut cipher, mac) = self.start(nonce);
        let mut bytes = json::text(pair).into_bytes();
        cipher.apply_keystream(&mut bytes);
        let val = Blob([&mac.compute_unpadded(&bytes)[..], &bytes].concat());
        let value = Secretbox { val, nonce: Blob(nonce.to_vec()) };
        json::text(&Sealed { encryption: ENCRYPTION.to_owned(), value })
    }

    /// Returns the box as the store has it. The original keeps it as bytes.
    pub(crate) fn seal_value(&self, pair: &KeyPair) -> Value {
        serde_json::json!(Blob(self.seal(pair).into_bytes()))
    }

    /// Returns the key in hexadecimal digits.
    pub(crate) fn text(&self) -> String {
        hex::encode(self.0)
    }

    /// Opens a box that is written as JSON, or as JSON in base64.
    pub(crate) fn open(&self, value: &Value) -> Result<KeyPair, SealError> {
        let sealed = match serde_json::from_value(value.clone()) {
            Ok(Blob(bytes)) => json::parse(&String::from_utf8_lossy(&bytes)),
            Err(_) => json::decode(value.clone()),
        };
        let sealed: Option<Sealed> = sealed.ok();
        let sealed = sealed.filter(|sealed| sealed.encryption == ENCRYPTION);
        let Secretbox { val, nonce } = sealed.ok_or(SealError::NotSealed)?.value;
        let (Ok(nonce), Some((tag, bytes))) =
            (nonce.0.try_into(), val.0.split_at_checked(TAG_BYTES))
        else {
            return Err(SealError::Truncated);
        };
        let (mut cipher, mac) = self.start(nonce);
        if !bool::from(mac.compute_unpadded(bytes)[..].ct_eq(tag)) {
            return Err(SealError::Damaged);
        }
        let mut bytes = bytes.to_vec();
        cipher.apply_keystream(&mut bytes);
        json::parse(&String::from_utf8_lossy(&bytes)).map_err(|_| SealError::NotAKeyPair)
    }

    /// The first 32 bytes of the stream are the key of the tag.
    fn start(&self, nonce: [u8; 24]) -> (XSalsa20, Poly1305) {
        let mut cipher = XSalsa20::new(&self.0.into(), &nonce.into());
        let mut key = [0; 32];
        cipher.apply_keystream(&mut key);
        (cipher, Poly1305::new(&key.into()))
    }
}
