//! Settings for TLS as programs get them: paths of files.

use std::io;
use std::sync::Arc;

use crate::net::Net;
use crate::net::tls::{
    Authorities, ClientTls, ClientTlsOptions, Holder, KeyPair, Protocols, SecureNet,
};

/// Settings for TLS, each with the path of a file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// CAs that the client trusts, instead of those of this machine.
    pub authorities: Option<String>,
    /// Certificate of the client.
    pub certificate: Option<String>,
    /// Its private key.
    pub key: Option<String>,
}

impl TlsFiles {
    /// Returns `true` if a file is given.
    pub fn are_given(&self) -> bool {
        *self != Self::default()
    }

    /// Returns the content of the certificate, if that can be read. [`Self::secure`] reports one that cannot.
    pub fn holder(&self) -> Option<Holder> {
        Holder::read(self.certificate.as_ref()?.as_ref()).ok()
    }

    /// Returns a network that uses these files, after reading them once.
    pub fn secure(self, net: Arc<dyn Net>, trust: Trust) -> io::Result<Arc<dyn Net>> {
        if !self.are_given() && trust == Trust::Known {
            return Ok(net);
        }
        Ok(Arc::new(SecureNet::new(net, self.client(trust)?)))
    }

    /// Returns the settings of a client.
    pub fn client(self, trust: Trust) -> io::Result<ClientTls> {
        let identity = match (self.certificate, self.key) {
            (Some(certificate), Some(key)) => {
                Some(KeyPair { certificate: certificate.into(), key: key.into() })
            }
            (None, None) => None,
            (Some(_), None) | (None, Some(_)) => {
                let why = "a certificate and its private key must be given together";
                return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
            }
        };
        let authorities = match (trust, self.authorities) {
            (Trust::Anybody, _) => Authorities::Anybody,
            (Trust::Known, Some(path)) => Authorities::File(path.into()),
            (Trust::Known, None) => Authorities::System,
        };
        let options = ClientTlsOptions { authorities, identity, protocols: Protocols::default() };
        let tls = ClientTls::new(options);
        tls.check()?;
        Ok(tls)
    }
}

/// Servers that a client accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trust {
    /// Those with a valid certificate.
    Known,
    /// All servers.
    Anybody,
}
