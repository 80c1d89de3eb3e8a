//! `corebox kubeconfig`: prints an admin kubeconfig.

use std::error::Error;
use std::io;
use std::net::Ipv6Addr;
use std::path::Path;

use clap::{Arg, ArgMatches, Command};

use crate::API_PORT;
use crate::FOLDER;
use crate::Secrets;
use crate::files::KUBELET;
use crate::pki::{Issuer, portable_kubeconfig};
use crate::state::State;
use base::cli::BINARY;
use base::cli::output::Output;
use base::exit::{Exit, chain};
use base::net::tls::Issued;
use base::url::Url;
use provision::cli::config_file;
use provision::cloudinit::Root;
use provision::wire::cloud_config::config::CloudConfig;
use provision::wire::cloud_config::tls_secret::TlsSecret;

pub const NAME: &str = "kubeconfig";

#[derive(Debug, thiserror::Error)]
enum KubeconfigError {
    #[error("Kubernetes does not run on this machine; name `--secret-from` and `--server`")]
    NoNode,
    #[error("a worker has no admin's certificate; name `--secret-from` and `--server`")]
    Worker,
    #[error("`{0}` is neither a host nor a URL with https://")]
    Server(String),
    #[error("`{file}` is neither a secret nor a cloud-config; see line {line}")]
    Syntax { file: String, line: usize },
    #[error("`{0}` has no usable `tls-secret`")]
    NoSecret(String),
    #[error("only root and the group `sudo` may read the certificate")]
    Certificate(#[source] io::Error),
    #[error(transparent)]
    Read(Box<dyn Error>),
    #[error(transparent)]
    Issue(io::Error),
}

pub fn command() -> Command {
    let server = Arg::new("server").long("server").value_name("HOST[:PORT]");
    let secret = Arg::new("secret").long("secret-from").value_name("FILE").requires("server");
    Command::new(NAME)
        .about("Print an admin kubeconfig for kubectl")
        .arg(server.help(
            "Address of a member, or of a load balancer [default: this member, or one that is ready]",
        ))
        .arg(secret.help(
            "Config with `tls-secret`, or a file with only the secret; `-` is standard input",
        ))
}

pub fn run(matches: &ArgMatches, output: &mut Output) -> Exit {
    let value = |name| matches.get_one::<String>(name).map(String::as_str);
    match kubeconfig(value("server"), value("secret")) {
        Ok(text) => {
            output.text(text);
            Exit::Ok
        }
        Err(error) => {
            output.complain(format_args!("{BINARY}: {}", chain(&error)));
            Exit::Failure
        }
    }
}

fn kubeconfig(server: Option<&str>, secret_file: Option<&str>) -> Result<String, KubeconfigError> {
    let member = || {
        let State { address, view, .. } = State::read(&Root::new("/"))?;
        // A store of one machine may name only loopback.
        let other = view.apiservers.into_iter().min_by_key(|server| !server.is_ready());
        if view.is_member == Some(true) { Some(address) } else { Some(other?.host) }
    };
    let server = url(&server.map(str::to_owned).or_else(member).ok_or(KubeconfigError::NoNode)?)?;
    if let Some(file) = secret_file {
        let text = config_file::text(Some(Path::new(file)));
        let text = text.map_err(|error| KubeconfigError::Read(error.into()))?;
        let secrets = Secrets::of(&secret(file, &text)?, None);
        let made =
            Issuer::cluster(&secrets).and_then(|authority| authority.admin_kubeconfig(&server));
        return made.map_err(KubeconfigError::Issue);
    }
    let read = |name| {
        std::fs::read_to_string(Path::new(FOLDER).join("admin").join(name)).map_err(|error| {
            if error.kind() == io::ErrorKind::NotFound {
                let is_worker = Path::new(FOLDER).join(KUBELET).exists();
                return if is_worker { KubeconfigError::Worker } else { KubeconfigError::NoNode };
            }
            KubeconfigError::Certificate(error)
        })
    };
    let admin = Issued { certificate: read("cert.pem")?, key: read("key.pem")? };
    Ok(portable_kubeconfig(&server, &read("ca.pem")?, &admin))
}

/// Completes a host to the URL of its apiserver. A whole URL stays as it is.
fn url(server: &str) -> Result<String, KubeconfigError> {
    let url = match server {
        _ if server.contains("://") => server.to_owned(),
        _ if server.parse::<Ipv6Addr>().is_ok() => format!("https://[{server}]:{API_PORT}"),
        _ if server.contains(':') && !server.ends_with(']') => format!("https://{server}"),
        _ => format!("https://{server}:{API_PORT}"),
    };
    let is_valid = url.starts_with("https://") && url.parse::<Url>().is_ok();
    is_valid.then_some(url).ok_or_else(|| KubeconfigError::Server(server.to_owned()))
}

/// Returns the secret of a cloud-config, which may be inside Ignition or Butane, or the only word of another text.
fn secret(file: &str, text: &str) -> Result<String, KubeconfigError> {
    let text = config_file::cloud_config_in(text);
    let text = text.trim();
    if !text.is_empty() && !text.contains(char::is_whitespace) && !text.starts_with(['{', '#']) {
        return Ok(text.to_owned());
    }
    let config = CloudConfig::parse(text)
        .map_err(|error| KubeconfigError::Syntax { file: file.to_owned(), line: error.line })?;
    match config.coreos.tls_secret {
        TlsSecret::Given(secret) => Ok(secret),
        TlsSecret::Absent | TlsSecret::Unusable => Err(KubeconfigError::NoSecret(file.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_is_completed() {
        let urls = ["a", "a:443", "::1", "https://a"].map(|server| url(server).unwrap());
        assert_eq!(urls, ["https://a:6443", "https://a:443", "https://[::1]:6443", "https://a"]);
        url("http://a").unwrap_err();
    }

    #[test]
    fn secret_is_in_a_cloud_config_or_alone() {
        let secret = |text: &str| secret("-", text);
        assert_eq!(secret("#cloud-config\r\ncoreos:\r\n  tls-secret: abc\r\n").unwrap(), "abc");
        assert_eq!(secret("abc\r\n").unwrap(), "abc");
        let file = r#"{path: /etc/corebox/cloud-config.yml, contents: {inline: "coreos: {tls-secret: abc}"}}"#;
        assert_eq!(
            secret(&format!("variant: flatcar\nversion: 1.1.0\nstorage: {{files: [{file}]}}"))
                .unwrap(),
            "abc"
        );
        for text in [
            "",
            r#"{"ignition":{"version":"3.3.0"}}"#,
            "ssh-ed25519 AAAA",
            "tls-secret: abc",
            "#cloud-config\nhostname: a\n",
        ] {
            secret(text).unwrap_err();
        }
    }
}
