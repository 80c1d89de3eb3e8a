//! Initial members from the SRV records of a domain, for `--discovery-srv`.

use std::io;

use crate::daemon::config::Config;
use base::net::Net;
use base::net::srv::{Port, SrvDomain};
use base::url::{Origin, Url};

/// Members that a domain lists.
#[derive(Debug)]
pub struct SrvMembers(Vec<Origin>);

impl SrvMembers {
    /// Looks the members up.
    pub async fn find(net: &dyn Net, domain: &SrvDomain) -> io::Result<Self> {
        domain.find(net, Port::Peer).await.map(Self)
    }

    /// Returns the members as `--initial-cluster` lists them. Records have no names of members, so
    /// each is called by its position.
    pub fn listed(&self) -> String {
        let listed = self.0.iter().enumerate().map(|(at, origin)| format!("{at}={}", url(origin)));
        listed.collect::<Vec<_>>().join(",")
    }

    /// Returns the settings with the name and the URL under which this member is listed. All members
    /// then compute the same ids, also if one advertises its address and the record has its name.
    pub(super) async fn as_listed(&self, net: &dyn Net, config: &Config) -> Option<Config> {
        let own = config.advertise_peer.iter().filter_map(|url| url.parse::<Url>().ok());
        for Url { origin: own, .. } in own {
            for (at, listed) in self.0.iter().enumerate() {
                if is_same(net, &own, listed).await {
                    let (name, advertise_peer) = (at.to_string(), vec![url(listed)]);
                    return Some(Config { name, advertise_peer, ..config.clone() });
                }
            }
        }
        None
    }
}

/// Returns the URL of a member, which always has a port.
fn url(origin: &Origin) -> String {
    let Origin::Tcp { host, port, .. } = origin else { return origin.to_string() };
    format!("{}://{host}:{port}", origin.http_scheme())
}

/// Returns `true` if two origins have the same scheme and port, and a name or an address in common.
async fn is_same(net: &dyn Net, one: &Origin, other: &Origin) -> bool {
    let (
        Origin::Tcp { host, port, tls },
        Origin::Tcp { host: second, port: second_port, tls: second_tls },
    ) = (one, other)
    else {
        return false;
    };
    if (port, tls) != (second_port, second_tls) {
        return false;
    }
    if host.eq_ignore_ascii_case(second) {
        return true;
    }
    let (Ok(first), Ok(second)) = (net.resolve(host).await, net.resolve(second).await) else {
        return false;
    };
    first.iter().any(|address| second.contains(address))
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::net::MemoryNet;

    #[tokio::test]
    async fn member_finds_itself_by_name_or_address() {
        let net = MemoryNet::default();
        for (host, port) in [("b.example.org", 2380), ("::1", 2380), ("b.example.org", 2381)] {
            net.add_service("_etcd-server._tcp.example.org", host, port);
        }
        let domain = SrvDomain { domain: "example.org".to_owned(), cluster: String::new() };
        let members = SrvMembers::find(&net, &domain).await.unwrap();
        let name = async |url: &str| {
            let own = |flag: &str| (flag == "initial-advertise-peer-urls").then(|| url.to_owned());
            members.as_listed(&net, &Config::read(own).unwrap()).await.map(|config| config.name)
        };
        assert_eq!(name("http://B.example.org:2381").await.unwrap(), "2");
        assert_eq!(name("http://[0:0::1]:2380").await.unwrap(), "0");
        assert_eq!(name("https://b.example.org:2380").await, None);
    }
}
