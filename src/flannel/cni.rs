//! The CNI plugin: keeps the configuration of each container, and calls the delegate.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use crate::wire::SubnetEnv;
use crate::wire::cni::{CniConfig, CniConfigError};
use crate::wire::subnet_env::BadSubnetEnv;
use base::durable_file::{self, Attributes, WriteError};
use base::host::{Host, Program};

/// Time limit for the delegate. Container runtimes wait for some minutes.
const DEADLINE: Duration = Duration::from_mins(2);
const SUBNET_FILE: &str = "/run/flannel/subnet.env";
const DATA_DIR: &str = "/var/lib/cni/flannel";

/// Call of a container runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CniCall {
    /// `ADD`, `DEL` or `CHECK`.
    pub command: String,
    /// Id of the container.
    pub container: String,
    /// Folders with the plugins (`CNI_PATH`).
    pub folders: Vec<PathBuf>,
}

/// The call failed.
#[derive(Debug, thiserror::Error)]
pub enum CniError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] CniConfigError),
    /// The command is unknown.
    #[error("unknown CNI command `{0}`")]
    Command(String),
    /// The id cannot be the name of a file.
    #[error("`{0}` is not the id of a container")]
    Container(String),
    /// flannel has not written its file.
    #[error("cannot read `{}`; `flanneld` writes it", path.display())]
    NoSubnet {
        /// The file.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// The file is incomplete.
    #[error("cannot use `{}`", path.display())]
    Subnet {
        /// The file.
        path: PathBuf,
        /// Cause.
        source: BadSubnetEnv,
    },
    /// The configuration of the container cannot be kept.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The configuration of the container cannot be read or removed.
    #[error("cannot use `{}`", path.display())]
    Kept {
        /// The file.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// The delegate is not installed.
    #[error("no folder of CNI_PATH has the plugin `{0}`")]
    NoPlugin(String),
    /// The delegate does not run.
    #[error("cannot run the plugin `{name}`")]
    Plugin {
        /// Its name.
        name: String,
        /// Cause.
        source: io::Error,
    },
}

/// Result of the delegate: its output, and `true` if it succeeded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CniAnswer {
    /// JSON text for the runtime; empty for some commands.
    pub output: Vec<u8>,
    /// `false` if `output` describes an error.
    pub success: bool,
}

/// Handles a call with the configuration from standard input.
pub async fn call(host: &dyn Host, call: &CniCall, input: &[u8]) -> Result<CniAnswer, CniError> {
    let config = CniConfig::parse(input)?;
    let or =
        |text: &str, default: &str| PathBuf::from(if text.is_empty() { default } else { text });
    let data = or(config.text("dataDir"), DATA_DIR);
    let is_name = |id: &str| !id.is_empty() && !id.contains(['/', '\0']) && !id.starts_with('.');
    if !is_name(&call.container) {
        return Err(CniError::Container(call.container.clone()));
    }
    let kept = data.join(&call.container);
    match call.command.as_str() {
        "ADD" => {
            let env = subnet_env(&or(config.text("subnetFile"), SUBNET_FILE))?;
            let delegate = config.delegate(&env)?;
            let text = delegate.to_string();
            durable_file::replace(&kept, text.as_bytes(), Attributes::mode(0o600))?;
            run(host, call, &delegate).await
        }
        "CHECK" => {
            let Some(mut delegate) = read(&kept)? else {
                let source = io::ErrorKind::NotFound.into();
                return Err(CniError::Kept { path: kept, source });
            };
            if let Ok(Value::Object(mut given)) = serde_json::from_slice(input) {
                delegate["prevResult"] = given.remove("prevResult").unwrap_or_default();
            }
            run(host, call, &delegate).await
        }
        "DEL" => {
            // A runtime may repeat the call.
            let Some(delegate) = read(&kept)? else {
                return Ok(CniAnswer { output: Vec::new(), success: true });
            };
            let answer = run(host, call, &delegate).await?;
            if answer.success {
                std::fs::remove_file(&kept)
                    .map_err(|source| CniError::Kept { path: kept, source })?;
            }
            Ok(answer)
        }
        other => Err(CniError::Command(other.to_owned())),
    }
}

fn subnet_env(path: &Path) -> Result<SubnetEnv, CniError> {
    let text = std::fs::read(path);
    let text = text.map_err(|source| CniError::NoSubnet { path: path.to_owned(), source })?;
    SubnetEnv::parse(&text).map_err(|source| CniError::Subnet { path: path.to_owned(), source })
}

/// Returns the kept configuration of a container.
fn read(path: &Path) -> Result<Option<Value>, CniError> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(CniError::Kept { path: path.to_owned(), source }),
        Ok(text) => serde_json::from_slice(&text)
            .map(Some)
            .map_err(|error| CniConfigError::Json(error.to_string()).into()),
    }
}

/// Runs the delegate. It gets the environment of this process.
async fn run(host: &dyn Host, call: &CniCall, config: &Value) -> Result<CniAnswer, CniError> {
    let name = config["type"].as_str().unwrap_or_default().to_owned();
    let plugins = call.folders.iter().map(|folder| folder.join(&name));
    let path =
        plugins.filter(|_| !name.is_empty() && !name.contains('/')).find(|path| path.is_file());
    let path = path.ok_or_else(|| CniError::NoPlugin(name.clone()))?;
    let input = config.to_string().into_bytes();
    let program = Program { path, arguments: Vec::new(), input, deadline: DEADLINE };
    let ended = host.run(&program).await;
    let ended = ended.map_err(|source| CniError::Plugin { name, source })?;
    Ok(CniAnswer { output: ended.output, success: ended.code == Some(0) })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use base::host::Linux;

    struct Node {
        folder: tempfile::TempDir,
    }

    impl Node {
        /// Creates a node whose plugin `bridge` prints its input.
        fn new() -> Self {
            let folder = tempfile::tempdir().unwrap();
            let env =
                "FLANNEL_NETWORK=10.42.0.0/16\nFLANNEL_SUBNET=10.42.7.1/24\nFLANNEL_MTU=1450\n";
            std::fs::write(folder.path().join("subnet.env"), env).unwrap();
            let bridge = folder.path().join("bridge");
            std::fs::write(&bridge, "#!/bin/sh\ncat\n").unwrap();
            std::fs::set_permissions(&bridge, PermissionsExt::from_mode(0o755)).unwrap();
            Self { folder }
        }

        async fn call(&self, command: &str, container: &str) -> Result<String, String> {
            let place = self.folder.path().display();
            let input = format!(
                r#"{{"name":"pods","subnetFile":"{place}/subnet.env","dataDir":"{place}/data"}}"#
            );
            let call = CniCall {
                command: command.to_owned(),
                container: container.to_owned(),
                folders: vec!["/nonexistent".into(), self.folder.path().into()],
            };
            let answer = super::call(&Linux::default(), &call, input.as_bytes()).await;
            let answer = answer.map_err(|error| error.to_string())?;
            assert!(answer.success);
            Ok(String::from_utf8(answer.output).unwrap())
        }
    }

    #[tokio::test]
    async fn removal_uses_the_configuration_of_the_addition() {
        let node = Node::new();
        let added = node.call("ADD", "c1").await.unwrap();
        assert!(added.contains("10.42.7.0/24"), "{added}");
        std::fs::remove_file(node.folder.path().join("subnet.env")).unwrap();
        assert!(node.call("CHECK", "c1").await.unwrap().contains("prevResult"));
        assert_eq!(node.call("DEL", "c1").await.unwrap(), added);
        assert_eq!(node.call("DEL", "c1").await.unwrap(), "", "it may be repeated");
        node.call("CHECK", "c1").await.unwrap_err();
        assert!(node.call("ADD", "c2").await.unwrap_err().contains("`flanneld` writes it"));
    }

    #[tokio::test]
    async fn unsafe_id_and_unknown_command_are_refused() {
        let node = Node::new();
        for id in ["", "../x", ".x"] {
            assert_eq!(
                node.call("ADD", id).await.unwrap_err(),
                format!("`{id}` is not the id of a container")
            );
        }
        assert_eq!(node.call("MOVE", "c1").await.unwrap_err(), "unknown CNI command `MOVE`");
    }
}
