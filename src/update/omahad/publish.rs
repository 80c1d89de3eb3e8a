//! Publishes the images of a build: packs and signs them, with patches from the latest versions.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::omahad::store::{EXTENSIONS, Package, Store, StoreError};
use crate::wire::hash_tree::{BadTree, HashTree, SALT, TreeBuilder};
use crate::wire::kernel_name::is_version;
use crate::wire::payload::key::SigningKey;
use crate::wire::payload::manifest::{BadPayload, HEAD_BYTES, Head};
use crate::wire::payload::pack::{Content, Packer, System};
use crate::wire::payload::{CHUNK_BLOCKS, Image, Manifest, unpack};
use base::board::Board;
use base::clock::Clock;
use base::disk::{Disk, Map};
use base::exit::Hint;
use base::image::RootHash;
use base::sha256::Sha256;

/// Number of older versions with a patch. Machines with others fetch whole chunks.
pub const PATCHES_MAX: usize = 2;

/// Error while a version is published.
#[derive(Debug, thiserror::Error)]
pub enum PublishError {
    #[error("cannot read `{}`", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("the image's hash tree is wrong")]
    Tree(#[from] BadTree),
    #[error("version {0} is published already, with another system")]
    Taken(String),
    /// No machine could use the version.
    #[error("`{}` is not a version such as 1.2.3 or 1.2.3-rc.1", .0.escape_debug())]
    Version(String),
    #[error("cannot read the published version {version}")]
    Old { version: String, source: BadPayload },
    /// The data of an older version cannot be unpacked.
    #[error("cannot unpack the published version {version}")]
    Unpack { version: String, source: io::Error },
    /// The directory of the server cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Hint for PublishError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Read { .. } => {
                Some("name the directory of a build, such as `target/dist`".to_owned())
            }
            Self::Store(error) => error.hint(),
            Self::Taken(_) => Some("build it with a version of its own".to_owned()),
            Self::Tree(_) | Self::Version(_) | Self::Old { .. } | Self::Unpack { .. } => None,
        }
    }
}

/// File with the [`About`] of a build.
pub(super) const ABOUT: &str = "manifest.json";

/// The parts of [`ABOUT`] that a publication needs. Builds of 0.2.0 have only version, root hash and packages.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct About {
    pub(super) version: String,
    pub(super) board: Board,
    root_hash: String,
    pub(super) packages: BTreeMap<String, String>,
    pub(super) packages_date: String,
    pub(super) commit: String,
    /// Public keys that the image trusts, in PEM.
    pub(super) keys: String,
}

/// Older version that a payload gets a patch from, with the path of its own payload.
pub(super) type Base = (String, PathBuf);

/// Versions that get no patch, each with the reason why its payload cannot be read.
pub type Unpatched = Vec<(String, PublishError)>;

/// Build that is to be published.
pub(super) struct Build<'a> {
    disk: &'a dyn Disk,
    pub(super) folder: &'a Path,
    pub(super) about: About,
    images: Images,
}

/// Images in memory.
struct Images {
    usr: Map,
    usr_tree: HashTree,
    kernel: Map,
}

impl Images {
    fn system(&self) -> System<'_> {
        let mut kernel_tree = TreeBuilder::new(SALT);
        kernel_tree.add(&self.kernel);
        System {
            usr: Content { data: &self.usr, tree: self.usr_tree.clone() },
            kernel: Content { data: &self.kernel, tree: kernel_tree.finish() },
        }
    }
}

/// Result of a publication.
#[derive(Debug)]
pub struct Published {
    /// The new version.
    pub package: Package,
    pub without_patch: Unpatched,
}

pub(super) fn map(disk: &dyn Disk, path: PathBuf) -> Result<Map, PublishError> {
    disk.map(&path).map_err(|source| PublishError::Read { path, source })
}

impl<'a> Build<'a> {
    /// Reads the build in a directory, and checks its hash tree.
    pub(super) fn open(disk: &'a dyn Disk, folder: &'a Path) -> Result<Self, PublishError> {
        let map = |name: &str| map(disk, folder.join(name));
        let malformed = |source: io::Error| PublishError::Read { path: folder.join(ABOUT), source };
        let about = About::read(disk, folder)?;
        let root_hash = RootHash::parse(&about.root_hash);
        let root_hash = root_hash.ok_or_else(|| malformed(io::ErrorKind::InvalidData.into()))?;

        let usr_tree = HashTree::verify(&map("usr.verity")?, &root_hash)?;
        let images = Images { usr: map("usr.erofs")?, usr_tree, kernel: map("corebox.efi")? };
        if !is_version(&about.version) {
            return Err(PublishError::Version(about.version));
        }
        Ok(Self { disk, folder, about, images })
    }

    /// Refuses a published payload of its version with another system. Machines that run that would never get this one.
    pub(super) fn check_same(&self, published: &Base) -> Result<(), PublishError> {
        let (_, manifest) = open_payload(self.disk, published)?;
        let own = (self.images.usr_tree.root(), Sha256::digest(&*self.images.kernel));
        if (manifest.usr.root_hash, manifest.kernel_sha256) == own {
            return Ok(());
        }
        Err(PublishError::Taken(self.about.version.clone()))
    }

    /// Packs it with patches from the first of `older`, and lets `finish` write it. Blocks for minutes at a high `level`.
    pub(super) fn pack<T>(
        &self,
        older: impl Iterator<Item = Base>,
        level: i32,
        finish: impl FnOnce(Packer<'_>) -> T,
    ) -> Result<(T, Unpatched), PublishError> {
        let new = self.images.system();
        let failed = |source| PublishError::Read { path: self.folder.to_owned(), source };
        let mut packer =
            Packer::new((&self.about.version, self.about.board), &new, level).map_err(failed)?;

        let mut without_patch = Vec::new();
        for base in older.take(PATCHES_MAX) {
            match unpack_payload(self.disk, &base) {
                Ok(old) => packer.add_patch(&old.system()).map_err(failed)?,
                Err(error) => without_patch.push((base.0, error)),
            }
        }
        Ok((finish(packer), without_patch))
    }
}

/// Returns the directories of the builds in a directory of `cargo xtask dist`. That for arm64 is below the other one.
pub fn builds_in(folder: &Path) -> Vec<PathBuf> {
    let mut all = Vec::from(Board::ALL.map(|board| folder.join(board.directory())));
    all.retain(|folder| folder.join(ABOUT).exists());
    // The error names the missing file.
    if all.is_empty() { vec![folder.to_owned()] } else { all }
}

/// Returns the board of the build in a directory.
pub fn board_of(disk: &dyn Disk, folder: &Path) -> Result<Board, PublishError> {
    About::read(disk, folder).map(|about| about.board)
}

impl About {
    fn read(disk: &dyn Disk, folder: &Path) -> Result<Self, PublishError> {
        serde_json::from_slice(&map(disk, folder.join(ABOUT))?)
            .map_err(|error| PublishError::Read { path: folder.join(ABOUT), source: error.into() })
    }
}

/// Publishes the build in `folder`, and does not offer it yet. Blocks for minutes at a high `level`.
pub fn publish(
    store: &Store,
    disk: &dyn Disk,
    clock: &dyn Clock,
    folder: &Path,
    key: &SigningKey,
    level: i32,
) -> Result<Published, PublishError> {
    let build = Build::open(disk, folder)?;
    let (version, board) = (&build.about.version, build.about.board);
    let bases =
        store.packages()?.into_iter().filter(|package| package.board == board).map(|package| {
            let path = store.packages_folder().join(package.file_name());
            (package.version, path)
        });
    let (same, older): (Vec<_>, Vec<_>) = bases.partition(|(other, _)| other == version);
    same.iter().try_for_each(|published| build.check_same(published))?;

    let (package, without_patch) = build.pack(older.into_iter(), level, |packer| {
        for file in EXTENSIONS.iter().map(|name| format!("{name}-{version}.raw")) {
            if folder.join(&file).exists() {
                let image = map(disk, folder.join(&file))?;
                store.add_signed(&file, &image, &key.signature_file(&Sha256::digest(&*image)))?;
            }
        }
        let published = clock.now().as_secs();
        Ok::<_, PublishError>(
            store.add((version, board), published, |out| packer.finish(key, out))?,
        )
    })?;
    Ok(Published { package: package?, without_patch })
}

/// Returns the payload of a published version and its manifest. Another key may have signed it.
fn open_payload(disk: &dyn Disk, (version, path): &Base) -> Result<(Map, Manifest), PublishError> {
    let payload = map(disk, path.clone())?;
    let read = || {
        let head = Head::parse(payload.first_chunk().ok_or(BadPayload::Magic)?)?;
        Manifest::unverified(
            payload.get(HEAD_BYTES..HEAD_BYTES + head.manifest_bytes).ok_or(BadPayload::Magic)?,
        )
    };
    let manifest =
        read().map_err(|source| PublishError::Old { version: version.clone(), source })?;
    Ok((payload, manifest))
}

/// Unpacks the images of a published version. A patch names its base by a hash of these, so it cannot do harm.
fn unpack_payload(disk: &dyn Disk, base: &Base) -> Result<Images, PublishError> {
    let (payload, manifest) = open_payload(disk, base)?;
    let data =
        usize::try_from(manifest.data_at).ok().and_then(|at| payload.get(at..)).unwrap_or_default();
    let image = |image: &Image| {
        unpack_image(image, data)
            .map_err(|source| PublishError::Unpack { version: base.0.clone(), source })
    };
    let (usr, kernel) = (image(&manifest.usr)?, image(&manifest.kernel)?);
    let mut tree = TreeBuilder::new(SALT);
    tree.add(&usr);
    Ok(Images { usr: Map::copied(usr), usr_tree: tree.finish(), kernel: Map::copied(kernel) })
}

fn unpack_image(image: &Image, data: &[u8]) -> io::Result<Vec<u8>> {
    let mut unpacked = Vec::with_capacity(usize::try_from(image.bytes).map_err(io::Error::other)?);
    let mut at = usize::try_from(image.chunks_at).map_err(io::Error::other)?;
    for chunk_bytes in &image.chunks {
        let end = at + *chunk_bytes as usize;
        let chunk = data.get(at..end).ok_or(io::ErrorKind::UnexpectedEof)?;
        let left = unpacked.capacity() - unpacked.len();
        unpacked.extend(unpack(
            chunk,
            &[],
            left.min(CHUNK_BLOCKS * crate::wire::hash_tree::BLOCK),
        )?);
        at = end;
    }
    Ok(unpacked)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;

    use serde_json::{Value, json};

    use super::*;
    use crate::wire::payload::key::tests::pair;
    use base::clock::SystemClock;
    use base::disk::Files;

    /// Writes a small build, whose system depends on `about`.
    pub(crate) fn write_build(folder: &Path, mut about: Value) {
        let (usr, mut builder) = (about.to_string().repeat(4096), TreeBuilder::new(SALT));
        builder.add(usr.as_bytes());
        let tree = builder.finish();
        about["root_hash"] = tree.root().to_string().into();

        for (name, bytes) in [
            ("usr.erofs", usr.as_bytes()),
            ("usr.verity", tree.bytes()),
            ("corebox.efi", b"kernel"),
            (ABOUT, about.to_string().as_bytes()),
        ] {
            fs::write(folder.join(name), bytes).unwrap();
        }
    }

    #[test]
    fn missing_older_payload_costs_only_its_patch() {
        let folder = tempfile::tempdir().unwrap();
        let (store, build) = (Store::new(folder.path().join("data")), folder.path());
        let published = |version: &str| {
            write_build(build, json!({"version": version}));
            publish(&store, &Files, &SystemClock, build, &pair(1).0, 1).unwrap()
        };
        fs::remove_file(store.packages_folder().join(published("1.0.0").package.file_name()))
            .unwrap();
        let Published { package, without_patch } = published("1.1.0");
        assert!(store.packages_folder().join(package.file_name()).exists());
        assert_eq!(
            without_patch.iter().map(|(version, _)| &**version).collect::<Vec<_>>(),
            ["1.0.0"]
        );
    }
}
