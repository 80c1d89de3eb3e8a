//! Runs with a rollback.

use std::assert_matches;
use std::fs;
use std::path::Path;
use std::time::Duration;

use super::{Lab, name, shadow, split};
use crate::cloudinit::rollback::{Rollback, RollbackError, TryResult};
use crate::cloudinit::run::{RunError, run_with_rollback};
use crate::wire::ssh_keys::tests::{ED25519, OTHER};
use base::host::Host as _;

const WORKSPACE: &str = "/var/lib/coreos-cloudinit";
const LIMIT: Duration = Duration::from_mins(1);

async fn try_it(lab: &Lab, config: &str) -> Result<Option<Vec<String>>, RunError> {
    let options = lab.options(vec![lab.user_data(config.as_bytes())]);
    let tried =
        run_with_rollback(&options, &lab.machine(), LIMIT, Path::new("/usr/bin/corebox")).await?;
    Ok(tried.map(|outcome| split(outcome).1))
}

fn config() -> String {
    format!(
        "#cloud-config\nhostname: tried\nssh_authorized_keys: ['{OTHER}']\nusers:\n- {{name: ada, passwd: \
         $6$a, ssh_authorized_keys: ['{OTHER}']}}\n- {{name: core, passwd: $6$b}}\nwrite_files:\n\
         - {{path: /etc/old, content: new, permissions: '0600'}}\n- {{path: /etc/new, content: new}}\n\
         coreos:\n  units:\n  - {{name: a.service, command: start, enable: true}}\n  \
         - {{name: b.service, command: stop, mask: true}}\n  - name: c.service\n    command: restart\n    \
         drop_ins: [{{name: 1.conf, content: '[Service]'}}]\n"
    )
}

fn before() -> String {
    format!("#cloud-config\nhostname: before\nssh_authorized_keys: ['{ED25519}']\n")
}

/// Returns a provisioned machine with stopped and running units.
async fn machine() -> Lab {
    let mut lab = Lab::new().with_programs().ships(&["a.service", "b.service", "c.service"]);
    lab.put("/etc/old", "old");
    lab.apply(before().as_bytes()).await;
    for unit in ["b.service", "c.service"] {
        lab.systemd.set_state(&name(unit), "active", "running");
    }
    lab
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_changes_are_reverted() {
    let lab = machine().await;
    let mode = lab.mode("/etc/old");
    let asked = lab.systemd.log().len();
    let failures = try_it(&lab, &config()).await.unwrap();
    assert_eq!(failures, Some(Vec::new()));
    let log = lab.systemd.log()[asked..].to_vec();
    assert!(log[0].starts_with("run coreos-cloudinit-try-"), "the guard comes first: {log:?}");
    assert!(
        log[0].contains(" 60 ")
            && log[0].ends_with("--revert --workspace /var/lib/coreos-cloudinit")
    );
    assert_eq!(
        (lab.text("/etc/old"), lab.keys("core")),
        ("new".to_owned(), vec![OTHER.to_owned()])
    );
    let machine = lab.machine();
    let rollback = Rollback::of(&machine, Path::new(WORKSPACE));
    assert_eq!(rollback.result(), None);
    assert_eq!(lab.mode(&format!("{WORKSPACE}/try.json")), 0o600);

    let asked = lab.systemd.log().len();
    rollback.revert().await.unwrap();
    assert_eq!(rollback.result(), Some(TryResult::Reverted));
    assert_eq!((lab.text("/etc/old"), lab.mode("/etc/old")), ("old".to_owned(), mode));
    assert!(!lab.at("/etc/new").exists());
    assert!(!lab.at("/etc/systemd/system/b.service").is_symlink());
    assert!(!lab.at("/etc/systemd/system/c.service.d/1.conf").exists());
    assert_eq!(lab.hostname(), "before");
    assert_eq!((lab.keys("core"), lab.keys("ada")), (vec![ED25519.to_owned()], vec![]));
    let shadow = shadow(&lab.host);
    assert!(!shadow.contains("$6$") && shadow.contains("ada:*:"), "{shadow}");
    assert_eq!(
        lab.systemd.log()[asked..],
        [
            "stop a.service",
            "disable persistent a.service",
            "daemon-reload",
            "start b.service",
            "restart c.service",
        ]
    );
    assert_matches!(rollback.revert().await, Err(RollbackError::None));
}

#[tokio::test(start_paused = true)]
async fn confirmed_changes_stay() {
    let lab = machine().await;
    try_it(&lab, &config()).await.unwrap();
    let machine = lab.machine();
    let rollback = Rollback::of(&machine, Path::new(WORKSPACE));
    let second = try_it(&lab, &config()).await.unwrap_err();
    assert_matches!(second, RunError::Try(RollbackError::Busy), "{second}");
    rollback.confirm().await.unwrap();
    assert_eq!(rollback.result(), Some(TryResult::Confirmed));
    assert_matches!(rollback.revert().await, Err(RollbackError::None));
    assert_eq!(lab.text("/etc/old"), "new");
}

#[tokio::test(start_paused = true)]
async fn incomplete_run_can_be_reverted() {
    let lab = machine().await;
    let users = lab.host.read(Path::new("/etc/passwd")).unwrap();
    try_it(&lab, &config()).await.unwrap();
    lab.host.write("/etc/passwd", &users);
    fs::remove_file(lab.at("/etc/new")).unwrap();
    let machine = lab.machine();
    let rollback = Rollback::of(&machine, Path::new(WORKSPACE));
    rollback.revert().await.unwrap();
    assert_eq!(rollback.result(), Some(TryResult::Reverted));
}

#[tokio::test(start_paused = true)]
async fn run_without_changes_is_no_try() {
    let lab = machine().await;
    assert_eq!(try_it(&lab, &before()).await.unwrap(), None);
    assert!(!lab.at(WORKSPACE).join("try.json").exists());
}

#[tokio::test(start_paused = true)]
async fn script_is_refused_before_any_change() {
    let lab = machine().await;
    let refused = try_it(&lab, "#!/bin/sh\nreboot\n").await.unwrap_err();
    assert_eq!(refused.to_string(), "a script cannot be taken back, and user-data has `#!/bin/sh`");
    for never in ["try.json", "scripts"] {
        assert!(!lab.at(WORKSPACE).join(never).exists(), "{never}");
    }
    try_it(&lab, &config()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn rollback_after_a_reboot_leaves_units_alone() {
    let lab = machine().await;
    lab.host.write("/proc/sys/kernel/random/boot_id", b"first\n");
    try_it(&lab, &config()).await.unwrap();
    lab.host.write("/proc/sys/kernel/random/boot_id", b"second\n");
    let asked = lab.systemd.log().len();
    let machine = lab.machine();
    Rollback::of(&machine, Path::new(WORKSPACE)).revert().await.unwrap();
    assert_eq!(lab.text("/etc/old"), "old");
    assert_eq!(
        lab.systemd.log()[asked..],
        ["stop a.service", "disable persistent a.service", "daemon-reload"],
        "the boot starts what a try has enabled"
    );
}
