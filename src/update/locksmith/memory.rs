//! Machine in memory, for tests and simulations.

use std::sync::Arc;

use tokio::sync::watch;

use crate::locksmith::machine::{Call, Machine, MachineError, Source, Update};
use crate::wire::update_bus::{IDLE, NEED_REBOOT};
use rpc::wire::settings::Urgency;

/// State of the machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MachineState {
    /// `true` if the boot is complete.
    pub is_booted: bool,
    /// Version that waits for a reboot.
    pub update: Option<String>,
    pub urgency: Urgency,
    /// Reason for which the last new system was left again.
    pub failure: String,
    /// `true` if etcd runs here.
    pub has_store: bool,
    /// `true` if the clock follows a time server.
    pub has_network_time: bool,
    /// Program that forbids a reboot.
    pub inhibitor: Option<String>,
    /// Member of the store that is unhealthy.
    pub sick_member: Option<String>,
    /// Number of terminals with a user.
    pub people: usize,
    /// Hook that refuses a reboot.
    pub hook: Option<String>,
    /// Reason for which the machine is not ready for pods.
    pub no_pods: Option<String>,
    pub restarts: u32,
}

/// Machine in memory. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct MemoryMachine(Arc<watch::Sender<MachineState>>);

impl MemoryMachine {
    pub fn change(&self, how: impl FnOnce(&mut MachineState)) {
        self.0.send_modify(how);
    }

    pub fn state(&self) -> MachineState {
        self.0.borrow().clone()
    }

    /// Waits until the state is as described.
    pub async fn wait(&self, until: impl Fn(&MachineState) -> bool) -> MachineState {
        let mut changes = self.0.subscribe();
        loop {
            let now = changes.borrow_and_update().clone();
            if until(&now) {
                return now;
            }
            // The sender lives as long as `self`.
            changes.changed().await.ok();
        }
    }
}

impl Machine for MemoryMachine {
    fn booted(&self) -> Call<'_, ()> {
        Box::pin(async {
            self.wait(|state| state.is_booted).await;
            Ok(())
        })
    }

    fn operation(&self) -> Call<'_, String> {
        let operation = if self.state().update.is_some() { NEED_REBOOT } else { IDLE };
        Box::pin(std::future::ready(Ok(operation.to_owned())))
    }

    fn update(&self) -> Call<'_, Update> {
        Box::pin(async {
            let state = self.wait(|state| state.update.is_some()).await;
            Ok(Update { version: state.update.unwrap_or_default(), source: Source::Engine })
        })
    }

    fn needs_restart<'a>(&'a self, update: &'a Update, _waits_for: &'a str) -> Call<'a, bool> {
        Box::pin(std::future::ready(Ok(self.state().update.as_ref() == Some(&update.version))))
    }

    fn check_members(&self) -> Call<'_, ()> {
        Box::pin(std::future::ready(
            self.state().sick_member.map_or(Ok(()), |name| Err(MachineError::Members(name))),
        ))
    }

    fn failure(&self) -> Call<'_, String> {
        Box::pin(std::future::ready(Ok(self.state().failure)))
    }

    fn has_store(&self) -> Call<'_, bool> {
        Box::pin(std::future::ready(Ok(self.state().has_store)))
    }

    fn urgency(&self) -> Urgency {
        self.state().urgency
    }

    fn has_network_time(&self) -> bool {
        self.state().has_network_time
    }

    fn check_inhibitors(&self) -> Call<'_, ()> {
        let inhibited = |who| MachineError::Inhibited { who, why: "busy".to_owned() };
        Box::pin(std::future::ready(
            self.state().inhibitor.map_or(Ok(()), |who| Err(inhibited(who))),
        ))
    }

    fn tell_people<'a>(&'a self, _message: &'a str) -> Call<'a, usize> {
        Box::pin(std::future::ready(Ok(self.state().people)))
    }

    fn prepare(&self) -> Call<'_, ()> {
        let refused =
            |path: String| MachineError::Hook { path: path.into(), why: "exit code 1".to_owned() };
        Box::pin(std::future::ready(self.state().hook.map_or(Ok(()), |path| Err(refused(path)))))
    }

    fn stay(&self) -> Call<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn resume(&self) -> Call<'_, ()> {
        let refusal = self.state().no_pods.map(MachineError::Kubernetes);
        Box::pin(std::future::ready(refusal.map_or(Ok(()), Err)))
    }

    fn restart(&self) -> Call<'_, ()> {
        self.change(|state| state.restarts += 1);
        Box::pin(std::future::ready(Ok(())))
    }
}
