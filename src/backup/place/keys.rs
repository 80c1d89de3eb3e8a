//! The random key of a place, from which the passwords of its repositories and the key of its manifests follow.
//!
//! The place has it sealed by the cluster's secret, so the cluster's directory opens it. A spare copy lets a member seal
//! it again after a rotation.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::{Result, refused};
use crate::place::shelf::Shelf;
use crate::place::{IN_BUCKET, POINTS, repository};
use crate::store::{Store, tls_file};
use base::durable_file::{self, Attributes};
use base::file_error::failed;
use base::net::tls::Secret;
use base::s3::Depth;
use base::seal;
use fleet::wire::backups::Source;
use rpc::wire::trust::{MemberKeys, SECRETS};

/// File among the certificates that only a machine with the secret has.
pub(crate) const MEMBER_KEYS: &str = "trust.json";

const FILE: &str = "key";
const FORMAT: u32 = 1;
/// Name under which the key is sealed.
const SEALED_AS: &str = "key of a place of backups";

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Key(String);

#[derive(Serialize, Deserialize)]
struct KeyFile {
    format: u32,
    /// Identifies the key, and tells nothing about it.
    check: String,
    sealed: String,
}

/// Place of the spare copy.
#[derive(Debug)]
pub(super) enum Spare<'a> {
    /// On a member, which has the cluster's secret anyway.
    File(&'a Path),
    /// A secret of the cluster, which a rotation seals again.
    Secret(&'a Store, &'a str),
}

impl Key {
    fn bytes(&self, purpose: &str) -> [u8; 32] {
        Secret::new(&self.0).bytes(purpose)
    }

    fn check(&self) -> String {
        hex::encode(self.bytes("check"))
    }

    pub(crate) fn password(&self, stack: &str) -> String {
        hex::encode(self.bytes(&format!("password of {stack}")))
    }

    /// Seals a manifest, or a chunk of an image. It opens only under its own path.
    pub(crate) fn seal(&self, path: &str, manifest: &[u8]) -> String {
        seal::seal(&self.bytes("manifests"), path, manifest)
    }

    pub(crate) fn open(&self, path: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        seal::open(&self.bytes("manifests"), path, str::from_utf8(sealed).ok()?)
    }
}

impl KeyFile {
    async fn read(shelf: &Shelf) -> Result<Option<Self>> {
        let Some(text) = shelf.get(FILE, None).await? else { return Ok(None) };
        match serde_json::from_slice::<Self>(&text) {
            Ok(file) if file.format == FORMAT => Ok(Some(file)),
            Ok(_) | Err(_) => {
                refused(format!("`{}` is damaged, or of a later version", shelf.name(FILE)))
            }
        }
    }

    fn open(&self, seal_keys: &[[u8; 32]]) -> Option<Key> {
        let opened = seal_keys.iter().find_map(|key| seal::open(key, SEALED_AS, &self.sealed))?;
        String::from_utf8(opened).ok().map(Key)
    }
}

impl Spare<'_> {
    async fn read(&self) -> Result<Option<Key>> {
        let bytes = match self {
            Self::File(path) => match fs::read(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                read => read.map_err(failed("read", path))?,
            },
            Self::Secret(store, name) => {
                if rpc::document::read(&*store.keys, &format!("{SECRETS}/{name}")).await?.is_none()
                {
                    return Ok(None);
                }
                store.trust.secret(name).await?
            }
        };
        Ok(String::from_utf8(bytes).ok().map(Key))
    }

    async fn write(&self, Key(text): &Key) -> Result<()> {
        match self {
            Self::File(path) => {
                Ok(durable_file::replace(path, text.as_bytes(), Attributes::mode(0o600))?)
            }
            Self::Secret(store, name) => Ok(store.trust.set_secret(name, text.as_bytes()).await?),
        }
    }
}

/// Returns the keys with which this cluster seals. There are two during a rotation, and the first one is in use.
pub(super) fn seal_keys() -> Result<Vec<[u8; 32]>> {
    let path = PathBuf::from(tls_file(MEMBER_KEYS));
    match serde_json::from_slice::<MemberKeys>(&fs::read(&path).map_err(failed("read", &path))?) {
        Ok(keys) => Ok(keys.secret_keys),
        // serde's message could quote a key.
        Err(_) => refused(format!("`{}` is damaged", path.display())),
    }
}

/// Returns the key of one of this cluster's places. It is made for a new place, and sealed again after a rotation.
pub(super) async fn open(shelf: &Shelf, spare: &Spare<'_>, seal_keys: &[[u8; 32]]) -> Result<Key> {
    let [current, ..] = seal_keys else { return refused("this member has no key for secrets") };
    let (file, kept) = (KeyFile::read(shelf).await?, spare.read().await);

    let key = match (&file, file.as_ref().and_then(|file| file.open(seal_keys))) {
        (_, Some(key)) => {
            if !kept.is_ok_and(|kept| kept.as_ref() == Some(&key)) {
                spare.write(&key).await?;
            }
            key
        }
        (Some(file), None) => match kept?.filter(|key| key.check() == file.check) {
            Some(key) => key,
            None => {
                return refused(format!(
                    "the cluster's secret does not open `{}`",
                    shelf.name(FILE)
                ));
            }
        },
        (None, None) => {
            let key = kept?.unwrap_or_else(|| Key(hex::encode(base::random::secret::<32>())));
            spare.write(&key).await?;
            key
        }
    };

    if file.is_none_or(|file| file.open(&[*current]).is_none()) {
        let sealed = seal::seal(current, SEALED_AS, key.0.as_bytes());
        let file = KeyFile { format: FORMAT, check: key.check(), sealed };
        shelf.put(FILE, serde_json::json!(file).to_string().into()).await?;
    }
    Ok(key)
}

/// Returns the key of another cluster's place, if the source opens it.
pub(super) async fn opened_by(source: &Source, shelf: &Shelf) -> Result<Option<Key>> {
    Ok(KeyFile::read(shelf).await?.and_then(|file| file.open(&source.seal_keys)))
}

/// Finds the youngest cluster in a bucket that has backups of a stack, and that the source opens. It only reads.
pub(crate) async fn find(source: &Source, stack: &str, own: Option<&str>) -> Result<(Shelf, Key)> {
    let location = source.location()?;
    let listed = format!("{}{IN_BUCKET}/", location.prefix);
    let mut clusters = location.bucket.listing(&listed, Depth::Children).await?.directories;
    clusters.retain(|name| name.strip_suffix('/') != own);
    clusters.sort_by_key(|name| name.trim_end_matches('/').rsplit('-').next()?.parse::<u64>().ok());

    // The address may be that of one cluster's directory.
    let directories = clusters.iter().rev().map(|name| format!("{IN_BUCKET}/{name}"));
    let mut is_locked = false;
    for directory in directories.chain([String::new()]) {
        let shelf = Shelf::below(source.location()?, &directory);
        if shelf.list(&format!("{}/{POINTS}", repository(stack))).await?.is_empty() {
            continue;
        }
        match opened_by(source, &shelf).await? {
            Some(key) => return Ok((shelf, key)),
            None => is_locked = true,
        }
    }

    let address = &source.address;
    if is_locked {
        return refused(format!(
            "no secret in that directory opens the backups of {stack} in {address}"
        ));
    }
    refused(format!(
        "no other cluster has backups of {stack} in {address}; those of this cluster need no `--from`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn key_outlasts_a_missed_rotation_and_then_opens_only_by_the_new_secret() {
        let root = tempfile::tempdir().unwrap();
        let (shelf, path) =
            (Shelf::Directory(root.path().join("place")), root.path().join("spare"));
        let password = async |seal_key| {
            let key = open(&shelf, &Spare::File(&path), &[[seal_key; 32]]).await;
            key.map(|key| key.password("shop")).map_err(|error| error.to_string())
        };

        let first = password(1).await.unwrap();
        assert_eq!(password(2).await.unwrap(), first);

        fs::remove_file(&path).unwrap();
        assert!(password(1).await.unwrap_err().contains("secret does not open"));
        assert_eq!(password(2).await.unwrap(), first);

        shelf.remove(FILE).await.unwrap();
        assert_eq!(password(3).await.unwrap(), first);
    }

    #[test]
    fn manifest_opens_only_under_its_own_name() {
        let key = Key("a".into());
        let sealed = key.seal("shop/1", b"units");
        assert_eq!(key.open("shop/1", sealed.as_bytes()).unwrap(), b"units");
        assert_eq!(key.open("blog/1", sealed.as_bytes()), None);
        assert_ne!(key.password("shop"), key.password("blog"));
    }
}
