//! `coreos-cloudinit --plan` and `--try` on a machine without systemd.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::sandbox::Sandbox;
use testbed::wait;

use super::user_data::{Folder, SOON};

const CONFIG: &str = "#cloud-config\nhostname: tried\nwrite_files:\n- {path: /etc/motd, content: \
                      \"new\\n\"}\n- {path: /etc/token, permissions: '0600', content: hunter}\n";

/// Machine with `/etc/motd`, and a config that changes it.
struct TrialMachine {
    folder: Folder,
    sandbox: Sandbox,
    before: Vec<(PathBuf, String)>,
}

impl TrialMachine {
    fn new(name: &str) -> Self {
        let folder = Folder::new(name);
        let sandbox = Sandbox::new(&folder.0).unwrap();
        sandbox.write("etc/motd", "old\n").unwrap();
        fs::set_permissions(folder.0.join("etc/motd"), Permissions::from_mode(0o644)).unwrap();
        fs::write(folder.0.join("user-data"), CONFIG).unwrap();
        let before = sandbox.files().unwrap();
        Self { folder, sandbox, before }
    }

    fn cloudinit(&self, words: &[&str]) -> Program {
        let source = format!("--from-file={}", self.folder.0.join("user-data").display());
        self.sandbox.applet("coreos-cloudinit").args(words).arg(source)
    }

    /// Starts a trial, and waits until its last file is written.
    fn start(&self, limit: &str) -> RunningProgram {
        let log = self.folder.0.join("log");
        let mut running = self.cloudinit(&["--try", limit]).start(Lifetime::Owned, &log).unwrap();
        wait::until("the config to be applied", SOON, || {
            running.check().map_err(|error| format!("{error}: {:?}", fs::read_to_string(&log)))?;
            let files = self.sandbox.files().unwrap();
            let last = files.iter().any(|(path, _)| path.ends_with("token"));
            if last { Ok(()) } else { Err(format!("{files:?}")) }
        })
        .unwrap();
        running
    }
}

#[test]
fn plan_is_a_diff_and_changes_nothing() {
    let machine = TrialMachine::new("plan");
    let ended = machine.cloudinit(&["--plan"]).finish(SOON).unwrap();
    assert_eq!((ended.status.code(), &*ended.stderr), (Some(0), ""));
    let (hostname, files) = ended.stdout.split_once("change /etc/motd\n").unwrap();
    assert!(hostname.starts_with("hostname\n") && hostname.ends_with("\n+tried\n"), "{hostname}");
    assert_eq!(
        files,
        "@@ -1 +1 @@\n-old\n+new\nnew file /etc/token, mode 0600, owner 0:0\n\
         6 bytes, not shown: not everybody may read it\n"
    );
    assert_eq!(machine.sandbox.files().unwrap(), machine.before);
}

#[test]
fn trial_is_reverted_after_its_process_was_killed() {
    let machine = TrialMachine::new("killed");
    machine.start("2s").kill();
    wait::until("the machine to be reverted", SOON, || {
        let files = machine.sandbox.files().unwrap();
        let ended = !machine.folder.0.join("lib/coreos-cloudinit/try.json").exists();
        if ended && files == machine.before { Ok(()) } else { Err(format!("{files:?}")) }
    })
    .unwrap();
}

#[test]
fn unconfirmed_trial_is_reverted_and_fails() {
    let machine = TrialMachine::new("unconfirmed");
    let ended = machine.cloudinit(&["--try", "1s"]).finish(SOON).unwrap();
    assert_eq!(ended.status.code(), Some(1), "{}", ended.stderr);
    assert!(ended.stderr.contains("it was not confirmed"), "{}", ended.stderr);
    assert_eq!(machine.sandbox.files().unwrap(), machine.before);
}

#[test]
fn trial_confirmed_by_another_process_stays() {
    let machine = TrialMachine::new("confirmed");
    let mut running = machine.start("30s");
    let confirm = Sandbox::applet_beside(running.id(), "coreos-cloudinit").arg("--confirm");
    let ended = confirm.finish(SOON).unwrap();
    assert_eq!(ended.status.code(), Some(0), "{}", ended.stderr);
    assert_eq!(running.wait(wait::GENEROUS).unwrap().code(), Some(0));
    let files = machine.sandbox.files().unwrap();
    assert!(files.contains(&("/etc/motd".into(), "new\n".to_owned())), "{files:?}");
}
