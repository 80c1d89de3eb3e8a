//! Client certificate for the store of a cluster with `tls-secret`.

use std::io;
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use base::net::tls::{Secret, Subject, provider};

/// Certificate of a client, and the authority that it trusts.
#[derive(Debug, Clone)]
pub struct Credentials(Arc<ClientConfig>);

impl Credentials {
    /// Makes them from the secret, as each machine does.
    pub fn of_secret(secret: &str) -> io::Result<Self> {
        let secret = Secret::new(secret);
        let (authority, own) = secret.authority()?;
        let client =
            secret.issue(&authority, &Subject { name: "root".to_owned(), hosts: Vec::new() })?;
        let certificate =
            |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).map_err(io::Error::other);
        let key = PrivateKeyDer::from_pem_slice(client.key.as_bytes()).map_err(io::Error::other)?;
        let mut roots = RootCertStore::empty();
        roots.add(certificate(&own.certificate)?).map_err(io::Error::other)?;
        let config = ClientConfig::builder_with_provider(provider());
        let config = config.with_safe_default_protocol_versions().map_err(io::Error::other)?;
        let config = config.with_root_certificates(roots);
        let config = config.with_client_auth_cert(vec![certificate(&client.certificate)?], key);
        Ok(Self(Arc::new(config.map_err(io::Error::other)?)))
    }

    /// Encrypts a connection to a server, whose certificate must have this address.
    pub fn encrypt(
        &self,
        stream: TcpStream,
        server: Ipv4Addr,
    ) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
        stream.set_nodelay(true)?;
        let connection = ClientConnection::new(self.0.clone(), server.into());
        Ok(StreamOwned::new(connection.map_err(io::Error::other)?, stream))
    }
}
