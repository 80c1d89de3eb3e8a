//! The agent of a machine that has the secret.

use std::time::Duration;

use tokio::time::sleep;

use crate::agent::Agent;
use crate::error::{CommandError, Result};
use crate::securing::Awaited;
use crate::store::Store;
use base::exit::chain;
use base::net::tls::Secret;
use provision::cloudinit::cluster_tls;
use provision::wire::trust::{AgentSettings, ROTATION_MARK};
use rpc::keys::KeysFailure;
use rpc::wire::trust::{ROTATING, ROTATION, Rotation, SECURED, Step, fingerprint};

/// Time between two rounds, and the same while the store is open. Each machine then asks all members.
const INTERVAL: Duration = Duration::from_secs(1);
const OPEN_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the store is closed, no rotation is under way, and the store has the report.
pub(super) async fn run(agent: &Agent, id: &str, settings: &AgentSettings) -> Result<()> {
    let store = Store::new(agent.tls(), vec![agent.local_url()])?;
    let (mut shown, mut has_failed, mut installed) = (None, false, None);
    loop {
        match round(agent, &store, id, settings, &mut installed).await {
            Ok(None) => {
                agent.show(&mut shown, None);
                return Ok(());
            }
            Ok(problem) => agent.show(&mut shown, problem),
            // The store has users, and this machine is none of them.
            Err(CommandError::Store(KeysFailure::Refused(why))) if settings.secrets.is_none() => {
                tracing::info!(%why, "this machine is not reported");
                return Ok(());
            }
            // The store says itself why it does not serve.
            Err(error) if !std::mem::replace(&mut has_failed, true) => {
                tracing::info!(why = chain(&error), "waiting for the store");
            }
            Err(_) => {}
        }
        sleep(if settings.secrets.is_none() && shown.is_some() { OPEN_INTERVAL } else { INTERVAL })
            .await;
    }
}

/// Returns what is not done yet, for the login. `installed` is the step whose files are written.
async fn round(
    agent: &Agent,
    store: &Store,
    id: &str,
    settings: &AgentSettings,
    installed: &mut Option<Step>,
) -> Result<Option<String>> {
    let Some((secret, _)) = &settings.secrets else {
        agent.report(store, id, settings, None).await?;
        if store.read::<bool>(SECURED).await?.0 {
            return Ok(None);
        }
        if let Some(awaited) = Awaited::of(store).await? {
            return Ok(Some(awaited.problem()));
        }
        if store
            .members()
            .await?
            .iter()
            .flat_map(|member| &member.peer_urls)
            .all(|url| url.starts_with("https://"))
        {
            store.change(SECURED, |is_secured| *is_secured = true).await?;
        }
        return Ok(None);
    };
    let to = fingerprint(&Secret::new(secret))?;
    let step_of = |rotation: Option<Rotation>| {
        rotation.filter(|rotation| rotation.to == to).map(|rotation| rotation.step)
    };
    let taken = step_of(agent.read(ROTATION_MARK)?).unwrap_or_default();
    // An interruption may have come between the mark and the files, and the store may need these.
    let mut install = |step| -> Result<Rotation> {
        let rotation = Rotation { to: to.clone(), step };
        if *installed == Some(step) {
            return Ok(rotation);
        }
        agent.write(
            ROTATION_MARK,
            serde_json::json!(rotation).to_string().as_bytes(),
            "",
            0o600,
        )?;
        for file in cluster_tls::files(secret, settings, Some(&rotation))? {
            agent.write(&file.path, &file.content, &file.owner, file.mode)?;
        }
        *installed = Some(step);
        Ok(rotation)
    };
    let mut rotation = install(taken)?;
    if let Some(next) = step_of(store.read(ROTATION).await?.0).filter(|next| *next > taken) {
        rotation = install(next)?;
        tracing::info!(step = ?next, "rotation");
    }
    let is_over = rotation.step == Step::Finished;
    agent.report(store, id, settings, Some(rotation)).await?;
    Ok((!is_over).then(|| ROTATING.to_owned()))
}
