//! Flags for the connection to the store and for an encrypted port. Each can be a variable too.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use serde::{Deserialize, Serialize};

use crate::machine_tls;
use base::cli::endpoints;
use base::cli::local_store::LocalStore;
use base::go;
use base::host::Linux;
use base::http::client::HttpClient;
use base::http::guard::PortSettings;
use base::net::TokioNet;
use base::net::tls::{TlsFiles, Trust};
use base::url::Url;
use rpc::keys::Keys;
use rpc::keys_http::KeysClient;
use rpc::wire::trust::ROLE_AUTHORITIES;

/// Timeout for a request to one endpoint. It outlasts an election and the store's own timeout of 7 s, because a
/// write that is given up may still take the lock.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Sets a flag that was not given from a variable. An empty value is none.
pub(super) fn fill(flag: &mut Option<String>, variable: Option<String>) {
    *flag = flag.take().or(variable).filter(|text| !text.is_empty());
}

/// Credentials for the store.
#[derive(Debug, Clone, Default, Args, Serialize, Deserialize)]
#[expect(clippy::struct_field_names, reason = "they are the names of the flags")]
pub(super) struct StoreFlags {
    /// Trusted CAs for the store's certificates
    #[arg(long, value_name = "FILE", global = true)]
    etcd_cafile: Option<String>,

    /// Certificate to show to the store
    #[arg(long, value_name = "FILE", global = true)]
    etcd_certfile: Option<String>,

    /// Private key of the certificate
    #[arg(long, value_name = "FILE", global = true)]
    etcd_keyfile: Option<String>,

    /// User of the store
    #[arg(long, value_name = "NAME", global = true)]
    etcd_username: Option<String>,

    /// Password of the user
    #[arg(long, value_name = "PASSWORD", global = true)]
    etcd_password: Option<String>,
}

/// Way to the store.
#[derive(Debug, Clone)]
pub(super) struct Connection {
    pub(super) http: HttpClient,
    pub(super) endpoints: Vec<Url>,
}

impl Connection {
    pub(super) fn keys(&self) -> Arc<dyn Keys> {
        Arc::new(KeysClient::new(self.http.clone(), self.endpoints.clone()).with_deadline(TIMEOUT))
    }
}

impl StoreFlags {
    /// Adds the variables. `variable` gets their names without the prefix of the program.
    pub(super) fn fill(&mut self, variable: impl Fn(&str) -> Option<String>) {
        fill(&mut self.etcd_cafile, variable("ETCD_CAFILE"));
        fill(&mut self.etcd_certfile, variable("ETCD_CERTFILE"));
        fill(&mut self.etcd_keyfile, variable("ETCD_KEYFILE"));
        fill(&mut self.etcd_username, variable("ETCD_USERNAME"));
        fill(&mut self.etcd_password, variable("ETCD_PASSWORD"));
    }

    /// Returns the way to the endpoints in `list`, or to the store of this machine. `name` is that of their
    /// variable, such as `OMAHAD_ENDPOINTS`. The error is for the user.
    pub(super) fn connect(&self, name: &str, list: Option<&str>) -> Result<Connection, String> {
        let prefix = name.split('_').next().unwrap_or_default();
        let [ca, certificate, key] =
            ["CA", "CERT", "KEY"].map(|kind| format!("{prefix}_ETCD_{kind}FILE"));
        let mut local = LocalStore::read([name, &ca, &certificate, &key]);
        let list = local.endpoints(list.map(str::to_owned)).map_err(|error| error.to_string())?;
        let list = list.as_deref().unwrap_or(endpoints::DEFAULT);
        let endpoints = endpoints::parse(list).map_err(|error| error.to_string())?;
        let Self {
            etcd_cafile: authorities, etcd_certfile: certificate, etcd_keyfile: key, ..
        } = self.clone();
        let tls = local.complete(TlsFiles { authorities, certificate, key }, &endpoints);
        let net = tls.secure(Arc::new(TokioNet::default()), Trust::Known);
        let mut http = HttpClient::new(net.map_err(|error| error.to_string())?);
        if let Some(user) = &self.etcd_username {
            http = http.with_user(user, self.etcd_password.as_deref().unwrap_or_default());
        }
        Ok(Connection { http, endpoints })
    }
}

/// Certificates of the port that a program serves.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct PortFlags {
    /// Serve HTTPS with this certificate
    #[arg(long, value_name = "FILE")]
    cert_file: Option<String>,

    /// Private key of that certificate
    #[arg(long, value_name = "FILE")]
    key_file: Option<String>,

    /// Serve only machines with a certificate from these CAs
    #[arg(long, value_name = "FILE")]
    trusted_ca_file: Option<String>,

    /// Refuse the certificates in this revocation list (CRL)
    #[arg(long, value_name = "FILE")]
    client_crl_file: Option<String>,

    /// Take certificate, key and CA from the `tls-secret` of this machine
    #[arg(long)]
    machine_certificates: bool,
}

impl PortFlags {
    /// Returns the settings of the port. `variable` gets names without the prefix of the program.
    pub(super) fn settings(
        mut self,
        variable: impl Fn(&str) -> Option<String>,
    ) -> io::Result<PortSettings> {
        let invalid = |why| io::Error::new(io::ErrorKind::InvalidInput, why);
        fill(&mut self.cert_file, variable("CERT_FILE"));
        fill(&mut self.key_file, variable("KEY_FILE"));
        fill(&mut self.trusted_ca_file, variable("TRUSTED_CA_FILE"));
        fill(&mut self.client_crl_file, variable("CLIENT_CRL_FILE"));
        let by_variable =
            variable("MACHINE_CERTIFICATES").map_or(Some(false), |text| go::boolean(&text));
        let by_variable = by_variable
            .ok_or_else(|| invalid("`MACHINE_CERTIFICATES` is neither true nor false"))?;
        let is_own = self.machine_certificates || by_variable;
        let roles = (is_own && self.trusted_ca_file.is_none()).then(|| ROLE_AUTHORITIES.into());
        let own = if is_own {
            machine_tls::of_secret(&Linux::default())
                .ok_or_else(|| invalid("this machine has no `tls-secret`"))?
        } else {
            TlsFiles::default()
        };
        let port = machine_tls::port(TlsFiles {
            authorities: self.trusted_ca_file.or(own.authorities),
            certificate: self.cert_file.or(own.certificate),
            key: self.key_file.or(own.key),
        })?;
        if self.client_crl_file.is_some() && port.authorities.is_none() {
            return Err(invalid("`--client-crl-file` needs `--trusted-ca-file`"));
        }
        Ok(PortSettings {
            role_authorities: roles,
            revoked: self.client_crl_file.map(Into::into),
            ..port
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::http::scripted::{Reply, ScriptedServer};
    use base::net::MemoryNet;
    use base::tasks::Tasks;
    use rpc::keys::Write;

    #[tokio::test(start_paused = true)]
    async fn write_waits_longer_than_the_store_does() {
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        let url: Url = "http://10.0.0.1:2379".parse().unwrap();
        let _store = ScriptedServer::start(&net, &url.origin, &tasks, vec![Reply::Hang]).await;
        let connection = Connection { http: HttpClient::new(Arc::new(net)), endpoints: vec![url] };
        let begun = tokio::time::Instant::now();
        connection.keys().put("/lock", Write::set("mine")).await.unwrap_err();
        assert!(begun.elapsed() > Duration::from_secs(7), "{:?}", begun.elapsed());
    }
}
