//! Takes a later secret or token from the owner, who brings it by ssh. The machine keeps it over its config.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::agent::Agent;
use crate::agent::keeper::trusted;
use crate::error::{Result, invalid};
use base::net::tls::Secret;
use provision::cloudinit::cluster_tls;
use provision::wire::kept::{COPY, SUCCESSOR, SettingsCopy, Successor};
use provision::wire::trust::{AGENT, AgentSettings, ROTATION_MARK, SETTINGS};
use rpc::wire::trust::{Rotation, Step, Token, fingerprint};

/// Answer of a machine, before it gets anything.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Description {
    pub(crate) id: String,
    pub(crate) is_worker: bool,
    /// Fingerprints of the secrets that it knows. There are none if its own has ended.
    pub(crate) authorities: BTreeSet<String>,
}

/// Message of the owner.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Handover {
    pub(crate) successor: Successor,
    pub(crate) effect: Effect,
}

/// Time at which a handover takes effect.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Effect {
    /// The running machine takes its first step of a rotation.
    Now,
    /// At the next boot, which is the owner's.
    NextBoot,
    /// The machine reboots, with these settings. The rotation to its secret is at this step.
    Reboot(SettingsCopy, Step),
}

impl Agent {
    pub(crate) fn describe(&self) -> Result<Description> {
        let settings: AgentSettings = self.read(SETTINGS)?.unwrap_or_default();
        let token = settings.token.and_then(|text| text.parse::<Token>().ok());
        let is_worker = token.is_some();

        let mut authorities = trusted(self);
        authorities.extend(token.map(|token| token.authority));
        Ok(Description { id: self.host.machine_id()?, is_worker, authorities })
    }

    pub(crate) async fn take(&self, Handover { successor, effect }: Handover) -> Result<()> {
        if self.describe()?.is_worker != successor.secret.is_none() {
            return invalid("a member takes only a secret, and a worker only a token");
        }
        self.keep(successor.clone())?;

        match (effect, successor.secret.zip(successor.former)) {
            (Effect::Now, Some(secrets)) => self.begin_rotation(secrets).await,
            (Effect::Now | Effect::NextBoot, _) => Ok(()),
            (Effect::Reboot(copy, step), secrets) => {
                if let Some((secret, _)) = secrets {
                    let mark = Rotation { to: fingerprint(&Secret::new(&secret))?, step };
                    self.write_json(ROTATION_MARK, &mark)?;
                }
                // The running agent would write its own copy again.
                self.call("systemctl", &format!("stop {AGENT}")).await?;
                self.write_json(COPY, &copy)?;
                self.call(
                    "systemd-run",
                    "--on-active=2 --timer-property=AccuracySec=1 systemctl reboot",
                )
                .await
                .map(drop)
            }
        }
    }

    /// Saves a successor. It also replaces all that the last one has.
    pub(super) fn keep(&self, mut successor: Successor) -> Result<()> {
        let last: Successor = self.read_or_default(SUCCESSOR);
        let mut known = successor.replaces.clone();
        known.extend(successor.fingerprint());
        if last.applies(&known) {
            successor.replaces.extend(last.replaces);
            successor.members = successor.members.or(last.members);
        }
        self.write_json(SUCCESSOR, &successor)
    }

    /// Does what a boot with both secrets would do.
    async fn begin_rotation(&self, secrets: (String, String)) -> Result<()> {
        let Some(known) = self.read::<AgentSettings>(SETTINGS)? else {
            return invalid(
                "this machine has no certificates; `corebox machine configure` gives it new ones",
            );
        };
        if known.secrets.as_ref() != Some(&secrets) {
            // The running agent would write the files of its own secret again.
            self.call("systemctl", &format!("stop {AGENT}")).await?;
            let settings = AgentSettings { secrets: Some(secrets.clone()), ..known };
            for file in
                cluster_tls::files(&secrets.0, &settings, self.read(ROTATION_MARK)?.as_ref())?
            {
                self.write(&file.path, &file.content, &file.owner, file.mode)?;
            }
            self.write_json(SETTINGS, &settings)?;
        }

        self.call("systemctl", &format!("--no-block start {AGENT}")).await?;
        // systemd gives vulcand its keys at the start. Its clients wait meanwhile.
        if self.call("systemctl", "show -P ActiveState vulcand.service").await?.trim() == "active" {
            self.call("systemctl", "--no-block restart vulcand.service").await?;
        }
        Ok(())
    }
}
