//! A place for snapshots: a directory, or a directory in a bucket of an S3-like store.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rusty_s3::Credentials;

use crate::s3::{Bucket, S3Error, S3Settings};
use crate::v3::snapshot::SnapshotFile;
use crate::v3::{CommandError, CommandResult};
use base::disk::{Disk as _, Files};
use base::exit::chain;
use base::http::client::HttpClient;
use base::http::proxy::Proxies;
use base::net::TokioNet;
use base::net::tls::{TlsFiles, Trust};

/// Beginning of an address in an S3-like store.
const SCHEME: &str = "s3://";
/// Region, if the environment names none.
const REGION: &str = "us-east-1";

/// Place for snapshots.
#[derive(Debug)]
pub(super) enum Place {
    Folder(PathBuf),
    /// A bucket, and the beginning of its objects' names.
    Bucket(Box<Bucket>, String),
}

impl From<S3Error> for CommandError {
    fn from(error: S3Error) -> Self {
        let text = chain(&error);
        if matches!(error, S3Error::Stopped) { Self::interrupted(text) } else { Self::error(text) }
    }
}

pub(super) fn on_disk(path: &Path) -> impl Fn(std::io::Error) -> CommandError {
    move |error| CommandError::error(format_args!("cannot use `{}`: {error}", path.display()))
}

impl Place {
    /// Reads the place, and the settings of a bucket from the variables that other clients use too.
    pub(super) fn parse(
        place: &str,
        variable: impl Fn(&str) -> Option<String>,
    ) -> CommandResult<Self> {
        let refused = || {
            CommandError::arguments(format_args!("`{place}` is neither a directory nor a bucket"))
                .with_hint("write `s3://BUCKET/PREFIX`, or the path of a directory")
        };
        let Some(address) = place.strip_prefix(SCHEME) else {
            return if is_folder(place) { Ok(Self::Folder(place.into())) } else { Err(refused()) };
        };
        let (bucket, folder) = address.split_once('/').unwrap_or((address, ""));
        let folder = folder.trim_matches('/');
        // A URL loses these steps, and the prefix of a listing does not.
        if folder.split('/').any(|step| step == "." || step == "..") {
            return Err(refused());
        }
        let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
        let [key, secret] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(&variable);
        let Some((key, secret)) = key.zip(secret) else {
            let hint = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
            return Err(CommandError::arguments("a bucket needs a key").with_hint(hint));
        };
        let credentials = match variable("AWS_SESSION_TOKEN") {
            Some(token) => Credentials::new_with_token(key, secret, token),
            None => Credentials::new(key, secret),
        };
        let first = |names: [&str; 2]| names.into_iter().find_map(&variable);
        let settings = S3Settings {
            endpoint: first(["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]),
            region: first(["AWS_REGION", "AWS_DEFAULT_REGION"]).unwrap_or_else(|| REGION.into()),
            credentials,
        };
        let tls = TlsFiles { authorities: variable("AWS_CA_BUNDLE"), ..TlsFiles::default() };
        let net = tls.secure(Arc::new(TokioNet::default()), Trust::Known);
        let net =
            net.map_err(|why| CommandError::arguments(format_args!("AWS_CA_BUNDLE: {why}")))?;
        Ok(Self::Bucket(
            Box::new(Bucket::new(
                HttpClient::new(net).with_proxies(Proxies::of_process()),
                bucket,
                settings,
            )?),
            prefix,
        ))
    }

    /// Returns the names of the files.
    pub(super) async fn names(&self) -> CommandResult<Vec<String>> {
        match self {
            Self::Folder(folder) => {
                let paths = Files.list(folder).map_err(on_disk(folder))?;
                let name = |path: &PathBuf| Some(path.file_name()?.to_str()?.to_owned());
                Ok(paths.iter().filter_map(name).collect())
            }
            Self::Bucket(bucket, prefix) => Ok(bucket.list(prefix).await?),
        }
    }

    /// Adds a file that has only its own name. An upload in parts cannot be empty.
    pub(super) async fn add_mark(&self, name: &str) -> CommandResult<()> {
        match self {
            Self::Folder(folder) => {
                let file = Files.open(&folder.join(name)).map_err(on_disk(folder))?;
                let written = file.write_at(0, name.as_bytes()).and_then(|()| file.sync());
                written.map_err(on_disk(folder))
            }
            Self::Bucket(bucket, prefix) => Ok(bucket
                .put(&format!("{prefix}{name}"), name.as_bytes(), std::future::pending::<()>())
                .await?),
        }
    }

    pub(super) async fn remove(&self, name: &str) -> CommandResult<()> {
        match self {
            Self::Folder(folder) => Files.remove(&folder.join(name)).map_err(on_disk(folder)),
            Self::Bucket(bucket, prefix) => Ok(bucket.remove(&format!("{prefix}{name}")).await?),
        }
    }

    /// Copies a snapshot to a file, which the caller checks and finishes.
    pub(super) async fn read(&self, name: &str, file: &Path) -> CommandResult<SnapshotFile> {
        let mut copy = SnapshotFile::create(file)?;
        match self {
            Self::Folder(folder) => {
                let path = folder.join(name);
                let map = Files.map(&path).map_err(on_disk(&path))?;
                map.chunks(1 << 20).try_for_each(|part| copy.add(part))?;
            }
            Self::Bucket(bucket, prefix) => {
                bucket.get(&format!("{prefix}{name}"), |part| copy.add(part)).await?;
            }
        }
        Ok(copy)
    }
}

/// Returns `false` for a text that is meant as the address of another machine.
fn is_folder(place: &str) -> bool {
    match place.split_once(':') {
        Some((scheme, rest)) if !scheme.contains('/') => !rest.starts_with('/') && scheme != "s3",
        Some(_) | None => !place.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_needs_a_key() {
        let refused = Place::parse("s3://b/a", |_| None).unwrap_err();
        assert!(refused.hint.unwrap().contains("AWS_ACCESS_KEY_ID"));
    }

    #[test]
    fn other_schemes_are_no_folders() {
        for place in
            ["gs://b/a", "https://b", "S3://b", "s3:/b", "s3:b", "host:/a", "s3://b/../a", ""]
        {
            let refused = Place::parse(place, |_| None).unwrap_err();
            assert_eq!(refused.text, format!("`{place}` is neither a directory nor a bucket"));
        }
        for place in ["/backups", "at 12:00", "./gs://b"] {
            let folder = Place::parse(place, |_| None).unwrap();
            assert!(matches!(folder, Place::Folder(path) if path == Path::new(place)));
        }
    }

    #[test]
    fn file_of_authorities_must_be_readable() {
        let variable = |name: &str| (name != "AWS_SESSION_TOKEN").then(|| "/missing".to_owned());
        let refused = Place::parse("s3://b", variable).unwrap_err();
        assert!(refused.text.starts_with("AWS_CA_BUNDLE: "), "{refused:?}");
    }
}
