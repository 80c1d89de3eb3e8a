//! Documents of an image, in the formats of OCI and of Docker. They differ only in their media types.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

use crate::error::{Cannot as _, Failure, Result, failure};
use base::board::Board;
use base::sha256::Sha256;
use hex::FromHex;

/// Media type of an OCI manifest.
pub(crate) const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// All media types of manifests and indexes. Without them a registry answers with 404 or with schema 1.
pub(crate) const ACCEPTED: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.docker.distribution.manifest.v2+json";
/// Most layers of an image. Docker builds no more.
const LAYERS_MAX: usize = 128;

/// SHA-256 of a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Digest(pub(crate) [u8; 32]);

impl Digest {
    pub(crate) fn of(bytes: impl AsRef<[u8]>) -> Self {
        Self(Sha256::digest(bytes))
    }

    pub(crate) fn hex(&self) -> String {
        hex::encode(self.0)
    }

    /// Returns the first digits, which name a layer for people.
    pub(crate) fn short(&self) -> String {
        hex::encode(&self.0[..6])
    }

    /// Refuses content with another digest.
    pub(crate) fn expect(self, found: Self) -> Result<()> {
        if found == self {
            Ok(())
        } else {
            Err(failure!("its digest is {found}, and must be {self}"))
        }
    }
}

impl TryFrom<String> for Digest {
    type Error = Failure;

    fn try_from(text: String) -> Result<Self> {
        let bytes = text.strip_prefix("sha256:").and_then(|digits| FromHex::from_hex(digits).ok());
        bytes.map(Self).ok_or_else(|| failure!("`{text}` is not `sha256:` with 64 digits"))
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> Self {
        digest.to_string()
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.hex())
    }
}

/// Pointer to a blob.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Descriptor {
    #[serde(default)]
    pub(crate) media_type: String,
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    platform: Option<Platform>,
    #[serde(default, deserialize_with = "or_default")]
    pub(crate) annotations: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Platform {
    os: String,
    architecture: String,
    variant: String,
}

impl Platform {
    fn name(&self) -> String {
        format!("{}/{}", self.os, self.architecture)
    }
}

/// Manifest of an image, or index of several.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Manifest {
    pub(crate) media_type: Option<String>,
    pub(crate) config: Option<Descriptor>,
    #[serde(default, deserialize_with = "or_default")]
    pub(crate) layers: Vec<Descriptor>,
    #[serde(default, deserialize_with = "or_default")]
    pub(crate) manifests: Vec<Descriptor>,
}

impl Manifest {
    /// Returns the entry of an index for this machine; `None` if this is not an index.
    pub(crate) fn for_this_machine(&self) -> Result<Option<Digest>> {
        // Higher variants need newer CPUs.
        let fitting = self.manifests.iter().filter_map(|entry| match &entry.platform {
            Some(platform) => (platform.name() == format!("linux/{}", Board::OWN))
                .then_some((&*platform.variant, entry)),
            None => Some(("~", entry)),
        });
        match fitting.min_by_key(|(variant, _)| *variant) {
            None if !self.manifests.is_empty() => {
                let names = self.manifests.iter().filter_map(|entry| entry.platform.as_ref());
                let names = names.filter(|platform| platform.os != "unknown").map(Platform::name);
                Err(other_platform(&names.collect::<Vec<_>>().join(", ")))
            }
            found => Ok(found.map(|(_, entry)| entry.digest)),
        }
    }

    /// Returns the config, if this is an image that can run.
    pub(crate) fn checked_config(&self) -> Result<&Descriptor> {
        let Some(config) = &self.config else {
            return Err(failure!(
                "its manifest is in neither the OCI nor the Docker schema 2 format"
            ));
        };
        let is_layer = |layer: &&Descriptor| {
            layer.media_type.contains(".tar") && !layer.media_type.contains("encrypted")
        };
        match self.layers.iter().find(|layer| !is_layer(layer)) {
            Some(other) => Err(failure!("it has a part of the type `{}`", other.media_type)),
            None if (1..=LAYERS_MAX).contains(&self.layers.len()) => Ok(config),
            None => {
                Err(failure!("it has {} layers, and may have 1 to {LAYERS_MAX}", self.layers.len()))
            }
        }
    }
}

fn other_platform(platforms: &str) -> Failure {
    failure!("it is for {platforms}, and this machine is linux/{}", Board::OWN)
}

/// Settings of an image for its app.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Settings {
    #[serde(deserialize_with = "or_default")]
    pub(crate) user: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) env: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) entrypoint: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) cmd: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) working_dir: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) exposed_ports: BTreeMap<String, serde_json::Value>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) volumes: BTreeMap<String, serde_json::Value>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) stop_signal: String,
    /// `true` if a layer has systemd. Only the store knows that.
    #[serde(skip)]
    pub(crate) has_systemd: bool,
}

impl Settings {
    /// Reads the config of an image, and refuses one for another CPU.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self> {
        #[derive(Deserialize)]
        struct File {
            #[serde(flatten)]
            platform: Platform,
            #[serde(default, deserialize_with = "or_default")]
            config: Settings,
        }
        let File { platform, config } = parse(bytes, "config")?;
        let fits =
            ["", "linux"].contains(&&*platform.os) && Board::OWN.runs(&platform.architecture);
        if fits { Ok(config) } else { Err(other_platform(&platform.name())) }
    }

    /// Returns the ports under rkt's names, such as `80-tcp`.
    pub(crate) fn ports(&self) -> impl Iterator<Item = (String, u16, &str)> {
        self.exposed_ports.keys().filter_map(|text| {
            let (port, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            Some((format!("{port}-{protocol}"), port.parse().ok()?, protocol))
        })
    }

    /// Returns the names and paths of the volumes.
    pub(crate) fn mount_points(&self) -> impl Iterator<Item = (String, &str)> {
        self.volumes.keys().map(|path| (mount_point_name(path), path.as_str()))
    }
}

/// Returns rkt's name for a volume of an image, such as `volume-var-data`.
pub(crate) fn mount_point_name(path: &str) -> String {
    plain_name(&format!("volume/{path}"))
}

/// Converts a text into a name of rkt: lowercase letters and digits, joined by `-`.
pub(crate) fn plain_name(text: &str) -> String {
    let words = text.split(|character: char| !character.is_ascii_alphanumeric());
    words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-").to_lowercase()
}

/// Parses a document of an image.
pub(crate) fn parse<T: DeserializeOwned>(bytes: &[u8], what: &str) -> Result<T> {
    serde_json::from_slice(bytes).cannot(format_args!("read its {what}"))
}

/// Go writes an empty list or map as `null`.
fn or_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    from: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_config_for_this_cpu_is_taken() {
        for board in Board::ALL {
            let config = format!(r#"{{"os":"linux","architecture":"{board}"}}"#);
            assert_eq!(Settings::parse(config.as_bytes()).is_ok(), board == Board::OWN, "{board}");
        }
    }
}
