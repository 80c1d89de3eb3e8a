//! Writes the cluster's mirrors into Docker's config, and puts those of the machine's config back.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::agent::Agent;
use crate::agent::effects::Reader;
use crate::error::{Result, invalid};
use rpc::wire::settings::{REGISTRY_MIRROR, Settings};

const DOCKER_CONFIG: &str = "/etc/docker/daemon.json";
const MIRRORS: &str = "registry-mirrors";
/// File with the [`Replaced`] mirrors. It exists while the setting holds.
const REPLACED: &str = "/var/lib/corebox/trust/mirrors.json";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Replaced {
    /// Those of the config.
    own: Vec<String>,
    /// Those that have taken their place.
    by: Vec<String>,
}

fn read(agent: &Agent) -> Result<Map<String, Value>> {
    let text = match std::fs::read(agent.root.at(DOCKER_CONFIG)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    let text = if text.trim_ascii().is_empty() { b"{}" } else { &text[..] };
    serde_json::from_slice(text)
        .or_else(|_| invalid(format!("`{DOCKER_CONFIG}` is not an object of JSON")))
}

fn mirrors_in(config: &Map<String, Value>) -> Vec<String> {
    config.get(MIRRORS).and_then(|list| Vec::deserialize(list).ok()).unwrap_or_default()
}

/// Returns the mirrors of the config, if Docker's file has the `present` ones. A boot may have written it anew.
fn own(present: Vec<String>, replaced: Option<Replaced>) -> Vec<String> {
    replaced.filter(|it| it.by == present).map_or(present, |it| it.own)
}

/// Returns the mirrors of the machine's config.
pub(super) fn configured(agent: &Agent) -> Vec<String> {
    own(mirrors_in(&read(agent).unwrap_or_default()), agent.read(REPLACED).ok().flatten())
}

pub(super) async fn apply(
    agent: &Agent,
    settings: &Settings,
    pending: &mut BTreeSet<Reader>,
) -> Result<()> {
    let (setting, replaced) = (settings.get(&REGISTRY_MIRROR), agent.read::<Replaced>(REPLACED)?);
    if setting.is_none() && replaced.is_none() {
        return Ok(());
    }

    let mut config = read(agent)?;
    let present = mirrors_in(&config);
    // 0.3.0 has written the setting without a record. Had the config any, this boot would have put them there.
    let is_of_release = replaced.is_none() && setting.as_ref() == Some(&present);
    let own = if is_of_release { Vec::new() } else { own(present.clone(), replaced) };
    let wanted = setting.clone().unwrap_or_else(|| own.clone());

    if wanted != present {
        // Docker does not start with an option that it gets twice.
        let unit = agent.call("systemctl", "show -p Environment,ExecStart docker.service").await?;
        if let Some(flag) =
            ["--registry-mirror", "--config-file"].iter().find(|it| unit.contains(**it))
        {
            return invalid(format!(
                "docker.service has `{flag}`, which excludes a mirror in its config"
            ));
        }

        // A reload of Docker changes only what its file names. The file may have the password of a proxy.
        config.insert(MIRRORS.to_owned(), json!(wanted));
        let mode = std::fs::metadata(agent.root.at(DOCKER_CONFIG)).map_or(0o644, |it| it.mode());
        let text = format!("{:#}\n", Value::Object(config));
        agent.put(DOCKER_CONFIG, Some(text.as_bytes()), mode & 0o777)?;
        pending.insert(Reader::Docker);
    }

    let record = setting.map(|by| Replaced { own, by });
    agent.put_json(REPLACED, record.as_ref(), 0o600).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn mirrors_of_the_config_return_and_the_rest_of_the_file_stays() {
        let folder = tempfile::tempdir().unwrap();
        let (agent, _) = Agent::in_memory(folder.path(), "systemctl");
        let put = |text: &str| agent.put(DOCKER_CONFIG, Some(text.as_bytes()), 0o644).unwrap();
        let (mut settings, mut pending) = (Settings::default(), BTreeSet::new());
        put(r#"{"debug": true, "registry-mirrors": ["own"]}"#);

        for mirror in ["a", "b"] {
            settings.set(&REGISTRY_MIRROR, &vec![mirror.to_owned()], 1);
            apply(&agent, &settings, &mut pending).await.unwrap();
            assert_eq!(json!(read(&agent).unwrap()), json!({"debug": true, MIRRORS: [mirror]}));
            assert_eq!(configured(&agent), ["own"]);
        }
        put("{broken");
        apply(&agent, &settings, &mut pending).await.unwrap_err();

        put(r#"{"registry-mirrors": ["b"]}"#);
        settings.unset(REGISTRY_MIRROR.name, 2);
        apply(&agent, &settings, &mut pending).await.unwrap();
        assert_eq!(mirrors_in(&read(&agent).unwrap()), ["own"]);
        assert!(!agent.root.at(REPLACED).exists() && pending.contains(&Reader::Docker));
    }
}
