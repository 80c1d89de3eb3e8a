//! Asks the name servers of `resolv.conf`, through hickory, since a static binary has no NSS.

use std::io;
use std::net::IpAddr;
use std::path::Path;

use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{Name, RData};
use hickory_resolver::{TokioResolver, system_conf};
use parking_lot::Mutex;

/// The file that lists the name servers.
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Resolver that follows the changes of that file.
#[derive(Debug, Default)]
pub(super) struct Resolver(Mutex<Option<Configured>>);

/// A resolver, and the text of `resolv.conf` that it was made from.
#[derive(Debug)]
struct Configured {
    text: String,
    resolver: TokioResolver,
}

impl Resolver {
    pub(super) async fn addresses(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        let resolver = self.current(Path::new(RESOLV_CONF)).await?;
        let found = resolver.lookup_ip(host).await.map_err(io::Error::other)?;
        Ok(found.iter().collect())
    }

    /// Returns the hosts and ports of a name's SRV records.
    pub(super) async fn services(&self, name: &str) -> io::Result<Vec<(String, u16)>> {
        let found = match self.current(Path::new(RESOLV_CONF)).await?.srv_lookup(name).await {
            Ok(found) => found,
            Err(error) if error.is_no_records_found() => return Ok(Vec::new()),
            Err(error) => return Err(io::Error::other(error)),
        };

        let targets = found.answers().iter().filter_map(|record| {
            let RData::SRV(service) = &record.data else { return None };
            Some((service.target.to_ascii().trim_end_matches('.').to_owned(), service.port))
        });
        // The target `.` says that there is no such service.
        Ok(targets.filter(|(host, _)| !host.is_empty()).collect())
    }

    pub(super) async fn names_of(&self, address: IpAddr) -> io::Result<Vec<String>> {
        let resolver = self.current(Path::new(RESOLV_CONF)).await?;
        let found = resolver.reverse_lookup(Name::from(address)).await.map_err(io::Error::other)?;

        let names = found.answers().iter().filter_map(|record| {
            let RData::PTR(name) = &record.data else { return None };
            Some(name.0.to_ascii())
        });
        Ok(names.collect())
    }

    /// Returns a resolver for the name servers that the file lists now.
    async fn current(&self, resolv_conf: &Path) -> io::Result<TokioResolver> {
        let text = tokio::fs::read_to_string(resolv_conf).await;
        let mut known = self.0.lock();
        match (&*known, text) {
            (Some(known), Ok(text)) if known.text == text => Ok(known.resolver.clone()),
            (_, Ok(text)) => {
                let resolver = resolver_of(&text)?;
                *known = Some(Configured { text, resolver: resolver.clone() });
                Ok(resolver)
            }
            // The file is missing for a moment while some programs replace it.
            (Some(known), Err(_)) => Ok(known.resolver.clone()),
            (None, Err(error)) => Err(error),
        }
    }
}

fn resolver_of(resolv_conf: &str) -> io::Result<TokioResolver> {
    let (config, options) =
        system_conf::parse_resolv_conf(resolv_conf).map_err(io::Error::other)?;
    let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
    *builder.options_mut() = options;
    builder.build().map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn changed_name_servers_are_used() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("resolv.conf");
        let resolver = Resolver::default();
        resolver.current(&path).await.map(drop).unwrap_err();
        for attempts in [3, 4] {
            let text = format!("nameserver 192.0.2.{attempts}\noptions attempts:{attempts}\n");
            std::fs::write(&path, text).unwrap();
            assert_eq!(resolver.current(&path).await.unwrap().options().attempts, attempts);
        }
        std::fs::remove_file(&path).unwrap();
        assert_eq!(resolver.current(&path).await.unwrap().options().attempts, 4);
    }
}
