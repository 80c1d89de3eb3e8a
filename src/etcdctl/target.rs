//! The store that a command is for, and the files for TLS. Both APIs find them in the same way.
//!
//! ```text
//!   flags ─▶ else variables ─▶ else the store of this machine
//! ```

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use clap::{Arg, ArgMatches};

use crate::Api;
use crate::args::{boolean, is_true, value, variable_of};
use base::cli::local_store::LocalStore;
use base::cli::output::Output;
use base::cli::runtime;
use base::net::srv::{Port, SrvDomain};
use base::net::tls::{TlsFiles, Trust};
use base::net::{Address, Alpn, Call, Incoming, Io, Net, TokioNet};
use base::url::{Origin, Url};

/// Variables for the endpoints, in the order of their precedence.
const ENDPOINTS: [&str; 3] = ["ETCDCTL_ENDPOINTS", "ETCDCTL_ENDPOINT", "ETCDCTL_PEERS"];
/// Flags for the CAs, the certificate and its key.
const TLS_OF_V2: [&str; 3] = ["ca-file", "cert-file", "key-file"];
const TLS_OF_V3: [&str; 3] = ["cacert", "cert", "key"];

/// Describes the flags for SRV records.
pub(crate) fn discovery_flags(api: Api) -> [Arg; 3] {
    let (letter, other, insecure) = match api {
        Api::V2 => ('D', 'd', "Accept SRV records without TLS, and any host in them"),
        Api::V3 => ('d', 'D', "`false` accepts only members with a certificate for the domain"),
    };
    [
        value("discovery-srv", "DOMAIN", "Find the endpoints in the SRV records of this domain")
            .short(letter)
            .short_alias(other),
        value("discovery-srv-name", "NAME", "Name of the cluster, if the domain has several"),
        boolean("insecure-discovery", insecure),
    ]
    .map(|flag| flag.global(true))
}

/// A store, and the files for it.
#[derive(Debug)]
pub(crate) struct Target {
    /// Endpoints, separated by commas; none for the default of the API.
    pub(crate) endpoints: Option<String>,
    pub(crate) tls: TlsFiles,
    api: Api,
    /// Domain that lists the endpoints.
    domain: Option<SrvDomain>,
    /// `false` if each member must prove the name of the domain.
    trusts_records: bool,
}

impl Target {
    /// Reads the settings of the user. Each API takes the names of the other one too.
    pub(crate) fn read(
        matches: &ArgMatches,
        variable: impl Fn(&str) -> Option<String>,
        api: Api,
    ) -> Result<Self, String> {
        // The endpoints of the v3 client add up.
        let flag = |name: &str| {
            let values = matches.try_get_many::<String>(name).ok().flatten()?;
            Some(values.cloned().collect::<Vec<_>>().join(","))
        };
        let text = |names: &[&str]| {
            let typed = names.iter().find_map(|name| flag(name));
            let given =
                typed.or_else(|| names.iter().find_map(|name| variable(&variable_of(name))));
            given.filter(|text| !text.is_empty())
        };
        let (own, other) = tls_flags(api);
        let [authorities, certificate, key] = [0, 1, 2].map(|at| text(&[own[at], other[at]]));
        let has_only_endpoints = flag("endpoints").is_some() && flag("discovery-srv").is_none();
        let domain = text(&["discovery-srv"]).filter(|_| !has_only_endpoints);
        let cluster = text(&["discovery-srv-name"]).unwrap_or_default();
        let insecure = "insecure-discovery";
        Ok(Self {
            endpoints: flag("endpoints").or_else(|| ENDPOINTS.into_iter().find_map(&variable)),
            tls: TlsFiles { authorities, certificate, key },
            api,
            domain: domain.map(|domain| SrvDomain { domain, cluster }),
            trusts_records: is_true(insecure, text(&[insecure]).as_deref())?
                .unwrap_or(api == Api::V3),
        })
    }

    /// Looks up the SRV records, and adds the defaults of this machine. Call it outside of a runtime.
    pub(crate) fn complete(mut self, output: &mut Output) -> Result<Self, String> {
        if self.domain.is_some() {
            runtime::on_this_thread(self.discover(&TokioNet::default(), output))?;
        }
        let [authorities, certificate, key] = tls_flags(self.api).0.map(variable_of);
        let mut local = LocalStore::read([ENDPOINTS[0], &authorities, &certificate, &key]);
        self.endpoints = local.endpoints(self.endpoints).map_err(|error| error.to_string())?;
        // With files for TLS, the v3 client encrypts for an endpoint without a scheme.
        let scheme = if self.api == Api::V3 { "https" } else { "http" };
        let url = |name: &str| name.parse().or_else(|_| format!("{scheme}://{name}").parse()).ok();
        let names = self.endpoints.as_deref().unwrap_or_default().split(',').map(str::trim);
        self.tls = local.complete(self.tls, &names.filter_map(url).collect::<Vec<Url>>());
        Ok(self)
    }

    /// Replaces the endpoints by those of the SRV records.
    async fn discover(&mut self, net: &dyn Net, output: &mut Output) -> Result<(), String> {
        let Some(domain) = &self.domain else { return Ok(()) };
        let found = domain.find(net, Port::Client).await.map_err(|error| error.to_string())?;
        let is_accepted = |origin: &Origin| self.trusts_records || origin.is_encrypted();
        let (accepted, ignored): (Vec<_>, Vec<_>) = found.into_iter().partition(is_accepted);
        for origin in ignored {
            output.complain(format_args!("ignoring discovered insecure endpoint \"{origin}\""));
        }
        if accepted.is_empty() {
            let domain = &domain.domain;
            return Err(format!("`{domain}` has only endpoints that need `--insecure-discovery`"));
        }
        self.endpoints = Some(accepted.iter().map(Origin::to_string).collect::<Vec<_>>().join(","));
        Ok(())
    }

    /// Returns the network to the store.
    pub(crate) fn net(&self, trust: Trust) -> io::Result<Arc<dyn Net>> {
        let net = self.tls.clone().secure(Arc::new(TokioNet::default()), trust)?;
        Ok(match self.domain.as_ref().filter(|_| !self.trusts_records) {
            Some(SrvDomain { domain, .. }) => Arc::new(DomainNet { net, domain: domain.clone() }),
            None => net,
        })
    }
}

/// Returns the flags of an API for TLS, and those of the other one.
const fn tls_flags(api: Api) -> ([&'static str; 3], [&'static str; 3]) {
    match api {
        Api::V2 => (TLS_OF_V2, TLS_OF_V3),
        Api::V3 => (TLS_OF_V3, TLS_OF_V2),
    }
}

/// A network whose servers must prove the name of a domain, because their own names come from
/// records that anybody could have forged.
#[derive(Debug)]
struct DomainNet {
    net: Arc<dyn Net>,
    domain: String,
}

impl Net for DomainNet {
    fn bind<'a>(&'a self, address: &'a Address) -> Call<'a, Box<dyn Incoming>> {
        self.net.bind(address)
    }

    fn connect<'a>(&'a self, address: &'a Address) -> Call<'a, Box<dyn Io>> {
        self.net.connect(address)
    }

    fn secure<'a>(&'a self, io: Box<dyn Io>, _host: &'a str, alpn: Alpn) -> Call<'a, Box<dyn Io>> {
        self.net.secure(io, self.domain.trim_end_matches('.'), alpn)
    }

    fn resolve<'a>(&'a self, host: &'a str) -> Call<'a, Vec<IpAddr>> {
        self.net.resolve(host)
    }

    fn inherited(&self) -> io::Result<Vec<Box<dyn Incoming>>> {
        self.net.inherited()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::net::MemoryNet;

    fn read(api: Api, line: &str, environment: &[(&str, &str)]) -> Target {
        let matches = api.command().try_get_matches_from(line.split(' ')).unwrap();
        let variable = |name: &str| {
            let found = environment.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        };
        Target::read(&matches, variable, api).unwrap()
    }

    #[test]
    fn both_apis_take_all_names() {
        for api in [Api::V2, Api::V3] {
            for name in ENDPOINTS {
                let target = read(api, "etcdctl get a", &[(name, "a:1")]);
                assert_eq!(target.endpoints.as_deref(), Some("a:1"), "{name}");
            }
            let names = [("ETCDCTL_CACERT", "a"), ("ETCDCTL_CERT", "b"), ("ETCDCTL_KEY_FILE", "c")];
            let tls = read(api, "etcdctl --cert-file d get a", &names).tls;
            let files = [tls.authorities, tls.certificate, tls.key].map(Option::unwrap);
            assert_eq!(files, ["a", "d", "c"]);
            let domain = [("ETCDCTL_DISCOVERY_SRV", "example.com")];
            assert!(read(api, "etcdctl get a", &domain).domain.is_some());
            assert!(read(api, "etcdctl --endpoints a:1 get a", &domain).domain.is_none());
        }
    }

    #[tokio::test]
    async fn records_without_tls_need_insecure_discovery() {
        let net = MemoryNet::default();
        net.add_service("_etcd-client-ssl._tcp.example.com", "a", 1);
        net.add_service("_etcd-client._tcp.example.com", "b", 2);
        net.add_service("_etcd-client-old._tcp.example.com", "c", 3);
        let (both, encrypted) = (Ok("https://a:1,http://b:2"), Ok("https://a:1"));
        let refused = Err("`example.com` has only endpoints that need `--insecure-discovery`");
        for (api, flag, expected) in [
            (Api::V3, "--debug", both),
            (Api::V3, "--insecure-discovery=False", encrypted),
            (Api::V3, "--discovery-srv-name=old", Ok("http://c:3")),
            (Api::V2, "--debug", encrypted),
            (Api::V2, "--insecure-discovery", both),
            (Api::V2, "--discovery-srv-name=old", refused),
        ] {
            let mut target = read(api, &format!("etcdctl -d example.com {flag} get a"), &[]);
            let found = target.discover(&net, &mut Output::kept().0).await;
            let found = found.map(|()| target.endpoints.unwrap());
            assert_eq!(found.as_deref().map_err(String::as_str), expected, "{api:?} {flag}");
        }
    }
}
