//! Images that `deploy` builds, and that the members keep. `docs/formats/built-images.md` describes them.
//!
//! ```text
//!   127.0.0.1:2385/shop-web@sha256:… ─▶ manifest ─▶ config, layers ─▶ chunks, each named by its SHA-256
//! ```
//! The manifest is a chunk too. So an image is a set of small files that prove themselves, wherever they come from.

use std::collections::{BTreeMap, BTreeSet};

use http::Method;
use serde::{Deserialize, Serialize};

use crate::wire::{UnitOption, image};
use base::cli::context::is_name;
use base::docker::image_name::repository_of;
use base::sha256::Sha256;

/// Address at which Docker finds these images on each machine.
pub const REGISTRY: &str = "127.0.0.1:2385";
/// Largest chunk in bytes, and its largest size when it is packed.
pub const CHUNK_BYTES: usize = 4 << 20;
pub const PACKED_BYTES_MAX: usize = CHUNK_BYTES + (64 << 10);

pub const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
pub const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
pub const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";
pub const ALGORITHM: &str = "sha256:";

/// Annotation of a blob with its chunks.
const CHUNKS: &str = "corebox.chunks";
/// Annotation of a manifest with the id that the builder's Docker has for the image.
const BUILT_AS: &str = "corebox.built-as";
/// Level of zstd. One core packs faster than most uplinks send.
const LEVEL: i32 = 6;

/// Manifest of OCI.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageManifest {
    schema_version: u32,
    media_type: String,
    pub config: Blob,
    pub layers: Vec<Blob>,
    annotations: BTreeMap<String, String>,
}

/// Config or layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Blob {
    media_type: String,
    /// It begins with [`ALGORITHM`].
    pub digest: String,
    pub size: u64,
    annotations: BTreeMap<String, String>,
}

impl Blob {
    pub fn new(media_type: &str, hash: [u8; 32], size: u64, chunks: &[String]) -> Self {
        let digest = format!("{ALGORITHM}{}", hex::encode(hash));
        let annotations = [(CHUNKS.to_owned(), chunks.join(" "))].into();
        Self { media_type: media_type.to_owned(), digest, size, annotations }
    }

    pub fn chunks(&self) -> impl Iterator<Item = &str> {
        self.annotations.get(CHUNKS).into_iter().flat_map(|all| all.split_whitespace())
    }
}

impl ImageManifest {
    pub fn new(config: Blob, layers: Vec<Blob>, built_as: &str) -> Self {
        let annotations = [(BUILT_AS.to_owned(), built_as.to_owned())].into();
        Self {
            schema_version: 2,
            media_type: MANIFEST_TYPE.to_owned(),
            config,
            layers,
            annotations,
        }
    }

    /// Returns `None` for any other content. The names of its chunks are safe in a path.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok().filter(|own: &Self| own.chunks().all(is_digest))
    }

    pub fn blobs(&self) -> impl Iterator<Item = &Blob> {
        [&self.config].into_iter().chain(&self.layers)
    }

    pub fn chunks(&self) -> impl Iterator<Item = &str> {
        self.blobs().flat_map(Blob::chunks)
    }

    pub fn is_built_as(&self, id: &str) -> bool {
        self.annotations.get(BUILT_AS).is_some_and(|own| own == id)
    }
}

/// Request to a member. An image is named by the digest of its manifest, and all digests are only digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageRequest<'a> {
    /// Returns a packed chunk of an image, or its manifest.
    Read { image: &'a str, chunk: &'a str },
    /// Succeeds if the member has a chunk.
    Has(&'a str),
    /// Takes a packed chunk.
    Put(&'a str),
    /// Succeeds once two members have an image. They may read it from the bucket from which a stack is being restored.
    Keep { image: &'a str, restored: Option<&'a str> },
    /// Succeeds once the member's disk has an image, or else the cluster's bucket.
    Copy { image: &'a str, to_bucket: bool },
    /// The same, after all that the place has of it is read.
    Check { image: &'a str, to_bucket: bool },
}

impl<'a> ImageRequest<'a> {
    pub fn parse(method: &Method, path: &'a str) -> Option<Self> {
        let ["", "images", first, rest @ ..] = &path.split('/').collect::<Vec<_>>()[..] else {
            return None;
        };
        let image = Some(*first).filter(|first| is_digest(first))?;
        Some(match (method.as_str(), rest) {
            ("GET", [chunk]) if is_digest(chunk) => Self::Read { image, chunk },
            ("HEAD", []) => Self::Has(image),
            ("PUT", []) => Self::Put(image),
            ("POST", ["keep"]) => Self::Keep { image, restored: None },
            ("POST", ["keep", stack]) if is_name(stack) => {
                Self::Keep { image, restored: Some(stack) }
            }
            ("POST", [place @ ("disk" | "s3")]) => Self::Copy { image, to_bucket: *place == "s3" },
            ("POST", [place @ ("disk" | "s3"), "check"]) => {
                Self::Check { image, to_bucket: *place == "s3" }
            }
            _ => return None,
        })
    }

    /// Returns `true` for a request that gives an image to the cluster, and returns no part of one.
    pub const fn is_upload(self) -> bool {
        matches!(self, Self::Has(_) | Self::Put(_) | Self::Keep { restored: None, .. })
    }

    pub fn request(self) -> base::http::client::Request {
        let place = |to_bucket| if to_bucket { "s3" } else { "disk" };
        let (method, path) = match self {
            Self::Read { image, chunk } => (Method::GET, format!("{image}/{chunk}")),
            Self::Has(chunk) => (Method::HEAD, chunk.to_owned()),
            Self::Put(chunk) => (Method::PUT, chunk.to_owned()),
            Self::Keep { image, restored: None } => (Method::POST, format!("{image}/keep")),
            Self::Keep { image, restored: Some(stack) } => {
                (Method::POST, format!("{image}/keep/{stack}"))
            }
            Self::Copy { image, to_bucket } => {
                (Method::POST, format!("{image}/{}", place(to_bucket)))
            }
            Self::Check { image, to_bucket } => {
                (Method::POST, format!("{image}/{}/check", place(to_bucket)))
            }
        };
        base::http::client::Request::new(method, format!("/images/{path}"))
    }
}

pub fn is_digest(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

pub fn digest(chunk: &[u8]) -> String {
    hex::encode(Sha256::digest(chunk))
}

/// # Panics
///
/// If memory runs out.
pub fn pack(chunk: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(chunk, LEVEL).expect("zstd packs any bytes")
}

/// Returns `None` unless the content has this digest.
pub fn unpack(name: &str, packed: &[u8]) -> Option<Vec<u8>> {
    zstd::bulk::decompress(packed, CHUNK_BYTES).ok().filter(|chunk| digest(chunk) == name)
}

/// Returns `true` if packed bytes say that their content is larger than a chunk.
pub fn is_oversized(packed: &[u8]) -> bool {
    let size = zstd::zstd_safe::get_frame_content_size(packed);
    size.is_ok_and(|bytes| bytes > Some(CHUNK_BYTES as u64))
}

/// Returns `true` for the name of such an image, with or without its digest.
pub fn is_own(name: &str) -> bool {
    name.strip_prefix(REGISTRY).is_some_and(|rest| rest.starts_with('/'))
}

/// Returns the digest in the name of such an image.
pub fn digest_in(name: &str) -> Option<&str> {
    image::digest_of(name).filter(|digits| is_own(name) && is_digest(digits))
}

/// Returns the name of any image for people. One of these has no address, and a short digest.
pub fn label(name: &str) -> String {
    match digest_in(name) {
        Some(digits) => {
            format!("{}@{digits:.12}", &repository_of(name)[REGISTRY.len() + 1..])
        }
        None => name.to_owned(),
    }
}

/// Returns the digests of the images that a unit runs or fetches.
pub fn images_of(options: &[UnitOption]) -> BTreeSet<String> {
    let commands =
        options.iter().filter(|it| it.name == "ExecStart" && it.value.contains(REGISTRY));
    let words = commands.flat_map(|command| command.value.split_whitespace());
    words.filter_map(digest_in).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_unpacks_only_under_its_own_name_and_size() {
        assert_eq!(unpack(&digest(b"a"), &pack(b"a")).unwrap(), b"a");
        assert_eq!(unpack(&digest(b"b"), &pack(b"a")), None);

        let bomb = vec![0; CHUNK_BYTES + 1];
        assert_eq!(unpack(&digest(&bomb), &pack(&bomb)), None);
    }

    #[test]
    fn no_request_or_manifest_names_another_file() {
        let own = digest(b"");
        for request in [
            ImageRequest::Read { image: &own, chunk: &own },
            ImageRequest::Has(&own),
            ImageRequest::Put(&own),
            ImageRequest::Keep { image: &own, restored: None },
            ImageRequest::Keep { image: &own, restored: Some("shop") },
            ImageRequest::Copy { image: &own, to_bucket: true },
            ImageRequest::Check { image: &own, to_bucket: false },
        ] {
            let sent = request.request();
            assert_eq!(ImageRequest::parse(&sent.method, &sent.target), Some(request));
            assert_eq!(ImageRequest::parse(&sent.method, &sent.target.replace(&own, "..")), None);
        }

        let with = |chunk: &str| {
            let config = Blob::new(CONFIG_TYPE, [0; 32], 1, &[chunk.to_owned()]);
            ImageManifest::parse(
                &serde_json::to_vec(&ImageManifest::new(config, Vec::new(), "")).unwrap(),
            )
        };
        assert!(with(&own).is_some() && with("../key").is_none());
    }

    #[test]
    fn unit_names_only_the_image_that_it_runs() {
        let [a, b] = [b"a", b"b"].map(|text| digest(text));
        let line = format!(
            "docker run -e OLD={REGISTRY}/x@sha256:{b} {REGISTRY}/x@sha256:{a} {REGISTRY}0/x@sha256:{b}"
        );
        assert_eq!(images_of(&[UnitOption::new("Service", "ExecStart", line)]), [a].into());
    }
}
