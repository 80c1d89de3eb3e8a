//! Metadata services of clouds, over HTTP.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use http::{HeaderName, Method};
use tokio::join;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::azure::{self, WIRE_SERVER};
use super::{NetworkData, Probe, RawUserData, ReadError, SourceData, refused};
use crate::cloudinit::Machine;
use crate::cloudinit::fetch::{self, Fetch, FetchError, redacted};
use crate::wire::cloud_config::content::decode;
use crate::wire::cloud_config::metadata::{
    self, BadMetadata, Metadata, digitalocean, ec2, google, hetzner, keys, no_cloud, object, packet,
};
use base::exit::chain;
use base::http::web::WebRequest;
use base::yaml::scalar::as_bool;

/// Timeout for one part of the metadata, with all retries.
const PART_TIMEOUT: Duration = Duration::from_mins(2);

/// Timeout for a token, since services without tokens may not answer.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(2);

/// Lifetime of a token in seconds: Amazon's maximum.
const TOKEN_SECONDS: &str = "21600";

/// Most repetitions of a request that the service does not allow, and the pause before each.
const REFUSALS_MAX: usize = 5;
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);

/// Most ssh keys of one machine; each takes a request.
const KEYS_MAX: usize = 100;

/// Most network interfaces of one machine; each takes four requests.
const CARDS_MAX: usize = 32;

/// Timeout for reading all of them.
const INTERFACES_TIMEOUT: Duration = Duration::from_secs(15);

/// Cloud with a metadata service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cloud {
    /// Amazon EC2 and compatible clouds.
    Ec2,
    /// Google Compute Engine.
    Google,
    DigitalOcean,
    /// Packet, now Equinix Metal.
    Packet,
    /// OpenStack: the service of EC2, and network data.
    OpenStack,
    Azure,
    Hetzner,
}

impl Cloud {
    /// Returns the default URL of the metadata service.
    pub const fn address(self) -> &'static str {
        match self {
            Self::Ec2 | Self::DigitalOcean | Self::OpenStack | Self::Azure | Self::Hetzner => {
                "http://169.254.169.254/"
            }
            Self::Google => "http://metadata.google.internal/",
            Self::Packet => "https://metadata.packet.net/",
        }
    }

    /// Returns the path that exists if the service is there.
    const fn root(self) -> &'static str {
        match self {
            Self::Ec2 | Self::OpenStack => "2009-04-04/",
            Self::Google => "computeMetadata/v1/",
            Self::DigitalOcean => "metadata/v1",
            Self::Packet => "metadata",
            Self::Azure => "metadata/instance?api-version=2021-02-01",
            Self::Hetzner => "hetzner/v1/metadata",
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
            Self::OpenStack => "OpenStack",
            Self::Azure => "Azure",
            Self::Hetzner => "Hetzner",
        })
    }
}

/// Metadata service that has answered.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Service {
    cloud: Cloud,
    /// URL with a slash at its end.
    address: String,
    headers: Vec<(HeaderName, String)>,
}

/// Checks for the metadata service of a cloud.
pub(super) async fn probe<'a>(cloud: Cloud, address: &str, machine: &'a Machine) -> Probe<'a> {
    let fetch = &*machine.fetch;
    let address = format!("{}/", address.trim_end_matches('/'));
    let mut service = Service { cloud, address, headers: Vec::new() };
    match cloud {
        Cloud::Ec2 => service.headers.extend(service.token(fetch).await),
        Cloud::Google => service.headers.push(header("metadata-flavor", "Google")),
        Cloud::Azure => service.headers.push(header("metadata", "true")),
        Cloud::DigitalOcean | Cloud::Packet | Cloud::OpenStack | Cloud::Hetzner => {}
    }
    match fetch::download(fetch, service.request(cloud.root())).await {
        Ok(Some(_)) => Probe::Ready(Box::pin(async move { service.read(machine).await })),
        Ok(None) => Probe::NotYet(format!("`{}` has no metadata", redacted(&service.address))),
        Err(error) => refused(&error),
    }
}

fn header(name: &'static str, value: &str) -> (HeaderName, String) {
    (HeaderName::from_static(name), value.to_owned())
}

impl Service {
    fn request(&self, path: &str) -> WebRequest {
        let headers = self.headers.clone();
        WebRequest { headers, ..WebRequest::get(format!("{}{path}", self.address)) }
    }

    /// Requests an `IMDSv2` token. Compatible clouds may not have tokens.
    async fn token(&self, fetch: &dyn Fetch) -> Option<(HeaderName, String)> {
        let request = WebRequest {
            method: Method::PUT,
            url: format!("{}latest/api/token", self.address),
            headers: vec![header("x-aws-ec2-metadata-token-ttl-seconds", TOKEN_SECONDS)],
            body: None,
        };
        let reply = timeout(TOKEN_TIMEOUT, fetch.send(&request)).await.ok()?.ok()?;
        let token = String::from_utf8(reply.body).ok().filter(|_| reply.status == 200)?;
        Some(header("x-aws-ec2-metadata-token", token.trim()))
    }

    /// Returns a file, or an empty one if it does not exist.
    async fn file(&self, path: &str, fetch: &dyn Fetch) -> Result<Vec<u8>, ReadError> {
        let mut request = self.request(path);
        let url = redacted(&request.url);
        let download = async {
            for _ in 0..REFUSALS_MAX {
                match fetch::download(fetch, request.clone()).await {
                    Err(FetchError::Refused { status: 401 | 403, .. }) => {
                        sleep(REFUSAL_PAUSE).await;
                    }
                    settled => return settled,
                }
                if self.cloud == Cloud::Ec2 {
                    request.headers = self.token(fetch).await.into_iter().collect();
                }
            }
            fetch::download(fetch, request).await
        };
        let answer = timeout(PART_TIMEOUT, download).await;
        let answer = answer.map_err(|_| ReadError::Timeout { url, limit: PART_TIMEOUT })?;
        Ok(answer?.unwrap_or_default())
    }

    async fn text(&self, path: &str, fetch: &dyn Fetch) -> Result<String, ReadError> {
        let bytes = self.file(path, fetch).await?;
        Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
    }

    /// Reads user-data and metadata. Each part that cannot be read becomes a problem of the result.
    async fn read(&self, machine: &Machine) -> SourceData {
        let fetch = &*machine.fetch;
        match self.cloud {
            Cloud::Ec2 => {
                let cards = timeout(INTERFACES_TIMEOUT, self.ec2_interfaces(fetch));
                let (mut found, cards) = join!(self.ec2(fetch), cards);
                // All else works without them, and clouds that imitate EC2 may refuse the path.
                match cards {
                    Ok(Ok(cards)) => found.network.extend(cards),
                    Ok(Err(error)) => {
                        warn!("further network interfaces are not set up: {}", chain(&error));
                    }
                    Err(_) => {
                        warn!(
                            "further network interfaces are not set up: the service does not answer"
                        );
                    }
                }
                found
            }
            Cloud::OpenStack => {
                let read =
                    |json: &[u8]| (!json.is_empty()).then(|| object(json, "OpenStack")).transpose();
                let (mut found, network) = join!(
                    self.ec2(fetch),
                    self.parsed("openstack/latest/network_data.json", read, fetch)
                );
                let network = found.or_default(network);
                found.network.extend(network.map(NetworkData::OpenStack));
                found
            }
            Cloud::Azure => self.azure(machine).await,
            Cloud::Hetzner => self.hetzner(fetch).await,
            Cloud::Google => self.google(fetch).await,
            Cloud::DigitalOcean => {
                let read = |json: &[u8]| {
                    let network = NetworkData::DigitalOcean(object(json, "DigitalOcean")?);
                    Ok((digitalocean::metadata(json)?, Some(network)))
                };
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
        let (read, user_data) =
            join!(self.parsed(metadata, read, fetch), self.file(user_data, fetch));
        let mut found = SourceData::of(user_data);
        let (metadata, network) = found.or_default(read);
        SourceData { metadata, network: network.into_iter().collect(), ..found }
    }

    async fn parsed<T>(
        &self,
        path: &str,
        read: impl Fn(&[u8]) -> Result<T, BadMetadata>,
        fetch: &dyn Fetch,
    ) -> Result<T, ReadError> {
        read(&self.file(path, fetch).await?).map_err(|source| self.unusable(path, source))
    }

    fn unusable(&self, path: &str, source: BadMetadata) -> ReadError {
        ReadError::Metadata { place: format!("{}{path}", redacted(&self.address)), source }
    }

    async fn hetzner(&self, fetch: &dyn Fetch) -> SourceData {
        let (server, networks, user_data) = join!(
            self.parsed(self.cloud.root(), no_cloud::document, fetch),
            self.parsed("hetzner/v1/metadata/private-networks", no_cloud::document, fetch),
            self.file("hetzner/v1/userdata", fetch),
        );
        let mut found = SourceData::of(user_data.map(hetzner::user_data));
        let server = found.or_default(server);
        let networks = found.or_default(networks);
        found.metadata = hetzner::metadata(&server, &networks);
        found.network.extend(server.get("network-config").cloned().map(NetworkData::CloudInit));
        found
    }

    async fn azure(&self, machine: &Machine) -> SourceData {
        let fetch = &*machine.fetch;
        let root = self.cloud.root();
        let instance = match self.parsed(root, metadata::azure::instance, fetch).await {
            Ok(instance) => instance,
            Err(error) => {
                return SourceData { problems: vec![error], ..SourceData::of(Ok(Vec::new())) };
            }
        };
        // A service at another address stands for both.
        let wire_server =
            if self.address == self.cloud.address() { WIRE_SERVER } else { &self.address };
        let (user_data, ready) = match azure::read(&instance.id, wire_server, machine).await {
            Ok((custom, ready)) if custom.is_empty() => {
                (instance.user_data.map_err(|source| self.unusable(root, source)), Some(ready))
            }
            Ok((custom, ready)) => (Ok(custom), Some(ready)),
            Err(error) => (Err(error), None),
        };
        let mut found =
            SourceData { metadata: instance.metadata, ready, ..SourceData::of(user_data) };
        if found.metadata.addresses.public_ipv4.is_empty() {
            let balancer = self.file("metadata/loadbalancer?api-version=2020-10-01", fetch).await;
            found.metadata.addresses.public_ipv4 =
                metadata::azure::public_address(&found.or_default(balancer));
        }
        found
    }

    async fn ec2(&self, fetch: &dyn Fetch) -> SourceData {
        let text = |path: &'static str| self.text(path, fetch);
        let facts = [
            ("INSTANCE_ID", "2009-04-04/meta-data/instance-id"),
            ("INSTANCE_TYPE", "2009-04-04/meta-data/instance-type"),
            ("PUBLIC_HOSTNAME", "2009-04-04/meta-data/public-hostname"),
            ("AVAILABILITY_ZONE", "2009-04-04/meta-data/placement/availability-zone"),
            ("REGION", "latest/meta-data/placement/region"),
        ];
        let (facts, keys, hostname, private, public, user_data) = join!(
            join_all(facts.map(async |(name, path)| text(path).await.map(|value| (name, value)))),
            self.ec2_keys(fetch),
            text("2009-04-04/meta-data/hostname"),
            text("2009-04-04/meta-data/local-ipv4"),
            text("2009-04-04/meta-data/public-ipv4"),
            self.file("2009-04-04/user-data", fetch),
        );
        let mut found = SourceData::of(user_data);
        for fact in facts {
            let fact = found.or_default(fact.map(Some));
            found.metadata.facts.extend(fact);
        }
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

    /// Reads the network interfaces, if there are several.
    async fn ec2_interfaces(&self, fetch: &dyn Fetch) -> Result<Option<NetworkData>, ReadError> {
        const CARDS: &str = "latest/meta-data/network/interfaces/macs";
        let listed = self.text(&format!("{CARDS}/"), fetch).await?;
        let macs: Vec<_> = listed
            .split_whitespace()
            .map(|mac| mac.trim_end_matches('/'))
            .take(CARDS_MAX)
            .collect();
        let mut cards = BTreeMap::new();
        for mac in macs.iter().filter(|_| macs.len() > 1) {
            let mut texts: [String; 4] = Default::default();
            for (text, file) in texts.iter_mut().zip(ec2::CARD_FILES) {
                *text = self.text(&format!("{CARDS}/{mac}/{file}"), fetch).await?;
            }
            cards.insert(*mac, texts);
        }
        Ok(ec2::network(&cards).map(NetworkData::Ec2))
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
        let file = async |path: &str| self.file(&format!("computeMetadata/v1/{path}"), fetch).await;
        let text = async |path: &str| self.text(&format!("computeMetadata/v1/{path}"), fetch).await;
        let (user_data, encoding, hostname, private, public, own, old, blocked, shared, shared_old) = join!(
            file("instance/attributes/user-data"),
            text("instance/attributes/user-data-encoding"),
            text("instance/hostname"),
            text("instance/network-interfaces/0/ip"),
            text("instance/network-interfaces/0/access-configs/0/external-ip"),
            text("instance/attributes/ssh-keys"),
            text("instance/attributes/sshKeys"),
            text("instance/attributes/block-project-ssh-keys"),
            text("project/attributes/ssh-keys"),
            text("project/attributes/sshKeys"),
        );
        let mut found = SourceData::of(Ok(Vec::new()));
        found.user_data = user_data.and_then(|data| {
            let bad = |source| self.unusable("", BadMetadata::Content { key: "user-data", source });
            decode(data, &encoding?).map(RawUserData::Inline).map_err(bad)
        });
        found.metadata.hostname = found.or_default(hostname);
        found.metadata.addresses.private_ipv4 = found.or_default(private);
        found.metadata.addresses.public_ipv4 = found.or_default(public);
        // The older attribute `sshKeys` blocks the project's keys too. Without an answer they count as blocked.
        let is_open = old.as_ref().is_ok_and(String::is_empty)
            && blocked.as_ref().is_ok_and(|blocked| !is_on(blocked));
        found.or_default(blocked);
        let mut lists = vec![own, old];
        if is_open {
            lists.extend([shared, shared_old]);
        } else {
            info!("ssh keys of the project are blocked for this instance");
        }
        for list in lists {
            let keys = google::ssh_keys(&found.or_default(list));
            found.metadata.ssh_keys.extend(keys);
        }
        // The instance overrides its project. Without an answer, OS Login counts as on.
        let os_login = match text("instance/attributes/enable-oslogin").await {
            Ok(own) if own.is_empty() => text("project/attributes/enable-oslogin").await,
            own => own,
        };
        if os_login.as_ref().map_or(true, |value| is_on(value)) {
            found.metadata.withdrawn_keys = std::mem::take(&mut found.metadata.ssh_keys);
        }
        found.or_default(os_login);
        found
    }
}

fn is_on(attribute: &str) -> bool {
    as_bool(attribute) == Some(true) || attribute == "1"
}
