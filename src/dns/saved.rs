//! A document in the store that only the leading member writes.

use serde::Serialize;
use serde::de::DeserializeOwned;

use rpc::document::{self, ABSENT};
use rpc::keys::{Keys, KeysFailure};

pub(crate) struct Saved<'a, T> {
    keys: &'a dyn Keys,
    path: &'a str,
    index: u64,
    pub(crate) value: T,
}

impl<'a, T: Serialize + DeserializeOwned + Default + PartialEq> Saved<'a, T> {
    /// A value that cannot be read counts as none. The cluster then takes fewer records for its own, and never more.
    pub(crate) async fn read(keys: &'a dyn Keys, path: &'a str) -> Result<Self, KeysFailure> {
        let (text, index) = document::read(keys, path).await?.unwrap_or((String::new(), ABSENT));
        Ok(Self { keys, path, index, value: serde_json::from_str(&text).unwrap_or_default() })
    }

    /// Writes a value that differs. That fails if another member has written meanwhile.
    pub(crate) async fn set(&mut self, value: T) -> Result<(), KeysFailure> {
        if value != self.value {
            self.index = document::swap(self.keys, self.path, &value, self.index).await?;
            self.value = value;
        }
        Ok(())
    }
}
