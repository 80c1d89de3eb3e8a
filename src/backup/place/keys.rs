//! The random key of a place, from which the passwords of its repositories and the key of its manifests follow.
//!
//! The place has it sealed by the cluster's secret, so the cluster's directory opens it. A spare copy lets a member seal
//! it again after a rotation. A bucket also keeps the seals of earlier secrets, until the owner confirms a copy of the
//! directory with the present one.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::{BackupError, Result, refused};
use crate::place::shelf::{Shelf, absent};
use crate::store::{Store, tls_file};
use base::durable_file::{self, Attributes};
use base::file_error::failed;
use base::net::tls::Secret;
use base::seal;
use fleet_api::wire::backups::Source;
use rpc::document;
use rpc::wire::settings::{DIRECTORY_COPY, SETTINGS, Settings};
use rpc::wire::trust::{FORMER_SEAL_KEYS, MemberKeys, SECRETS, seal_key_id};

/// File among the certificates that only a machine with the secret has.
pub(crate) const MEMBER_KEYS: &str = "trust.json";

const FILE: &str = "key";
const FORMAT: u32 = 1;
/// Name under which the key is sealed.
const SEALED_AS: &str = "key of a place of backups";

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Key(String);

#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct KeyFile {
    format: u32,
    /// Identifies the key, and tells nothing about it.
    check: String,
    /// The key, sealed with the secret in use.
    sealed: String,
    /// The same, sealed with other secrets of the cluster. 0.3.0 ignores them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    others: Vec<String>,
}

/// Seals that a key is to have.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Sealing {
    current: [u8; 32],
    others: BTreeSet<[u8; 32]>,
    /// `true` if seals stay whose keys this member does not have.
    keeps_unknown: bool,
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
            Err(error) if !error.is_data() => {
                Err(BackupError::Damaged(format!("`{}` is damaged", shelf.name(FILE))))
            }
            Ok(_) | Err(_) => {
                refused(format!("`{}` is damaged, or of a later version", shelf.name(FILE)))
            }
        }
    }

    fn seals(&self) -> impl Iterator<Item = &String> {
        [&self.sealed].into_iter().chain(&self.others)
    }

    fn open(&self, seal_keys: &[[u8; 32]]) -> Option<Key> {
        let open =
            |sealed: &String| seal_keys.iter().find_map(|key| seal::open(key, SEALED_AS, sealed));
        String::from_utf8(self.seals().find_map(open)?).ok().map(Key)
    }

    /// Returns the file for a key. It equals the `known` one if that has the right seals.
    fn of(key: &Key, known: Option<&Self>, sealing: &Sealing) -> Self {
        let mut unused: Vec<_> = known.into_iter().flat_map(Self::seals).cloned().collect();
        let mut seal_with = |seal_key: &[u8; 32]| match unused
            .iter()
            .position(|sealed| seal::open(seal_key, SEALED_AS, sealed).is_some())
        {
            Some(at) => unused.remove(at),
            None => seal::seal(seal_key, SEALED_AS, key.0.as_bytes()),
        };

        let sealed = seal_with(&sealing.current);
        let mut others: Vec<_> = sealing.others.iter().map(seal_with).collect();
        if sealing.keeps_unknown {
            others.extend(unused);
        }
        others.sort();
        Self { format: FORMAT, check: key.check(), sealed, others }
    }

    async fn update(
        shelf: &Shelf,
        key: &Key,
        known: Option<&Self>,
        sealing: &Sealing,
    ) -> Result<()> {
        let file = Self::of(key, known, sealing);
        if known == Some(&file) {
            return Ok(());
        }
        shelf.put(FILE, serde_json::json!(file).to_string().into()).await
    }
}

impl Sealing {
    /// Returns the seals of a member's own keys, and no others.
    fn of_member(seal_keys: &[[u8; 32]]) -> Result<Self> {
        let [current, others @ ..] = seal_keys else {
            return refused("this member has no key for secrets");
        };
        Ok(Self {
            current: *current,
            others: others.iter().copied().collect(),
            keeps_unknown: false,
        })
    }

    /// Adds the seals for earlier copies of the directory, unless the confirmed one has the member's only secret.
    fn for_bucket(mut self, settings: &Settings, former: &[[u8; 32]]) -> Self {
        let confirmed = settings.get(&DIRECTORY_COPY).unwrap_or_default().seal_key_id;
        if confirmed == seal_key_id(&self.current) && self.others.is_empty() {
            return self;
        }

        self.others.extend(former.iter().filter(|key| **key != self.current));
        Self { keeps_unknown: true, ..self }
    }
}

/// Returns the value of a secret; `None` if there is none.
async fn secret(store: &Store, name: &str) -> Result<Option<Vec<u8>>> {
    if document::read(&*store.keys, &format!("{SECRETS}/{name}")).await?.is_none() {
        return Ok(None);
    }
    Ok(Some(store.trust.secret(name).await?))
}

impl Spare<'_> {
    async fn read(&self) -> Result<Option<Key>> {
        let bytes = match self {
            Self::File(path) => absent(fs::read(path)).map_err(failed("read", path))?,
            Self::Secret(store, name) => secret(store, name).await?,
        };
        Ok(bytes.and_then(|bytes| String::from_utf8(bytes).ok()).map(Key))
    }

    /// Returns the seals for the place of this copy. No directory opens a member's disk, so that keeps no earlier ones.
    async fn sealing(&self, seal_keys: &[[u8; 32]]) -> Result<Sealing> {
        let own = Sealing::of_member(seal_keys)?;
        let Self::Secret(store, _) = self else { return Ok(own) };

        // Unreadable settings confirm nothing, and unreadable keys add nothing. Neither takes a seal away.
        let settings = document::parsed(&*store.keys, SETTINGS).await?.unwrap_or_default();
        let former = secret(store, FORMER_SEAL_KEYS).await.ok().flatten();
        let former: Option<Vec<_>> = former.and_then(|text| serde_json::from_slice(&text).ok());
        Ok(own.for_bucket(&settings, &former.unwrap_or_default()))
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
    let (sealing, file) = (spare.sealing(seal_keys).await?, KeyFile::read(shelf).await?);
    let key = key_of(shelf, file.as_ref(), spare, seal_keys).await?;

    match KeyFile::update(shelf, &key, file.as_ref(), &sealing).await {
        // A place that takes no writes can still be restored from.
        Err(error) if file.is_some() => {
            tracing::warn!(why = error.sentence(), "key not sealed again");
        }
        updated => updated?,
    }
    Ok(key)
}

/// Brings the seals of an existing key up to date. `done` has the name of the file and its seals at the last success.
pub(super) async fn seal_if_changed(
    shelf: &Shelf,
    spare: &Spare<'_>,
    done: &mut Option<(String, Sealing)>,
) -> Result<()> {
    let seal_keys = seal_keys()?;
    let wanted = (shelf.name(FILE), spare.sealing(&seal_keys).await?);
    if done.as_ref() == Some(&wanted) {
        return Ok(());
    }

    if let Some(file) = KeyFile::read(shelf).await? {
        let key = key_of(shelf, Some(&file), spare, &seal_keys).await?;
        KeyFile::update(shelf, &key, Some(&file), &wanted.1).await?;
    }
    *done = Some(wanted);
    Ok(())
}

/// Returns the key in a file, or else its spare copy. It is made if there is neither.
async fn key_of(
    shelf: &Shelf,
    file: Option<&KeyFile>,
    spare: &Spare<'_>,
    seal_keys: &[[u8; 32]],
) -> Result<Key> {
    let kept = spare.read().await;

    let key = match (file, file.and_then(|file| file.open(seal_keys))) {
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
    Ok(key)
}

/// Returns the key of another cluster's place, if the source opens it.
pub(super) async fn opened_by(source: &Source, shelf: &Shelf) -> Result<Option<Key>> {
    Ok(KeyFile::read(shelf).await?.and_then(|file| file.open(&source.seal_keys)))
}

/// Finds the youngest cluster in a bucket that has backups of a stack, and that the source opens. It only reads.
pub(crate) async fn find(source: &Source, stack: &str, own: Option<&str>) -> Result<(Shelf, Key)> {
    let clusters = Shelf::of_clusters(source).await?.into_iter().rev();
    let others = clusters.filter(|(cluster, _)| Some(&**cluster) != own).map(|(_, shelf)| shelf);

    let mut is_locked = false;
    // The address may be that of one cluster's directory.
    for shelf in others.chain([Shelf::below(source.location()?, "")]) {
        if shelf.points(stack).await?.is_empty() {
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
    use rpc::wire::settings::DirectoryCopy;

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

    /// Returns the file after a member with some secrets has looked at it. Each secret is one number.
    fn next(known: Option<&KeyFile>, own: &[u8], former: &[u8], confirmed: u8) -> KeyFile {
        let keys = |secrets: &[u8]| secrets.iter().map(|secret| [*secret; 32]).collect::<Vec<_>>();
        let copy = DirectoryCopy {
            seal_key_id: seal_key_id(&[confirmed; 32]),
            ..DirectoryCopy::default()
        };
        let mut settings = Settings::default();
        settings.set(&DIRECTORY_COPY, &copy, 1);

        let sealing = Sealing::of_member(&keys(own)).unwrap().for_bucket(&settings, &keys(former));
        KeyFile::of(&Key("key".into()), known, &sealing)
    }

    fn opened_by(file: &KeyFile) -> Vec<u8> {
        (1..=3).filter(|secret| file.open(&[[*secret; 32]]).is_some()).collect()
    }

    #[test]
    fn earlier_secrets_open_the_bucket_until_a_copy_is_confirmed() {
        let mut file = next(None, &[1], &[], 1);
        for (own, confirmed, opening) in [
            (&[1, 2][..], 1, &[1, 2][..]),
            (&[2, 1], 1, &[1, 2]),
            (&[2], 1, &[1, 2]),
            (&[2, 3], 1, &[1, 2, 3]),
            (&[3], 1, &[1, 2, 3]),
            (&[3], 2, &[1, 2, 3]),
            (&[3], 3, &[3]),
        ] {
            file = next(Some(&file), own, &[], confirmed);

            assert_eq!(opened_by(&file), opening, "{own:?}, {confirmed}");
            assert!(next(Some(&file), own, &[], confirmed) == file, "it would be written again");
            // 0.3.0 reads only this seal.
            assert!(seal::open(&[own[0]; 32], SEALED_AS, &file.sealed).is_some());
        }
    }

    #[test]
    fn first_key_after_a_rotation_opens_by_the_ended_secrets_too() {
        assert_eq!(opened_by(&next(None, &[3], &[1, 2], 1)), [1, 2, 3]);
        assert_eq!(opened_by(&next(None, &[3], &[1, 2], 3)), [3]);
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
