//! Interface of virtual machines and container nodes.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::LabError;
use crate::ssh::Ssh;

/// Node of the lab.
pub trait Machine: fmt::Debug + Send {
    /// Name, such as `node1`.
    fn name(&self) -> &str;

    /// Number, which determines the addresses.
    fn number(&self) -> u8;

    fn power_on(&mut self) -> Result<(), LabError>;

    /// Cuts the power.
    fn kill(&mut self);

    /// Requests a shutdown, and waits until it is complete.
    fn shut_down(&mut self, limit: Duration) -> Result<(), LabError>;

    /// Returns `true` if the machine is powered on.
    fn is_on(&mut self) -> bool;

    /// Returns `true` if the machine has stopped for a reboot, and cannot start again by itself.
    fn awaits_reboot(&mut self) -> bool {
        false
    }

    /// Connection to the machine.
    fn ssh(&self) -> &Ssh;

    /// File with the console output.
    fn console(&self) -> PathBuf;

    /// Directory with the journal, if this host can read it while the machine is off.
    fn journal(&self) -> Option<PathBuf> {
        None
    }

    fn address(&self) -> Ipv4Addr {
        crate::net::Net::address(self.number())
    }

    /// Socket address of one of its ports.
    fn port(&self, port: u16) -> SocketAddrV4 {
        SocketAddrV4::new(self.address(), port)
    }
}

/// Saves the console output of a machine in `dir` and, if possible, its journal.
pub fn collect(machine: &mut dyn Machine, dir: &Path) {
    let dir = dir.join(machine.name());
    // Runs after another failure, so it must not hide that one with its own.
    std::fs::create_dir_all(&dir).ok();
    std::fs::copy(machine.console(), dir.join("console.log")).ok();
    let journal = if machine.is_on() { live_journal(machine) } else { None };
    let journal = journal.or_else(|| machine.journal().and_then(|path| journal_in(&path)));
    if let Some(text) = journal {
        std::fs::write(dir.join("journal.log"), text).ok();
    }
}

fn live_journal(machine: &dyn Machine) -> Option<String> {
    let limit = Duration::from_mins(1);
    machine.ssh().run_within("sudo -n journalctl -b --no-pager -o short-precise", limit).ok()
}

fn journal_in(path: &Path) -> Option<String> {
    let limit = Duration::from_mins(1);
    crate::process::Program::line("journalctl --no-pager -o short-precise -D")
        .arg(path)
        .run(limit)
        .ok()
}
