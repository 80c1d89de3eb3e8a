//! `bench ignition`: many files beside Debian's Ignition, a large download, and a first boot beside a cloud-config.

use std::fmt::Write as _;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testbed::cluster::{Cluster, Kind};
use testbed::error::LabError;
use testbed::lab::LabFolders;
use testbed::process::{Lifetime, Program};
use testbed::wait;

use crate::figures::Figures;

const PEER: &str = "/usr/lib/dracut/modules.d/30ignition/ignition";
const LIMIT: Duration = Duration::from_mins(3);
const ROUNDS: u32 = 9;
const FILES: usize = 200;
const UNITS: usize = 20;
const LARGE_BYTES: u64 = 1 << 30;

const UNIT: &str =
    "[Service]\nExecStart=/usr/bin/sleep 1d\n[Install]\nWantedBy=multi-user.target\n";

/// Runs the benchmark, and prints a table.
pub(super) fn run() -> Result<(), LabError> {
    let (dir, mut figures) = (LabFolders::create()?.dir, Figures::default());
    let (config, cloud_config) = configs();
    let path = dir.join("config.ign");
    fs::write(&path, config.to_string()).map_err(LabError::file("write", &path))?;
    // Debian's Ignition ends by labelling its files for SELinux.
    let tool = dir.join("setfiles");
    std::os::unix::fs::symlink("/usr/bin/true", &tool).map_err(LabError::file("link", &tool))?;
    for round in 0..ROUNDS {
        let [ours, theirs] = ["ours", "theirs"].map(|name| dir.join(format!("{name}{round}")));
        let stages = "for stage in fetch files; do \
            \"$0\" -platform file -log-to-stdout -stage $stage -root \"$1\" -config-cache \"$1.json\" -state-file \"$1.state\" || exit; done";
        let peer = Program::new("sh")
            .args(["-c", stages, PEER])
            .arg(&theirs)
            .env("IGNITION_CONFIG_FILE", &path)
            .env("PATH", format!("{}:/usr/sbin:/usr/bin", dir.display()));
        let times = [timed(&ours, ignition(&ours).arg(&path))?, timed(&theirs, peer)?];
        figures.add("200 files and 20 units", "ms", None, times[0]);
        figures.add("the same by Debian's Ignition, which does not sync", "ms", None, times[1]);
        figures.add("ours ÷ Debian's", "", Some(1.0), times[0] / times[1]);
    }
    figures.add(
        "peak memory with a download of 1 GiB",
        "MiB",
        Some(40.0),
        download(&dir.join("large"))?,
    );
    for _ in 0..ROUNDS {
        let [ours, other] = [first_boot(&config.to_string())?, first_boot(&cloud_config)?];
        figures.add("first boot of a node, until its last unit runs", "s", None, ours);
        figures.add("the same ÷ by cloud-config", "", Some(1.2), ours / other);
    }
    figures.print()
}

/// Returns the same files and units for Ignition and as a cloud-config.
fn configs() -> (Value, String) {
    let text = "x".repeat(1000);
    let file = |number| json!({"path": format!("/etc/bench/{number}"), "contents": {"source": format!("data:,{text}")}});
    let unit = |number| json!({"name": format!("bench{number}.service"), "enabled": true, "contents": UNIT});
    let (files, units): (Value, Value) =
        ((0..FILES).map(file).collect(), (0..UNITS).map(unit).collect());
    let mut cloud_config = "#cloud-config\nwrite_files:\n".to_owned();
    (0..FILES).for_each(|number| {
        writeln!(cloud_config, "  - {{path: /etc/bench/{number}, content: {text}}}").ok();
    });
    cloud_config.push_str("coreos:\n  units:\n");
    for number in 0..UNITS {
        writeln!(
            cloud_config,
            "    - {{name: bench{number}.service, enable: true, command: start, content: {UNIT:?}}}"
        )
        .ok();
    }
    (
        json!({"ignition": {"version": "3.3.0"}, "storage": {"files": files}, "systemd": {"units": units}}),
        cloud_config,
    )
}

fn ignition(root: &Path) -> Program {
    Program::new(testbed::binary()).args(["ignition", "--root"]).arg(root)
}

/// Runs a program on a new directory, and returns its time in milliseconds.
fn timed(root: &Path, program: Program) -> Result<f64, LabError> {
    fs::create_dir_all(root.join("etc/selinux"))
        .and_then(|()| fs::write(root.join("etc/selinux/config"), "SELINUXTYPE=none\n"))
        .map_err(LabError::file("make", root))?;
    // Ours would write out what others have left.
    Program::new("sync").run(LIMIT)?;
    let began = Instant::now();
    program.run(LIMIT).map(|_| began.elapsed().as_secs_f64() * 1e3)
}

/// Returns the peak memory of a download, in MiB.
fn download(root: &Path) -> Result<f64, LabError> {
    let listener = fs::create_dir(root)
        .and_then(|()| TcpListener::bind("127.0.0.1:0"))
        .map_err(LabError::file("serve", root))?;
    let source =
        format!("http://{}/", listener.local_addr().map_err(LabError::file("serve", root))?);
    let config = json!({"ignition": {"version": "3.3.0"}, "storage": {"files": [{"path": "/large", "contents": {"source": source}}]}});
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept()?;
        let _head = stream.read(&mut [0; 4096])?;
        write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {LARGE_BYTES}\r\n\r\n")?;
        io::copy(&mut io::repeat(7).take(LARGE_BYTES), &mut stream)
    });
    let measured = Program::line("/usr/bin/time -f %M -o /dev/stdout")
        .arg(testbed::binary())
        .args(["ignition", "-", "--root"])
        .arg(root);
    let kibibytes = measured.input(config.to_string()).run(LIMIT)?;
    fs::remove_dir_all(root).ok();
    kibibytes
        .trim()
        .parse::<f64>()
        .map(|it| it / 1024.0)
        .map_err(|_| LabError::Missing(format!("no figure in `{kibibytes}`")))
}

/// Returns the seconds from the start of a node's systemd until its last unit runs.
fn first_boot(user_data: &str) -> Result<f64, LabError> {
    let mut cluster = Cluster::empty(Kind::Containers, Lifetime::Owned)?;
    let passwd = json!({"users": [{"name": "core", "sshAuthorizedKeys": [cluster.lab().key().public().trim()]}]});
    cluster.add(
        1,
        &user_data.replacen("{\"ignition\"", &format!("{{\"passwd\":{passwd},\"ignition\""), 1),
    )?;
    let ssh = cluster.machine(1).ssh();
    ssh.ready(LIMIT)?;
    let times = wait::until("all units", LIMIT, || {
        let show = "systemctl show -P UserspaceTimestampMonotonic; systemctl show -P ActiveEnterTimestampMonotonic 'bench*'";
        let text = ssh.run(show).map_err(|error| error.to_string())?;
        let times: Vec<f64> = text
            .split_whitespace()
            .filter_map(|it| it.parse().ok())
            .filter(|it| *it > 0.0)
            .collect();
        if times.len() == UNITS + 1 { Ok(times) } else { Err(text) }
    })?;
    Ok((times.iter().copied().fold(0.0, f64::max) - times[0]) / 1e6)
}
