//! Metadata services of clouds, over HTTP.

use std::time::Duration;

use futures_util::future::join_all;
use http::Method;
use tokio::join;
use tokio::time::timeout;
use tracing::info;

use super::{NetworkData, Probe, ReadError, SourceData, refused};
use crate::cloudinit::fetch::{self, Fetch, FetchRequest, redacted};
use crate::wire::cloud_config::metadata::{
    BadMetadata, Metadata, digitalocean, google, keys, packet,
};

/// Time limit for one part of the metadata, with all retries.
const PART_DEADLINE: Duration = Duration::from_mins(2);

/// Time limit for a token, since services without tokens may not answer.
const TOKEN_DEADLINE: Duration = Duration::from_secs(2);

/// Lifetime of a token in seconds: Amazon's maximum.
const TOKEN_SECONDS: &str = "21600";

/// Most ssh keys of one machine; each takes a request.
const KEYS_MAX: usize = 100;

/// Cloud with a metadata service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cloud {
    /// Amazon EC2 and compatible clouds.
    Ec2,
    /// Google Compute Engine.
    Google,
    /// DigitalOcean.
    DigitalOcean,
    /// Packet, now Equinix Metal.
    Packet,
}

impl Cloud {
    /// Returns the default URL of the metadata service.
    pub const fn address(self) -> &'static str {
        match self {
            Self::Ec2 | Self::DigitalOcean => "http://169.254.169.254/",
            Self::Google => "http://metadata.google.internal/",
            Self::Packet => "https://metadata.packet.net/",
        }
    }

    /// Returns the path that exists if the service is there.
    const fn root(self) -> &'static str {
        match self {
            Self::Ec2 => "2009-04-04/",
            Self::Google => "computeMetadata/v1/",
            Self::DigitalOcean => "metadata/v1",
            Self::Packet => "metadata",
        }
    }
}

impl std::fmt::Display for Cloud {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Ec2 => "EC2",
            Self::Google => "GCE",
            Self::DigitalOcean => "DigitalOcean",
            Self::Packet => "Packet",
        })
    }
}

/// Metadata service that has answered.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Service {
    cloud: Cloud,
    /// URL with a slash at its end.
    address: String,
    headers: Vec<(&'static str, String)>,
}

/// Checks for the metadata service of a cloud.
pub(super) async fn probe<'a>(cloud: Cloud, address: &str, fetch: &'a dyn Fetch) -> Probe<'a> {
    let address = format!("{}/", address.trim_end_matches('/'));
    let mut service = Service { cloud, address, headers: Vec::new() };
    match cloud {
        Cloud::Ec2 => service.headers.extend(service.token(fetch).await),
        Cloud::Google => service.headers.push(("metadata-flavor", "Google".to_owned())),
        Cloud::DigitalOcean | Cloud::Packet => {}
    }
    match fetch::download(fetch, service.request(cloud.root())).await {
        Ok(Some(_)) => Probe::Ready(Box::pin(async move { service.read(fetch).await })),
        Ok(None) => Probe::NotYet(format!("`{}` has no metadata", redacted(&service.address))),
        Err(error) => refused(&error),
    }
}

impl Service {
    fn request(&self, path: &str) -> FetchRequest {
        let headers = self.headers.clone();
        FetchRequest { headers, ..FetchRequest::get(format!("{}{path}", self.address)) }
    }

    /// Requests an `IMDSv2` token. Compatible clouds may not have tokens.
    async fn token(&self, fetch: &dyn Fetch) -> Option<(&'static str, String)> {
        let request = FetchRequest {
            method: Method::PUT,
            url: format!("{}latest/api/token", self.address),
            headers: vec![("x-aws-ec2-metadata-token-ttl-seconds", TOKEN_SECONDS.to_owned())],
        };
        let reply = timeout(TOKEN_DEADLINE, fetch.send(&request)).await.ok()?.ok()?;
        let token = String::from_utf8(reply.body).ok().filter(|_| reply.status == 200)?;
        Some(("x-aws-ec2-metadata-token", token.trim().to_owned()))
    }

    /// Returns a file, or an empty one if it does not exist.
    async fn file(&self, path: &str, fetch: &dyn Fetch) -> Result<Vec<u8>, ReadError> {
        let request = self.request(path);
        let url = redacted(&request.url);
        let answer = timeout(PART_DEADLINE, fetch::download(fetch, request)).await;
        let answer = answer.map_err(|_| ReadError::Timeout { url, limit: PART_DEADLINE })?;
        Ok(answer?.unwrap_or_default())
    }

    async fn text(&self, path: &str, fetch: &dyn Fetch) -> Result<String, ReadError> {
        let bytes = self.file(path, fetch).await?;
        Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
    }

    /// Reads user-data and metadata. Each part that cannot be read becomes a problem of the result.
    async fn read(&self, fetch: &dyn Fetch) -> SourceData {
        match self.cloud {
            Cloud::Ec2 => self.ec2(fetch).await,
            Cloud::Google => self.google(fetch).await,
            Cloud::DigitalOcean => {
                let read = |json: &[u8]| Ok((digitalocean::metadata(json)?, None));
                self.document(["metadata/v1.json", "metadata/v1/user-data"], read, fetch).await
            }
            Cloud::Packet => {
                let read = |json: &[u8]| {
                    let (metadata, network) = packet::metadata(json)?;
                    Ok((metadata, network.map(NetworkData::Packet)))
                };
                self.document(["metadata", "userdata"], read, fetch).await
            }
        }
    }

    /// Reads a service that has all metadata in one JSON document.
    async fn document(
        &self,
        [metadata, user_data]: [&str; 2],
        read: impl Fn(&[u8]) -> Result<(Metadata, Option<NetworkData>), BadMetadata>,
        fetch: &dyn Fetch,
    ) -> SourceData {
        let (json, user_data) = join!(self.file(metadata, fetch), self.file(user_data, fetch));
        let read = json.and_then(|json| {
            let place = format!("{}{metadata}", redacted(&self.address));
            read(&json).map_err(|source| ReadError::Metadata { place, source })
        });
        let mut found = SourceData::of(user_data);
        (found.metadata, found.network) = found.or_default(read);
        found
    }

    async fn ec2(&self, fetch: &dyn Fetch) -> SourceData {
        let text = |path: &'static str| self.text(path, fetch);
        let (keys, hostname, private, public, user_data) = join!(
            self.ec2_keys(fetch),
            text("2009-04-04/meta-data/hostname"),
            text("2009-04-04/meta-data/local-ipv4"),
            text("2009-04-04/meta-data/public-ipv4"),
            self.file("2009-04-04/user-data", fetch),
        );
        let mut found = SourceData::of(user_data);
        for keys in keys {
            let keys = found.or_default(keys);
            found.metadata.ssh_keys.extend(keys);
        }
        // There is one name for each domain of the network.
        let hostname = found.or_default(hostname);
        hostname
            .split_whitespace()
            .next()
            .unwrap_or_default()
            .clone_into(&mut found.metadata.hostname);
        found.metadata.addresses.private_ipv4 = found.or_default(private);
        found.metadata.addresses.public_ipv4 = found.or_default(public);
        found
    }

    /// Reads the ssh keys from a list of `NUMBER=NAME` and one file for each number.
    async fn ec2_keys(&self, fetch: &dyn Fetch) -> Vec<Result<Vec<String>, ReadError>> {
        const KEYS: &str = "2009-04-04/meta-data/public-keys";
        let listed = match self.text(KEYS, fetch).await {
            Ok(listed) => listed,
            Err(error) => return vec![Err(error)],
        };
        let numbers = listed.lines().filter_map(|line| line.split('=').next());
        let numbers = numbers.map(str::trim).filter(|number| number.parse::<u32>().is_ok());
        join_all(numbers.take(KEYS_MAX).map(async |number| {
            let key = self.text(&format!("{KEYS}/{number}/openssh-key"), fetch).await?;
            Ok(keys([&*key]))
        }))
        .await
    }

    async fn google(&self, fetch: &dyn Fetch) -> SourceData {
        const INTERFACE: &str = "computeMetadata/v1/instance/network-interfaces/0";
        const INSTANCE: &str = "computeMetadata/v1/instance/attributes";
        let user_data = format!("{INSTANCE}/user-data");
        let text = async |path: String| self.text(&path, fetch).await;
        let (user_data, hostname, private, public, own, blocked, shared) = join!(
            self.file(&user_data, fetch),
            text("computeMetadata/v1/instance/hostname".to_owned()),
            text(format!("{INTERFACE}/ip")),
            text(format!("{INTERFACE}/access-configs/0/external-ip")),
            text(format!("{INSTANCE}/ssh-keys")),
            text(format!("{INSTANCE}/block-project-ssh-keys")),
            text("computeMetadata/v1/project/attributes/ssh-keys".to_owned()),
        );
        let mut found = SourceData::of(user_data);
        found.metadata.hostname = found.or_default(hostname);
        found.metadata.addresses.private_ipv4 = found.or_default(private);
        found.metadata.addresses.public_ipv4 = found.or_default(public);
        let (own, shared) = (found.or_default(own), found.or_default(shared));
        found.metadata.ssh_keys = google::ssh_keys(&own);
        if found.or_default(blocked).eq_ignore_ascii_case("true") {
            info!("ssh keys of the project are blocked for this instance");
        } else {
            found.metadata.ssh_keys.extend(google::ssh_keys(&shared));
        }
        found
    }
}
