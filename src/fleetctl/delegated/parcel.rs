//! All that a member needs of the client's computer for a deploy: files, built images, and their origin.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use base::docker::image_name::repository_of;
use base::sha256::Sha256;
use fleet_api::wire::built::{ALGORITHM, is_digest};
use fleet_api::wire::events::printable;
use fleet_api::wire::stack_record::Origin;
use stacks::compose::{self, Access, Build, Files, Found, Known, Request, Stack};

/// Variables that a translation reads although no file names them, besides those that begin with `COMPOSE_`.
const IMPLIED: [&str; 4] = ["HOME", "LOGNAME", "PWD", "USER"];
const NOT_SENT: &str = "the client has not sent it, since a variable of the cluster leads to it; give the client that variable too";

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Parcel {
    /// By their absolute paths.
    files: BTreeMap<String, (Content, Option<Access>)>,
    /// By the keys of their services.
    images: BTreeMap<String, SentImage>,
    pub(super) origin: Option<Origin>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", rename_all_fields = "camelCase")]
enum Content {
    Missing,
    File {
        base64: String,
        is_executable: bool,
    },
    Directory(BTreeSet<String>),
    /// It has the reason.
    Unreadable(String),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SentImage {
    digest: String,
    /// [`hash_of`] its build.
    build: String,
}

/// Files that note what is read of them.
struct Packer<'a> {
    files: &'a dyn Files,
    parcel: RefCell<Parcel>,
}

impl Files for Packer<'_> {
    fn look(&self, path: &str) -> io::Result<Found> {
        let found = self.files.look(path);
        let content = match &found {
            Ok(Found::Missing) => Content::Missing,
            Ok(Found::File { bytes, is_executable }) => {
                Content::File { base64: STANDARD.encode(bytes), is_executable: *is_executable }
            }
            Ok(Found::Directory(names)) => Content::Directory(names.clone()),
            Err(error) => Content::Unreadable(error.to_string()),
        };

        self.parcel.borrow_mut().files.insert(path.to_owned(), (content, self.access(path)));
        found
    }

    fn access(&self, path: &str) -> Option<Access> {
        self.files.access(path)
    }
}

impl Files for Parcel {
    fn look(&self, path: &str) -> io::Result<Found> {
        let is_name =
            |name: &String| !["", ".", ".."].contains(&&**name) && !name.contains(['/', '\0']);
        match self.files.get(path).ok_or_else(|| io::Error::other(NOT_SENT))?.0.clone() {
            Content::Missing => Ok(Found::Missing),
            Content::File { base64, is_executable } => Ok(Found::File {
                bytes: STANDARD.decode(base64).map_err(io::Error::other)?,
                is_executable,
            }),
            Content::Directory(names) if names.iter().all(is_name) => Ok(Found::Directory(names)),
            Content::Directory(_) => Err(io::Error::other("it lists something that is no name")),
            Content::Unreadable(why) => Err(io::Error::other(why)),
        }
    }

    fn access(&self, path: &str) -> Option<Access> {
        self.files.get(path)?.1
    }
}

impl Parcel {
    /// Packs the files that a translation reads. Its refusals do not count, since it lacks the cluster's variables.
    pub(crate) fn of(request: &Request, files: &dyn Files) -> (Self, Stack) {
        // With any variable, a missing `.env` ends the reading of no `env_file`.
        let request = Request { stored: [Default::default()].into(), ..request.clone() };
        let packer = Packer { files, parcel: RefCell::default() };
        let stack = compose::translate(&request, &Known::default(), &packer);
        (packer.parcel.into_inner(), stack)
    }

    /// Removes the variables that no file names. Those of a CI job have the keys to other systems.
    pub(super) fn with_named_variables(&self, mut request: Request) -> Request {
        let texts = self.files.keys().filter_map(|path| match self.look(path).ok()? {
            Found::File { bytes, .. } => base::text::decode(&bytes).ok(),
            Found::Missing | Found::Directory(_) => None,
        });
        let texts: Vec<_> = texts.collect();

        request.variables.retain(|name, _| {
            name.starts_with("COMPOSE_")
                || IMPLIED.contains(&&**name)
                || texts.iter().any(|text| text.contains(name.as_str()))
        });
        request
    }

    /// Adds the name with the digest that a build has given.
    pub(super) fn add_image(&mut self, key: String, build: &Build, name: &str) {
        let digest = name.trim_prefix(repository_of(name)).trim_prefix('@').trim_prefix(ALGORITHM);
        self.images.insert(key, SentImage { digest: digest.to_owned(), build: hash_of(build) });
    }

    /// Returns the name of a service's image, if the client has built it just so.
    pub(crate) fn image(&self, key: &str, build: &Build) -> Option<String> {
        let sent = self
            .images
            .get(key)
            .filter(|it| it.build == hash_of(build) && is_digest(&it.digest))?;
        Some(format!("{}@{ALGORITHM}{}", build.repository, sent.digest))
    }

    pub(crate) fn origin(&self) -> Option<Origin> {
        let Origin { place, commit } = self.origin.as_ref()?;
        Some(Origin { place: printable(place), commit: printable(commit) })
    }
}

fn hash_of(Build { repository, platform, arguments, variables }: &Build) -> String {
    let variables: Vec<_> = variables.iter().map(|(name, value)| (name, &value.0)).collect();
    hex::encode(Sha256::digest(
        serde_json::json!([repository, platform, arguments, variables]).to_string(),
    ))
}
