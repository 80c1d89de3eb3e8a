//! The daemon: joins the network, and joins again when its place there has changed.
//!
//! A node reads the configuration once. It changes to another one only on a command, and returns to its own
//! if that fails.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::daemon::config::{Config, Context};
use crate::daemon::firewall;
use crate::daemon::health::Question;
use crate::daemon::node::{JoinError, Memory, Node, Plan, join};
use crate::daemon::registry::{Registry, RegistryError};
use crate::daemon::session::{End, Session, stays};
use crate::wire::{NetworkConfig, SubnetEnv};
use base::exit::{Hint as _, chain};
use base::limits::STOP_GRACE;
use base::tasks::Tasks;

/// Delay before the next attempt to join, as in flannel.
const JOIN_RETRY: Duration = Duration::from_secs(1);

/// Runs the daemon until `stop`. Calls `ready` each time the node has a new lease and its routes, and answers
/// questions about its state.
///
/// The kernel keeps its entries, so that the traffic continues until the next start.
pub async fn run(
    config: &Config,
    context: &Context,
    ready: impl Fn(&SubnetEnv) + Sync,
    mut questions: mpsc::Receiver<Question>,
    stop: CancellationToken,
) {
    let mut registry = Registry::new(context.keys.clone(), &config.prefix, config.dialect)
        .with_ttl(config.lease_ttl);
    let previous = std::fs::read(&config.subnet_file).ok();
    let previous = previous.and_then(|text| SubnetEnv::parse(&text).ok());
    let mut memory = Memory { previous: previous.map(|env| env.subnets()), ..Memory::default() };
    let mut last_failure = String::new();
    let (mut plan, mut responder, mut before, mut refused) =
        (None::<Plan>, None, None::<Node>, None);
    while !stop.is_cancelled() {
        let tasks = Tasks::default();
        let wanted = plan.as_ref().map(|plan| plan.network().clone());
        let joined = tokio::select! {
            biased;
            () = stop.cancelled() => return,
            joined = attempt(config, context, &mut registry, plan.take(), &memory, &tasks) => joined,
            () = answer_none(&mut questions) => return,
        };
        match joined {
            Ok(node) => {
                last_failure.clear();
                if let Some(before) = before.take() {
                    leave(&before, &node, context).await;
                }
                let mut session = Session::start(config, context, &registry, node, &tasks, &ready);
                (session.responder, session.refused) = (responder.take(), refused.take());
                let end = session.run(&mut memory, &mut questions, &stop).await;
                before = Some(session.node);
                // The device of `udp` must be gone before the next session creates it.
                if let Err(why) = tasks.drain(STOP_GRACE).await {
                    tracing::warn!(%why, "tasks were still running at the end of a session");
                }
                match end {
                    End::Stopped => return,
                    End::Rejoin => {}
                    End::Change(next, caller) => (plan, responder) = (Some(*next), caller),
                }
            }
            Err(error) if wanted.is_some() => {
                let why = stays(&format!("cannot apply the configuration: {}", chain(&error)));
                tracing::error!("{why}");
                // Nobody may wait any more.
                drop(responder.take().map(|responder| responder.send(Err(why.clone()))));
                refused = wanted.zip(Some(why));
            }
            Err(error) => {
                if memory.network.is_none() {
                    context.networks.release(&config.prefix);
                }
                log_once(&error, &mut last_failure);
                tokio::select! {
                    biased;
                    () = stop.cancelled() => return,
                    () = answer_none(&mut questions) => return,
                    () = tokio::time::sleep(JOIN_RETRY) => {}
                }
            }
        }
    }
}

/// Joins by a plan, else with the configuration that the node had, else with that of the store.
async fn attempt(
    config: &Config,
    context: &Context,
    registry: &mut Registry,
    plan: Option<Plan>,
    memory: &Memory,
    tasks: &Tasks,
) -> Result<Node, JoinError> {
    let plan = match (plan, memory.network.clone()) {
        (Some(plan), _) => plan,
        (None, Some(network)) => Plan::new(config, context, network, memory).await?,
        (None, None) => {
            let network = first_network(config, context, registry, memory).await?;
            Plan::new(config, context, network, memory).await?
        }
    };
    join(config, context, registry, plan, memory, tasks).await
}

/// Reads the configuration. A store without one gets that of `--network`, if this node can use it.
async fn first_network(
    config: &Config,
    context: &Context,
    registry: &mut Registry,
    memory: &Memory,
) -> Result<NetworkConfig, JoinError> {
    let initial = config.initial_network.as_deref();
    let initial = initial.and_then(|text| Some((text, NetworkConfig::parse(text).ok()?)));
    match (registry.find_config().await, initial) {
        (Err(RegistryError::NoConfig(_)), Some((text, network))) => {
            Plan::new(config, context, network, memory).await?;
            Ok(registry.create_config(text).await?)
        }
        (found, _) => Ok(found?),
    }
}

/// Removes what only the configuration before needed.
async fn leave(before: &Node, next: &Node, context: &Context) {
    before.leave_for(next, &*context.netlink).await;
    for network in before.network().networks() {
        if !next.network().networks().any(|kept| kept == network) {
            firewall::remove(context, network).await;
        }
    }
}

/// Answers questions while there is no subnet. Never returns.
async fn answer_none(questions: &mut mpsc::Receiver<Question>) {
    // A dropped question means that the node still joins.
    while questions.recv().await.is_some() {}
    std::future::pending::<()>().await;
}

/// Logs an error, unless it is the same as before.
fn log_once(error: &JoinError, last: &mut String) {
    let text = chain(error);
    if text != *last {
        tracing::error!("cannot join the network: {text}; retrying");
        if let Some(hint) = error.hint() {
            tracing::error!("hint: {hint}");
        }
        *last = text;
    }
}
