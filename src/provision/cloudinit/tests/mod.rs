//! Whole runs on a machine in memory whose files are in a temporary directory.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::fetch::mock::{MockFetch, MockResponse};
use super::run::{Options, Outcome, RunError, run};
use super::sources::{Cloud, Source};
use super::{Machine, Root};
use crate::wire::cloud_config::substitute::Addresses;
use base::exit::chain;
use base::host::memory::MemoryHost;
use base::host::{Host as _, Program, ProgramOutput};
use base::random::Random;
use base::systemd::UnitName;
use base::systemd::memory::MemorySystemd;
use base::tasks::Tasks;

mod clouds;
mod dry_run;
mod extensions;
mod first_run;
mod golden;
mod platforms;
mod prune;
mod rollback;
mod second_run;
mod tls_secret;

/// Config that uses most of the schema.
pub(super) const FULL: &str = include_str!("../../../../testbed/inputs/full.yml");

/// Units of the image that [`FULL`] uses.
pub(super) const UNITS_OF_FULL: [&str; 7] = [
    "etcd2.service",
    "fleet.service",
    "flanneld.service",
    "locksmithd.service",
    "update-engine.service",
    "systemd-networkd.service",
    "systemd-timesyncd.service",
];

/// URL of the mock of each cloud.
const MOCK: &str = "http://127.0.0.1:1/";

/// Config that writes both addresses to `/etc/at`.
const CONFIG: &str =
    "#cloud-config\nwrite_files:\n- path: /etc/at\n  content: $public_ipv4 $private_ipv4\n";

/// Output of a program that succeeds silently.
const SUCCESS: ProgramOutput =
    ProgramOutput { code: Some(0), output: Vec::new(), errors: Vec::new() };

/// Machine to provision.
pub(super) struct Lab {
    pub(super) folder: tempfile::TempDir,
    pub(super) host: MemoryHost,
    pub(super) systemd: MemorySystemd,
    pub(super) fetch: Arc<MockFetch>,
    pub(super) addresses: Addresses,
    pub(super) console: Vec<u8>,
}

impl Lab {
    pub(super) fn new() -> Self {
        Self::with_network(&[])
    }

    pub(super) fn with_network(answers: &[(&str, &[MockResponse])]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let host = MemoryHost::named("localhost");
        let (uid, gid) = own_ids();
        host.write("/etc/passwd", format!("root:x:{uid}:{gid}::/root:/bin/sh\n").as_bytes());
        host.write("/etc/group", format!("root:x:{gid}:\nsudo:x:27:\ndocker:x:233:\n").as_bytes());
        for program in ["useradd", "chpasswd", "update-ssh-keys"] {
            host.install(program, |_| Ok(SUCCESS));
        }
        let systemd = MemorySystemd::below(&Tasks::default(), folder.path());
        Self {
            host,
            systemd,
            fetch: Arc::new(MockFetch::new(answers)),
            addresses: Addresses { private_ipv4: "192.0.2.11".to_owned(), ..Addresses::default() },
            console: Vec::new(),
            folder,
        }
    }

    /// Installs programs that change users and keys like the real ones, and the user `core`.
    pub(super) fn with_programs(self) -> Self {
        let (uid, gid) = own_ids();
        let line = move |name: &str| format!("{name}:x:{uid}:{gid}::/home/{name}:/bin/sh\n");
        self.host.write("/etc/passwd", (line("root") + &line("core")).as_bytes());
        self.host.write("/etc/shadow", b"root:*:::::::\ncore:*:::::::\n");
        let host = self.host.clone();
        self.host.install("useradd", move |program| {
            let words = words(program);
            let name = words.last().unwrap();
            append(&host, "/etc/passwd", &line(name));
            append(&host, "/etc/shadow", &format!("{name}:{}:::::::\n", words[1]));
            Ok(SUCCESS)
        });
        for program in ["chpasswd", "usermod"] {
            let host = self.host.clone();
            self.host.install(program, move |program| {
                let input = String::from_utf8(program.input.clone()).unwrap();
                let words = words(program);
                let (user, hash) = input.split_once(':').unwrap_or_else(|| (&words[2], &words[1]));
                let shadow = shadow(&host);
                let others = shadow.lines().filter(|line| !line.starts_with(&format!("{user}:")));
                let others: String = others.flat_map(|line| [line, "\n"]).collect();
                host.write("/etc/shadow", format!("{others}{user}:{hash}:::::::\n").as_bytes());
                Ok(SUCCESS)
            });
        }
        let root = self.folder.path().to_owned();
        self.host.install("update-ssh-keys", move |program| {
            let words = words(program);
            let ssh = root.join("home").join(&words[1]).join(".ssh");
            let sets = ssh.join("authorized_keys.d");
            fs::create_dir_all(&sets)?;
            if words[2] == "-a" {
                fs::write(sets.join(&words[3]), &program.input)?;
            } else {
                fs::remove_file(sets.join(&words[3]))?;
            }
            let mut keys = String::new();
            for set in fs::read_dir(&sets)? {
                keys.push_str(fs::read_to_string(set?.path())?.trim());
                keys.push('\n');
            }
            fs::write(ssh.join("authorized_keys"), keys)?;
            Ok(SUCCESS)
        });
        self
    }

    pub(super) fn hostname(&self) -> String {
        self.host.hostname().unwrap()
    }

    /// Returns the accepted keys of a user.
    pub(super) fn keys(&self, user: &str) -> Vec<String> {
        let path = self.at(&format!("/home/{user}/.ssh/authorized_keys"));
        let text = fs::read_to_string(path).unwrap_or_default();
        text.lines().map(str::to_owned).filter(|line| !line.is_empty()).collect()
    }

    /// Installs units as the image does.
    pub(super) fn ships(self, units: &[&str]) -> Self {
        for unit in units {
            self.systemd.add(&name(unit), "[Service]\n");
        }
        self
    }

    pub(super) fn machine(&self) -> Machine {
        Machine {
            host: Arc::new(self.host.clone()),
            systemd: Arc::new(self.systemd.clone()),
            fetch: self.fetch.clone(),
            routes: Arc::new(super::own_address::MemoryRoutes::default()),
            root: Root::new(self.folder.path()),
            random: Arc::new(Random::seeded(1)),
        }
    }

    pub(super) async fn run(&mut self, sources: Vec<Source>) -> Result<Outcome, RunError> {
        let options = self.options(sources);
        run(&options, &self.machine(), &mut self.console).await
    }

    pub(super) fn options(&self, sources: Vec<Source>) -> Options {
        Options {
            sources,
            environment: self.addresses.clone(),
            workspace: "/var/lib/coreos-cloudinit".into(),
            ssh_key_name: "coreos-cloudinit".to_owned(),
            network: None,
        }
    }

    /// Runs with this user-data in a file.
    pub(super) async fn apply(&mut self, user_data: &[u8]) -> (Option<String>, Vec<String>) {
        let file = self.user_data(user_data);
        self.apply_from(file).await
    }

    /// Runs with one source, and returns the refusal and the failures.
    pub(super) async fn apply_from(&mut self, source: Source) -> (Option<String>, Vec<String>) {
        split(self.run(vec![source]).await.unwrap())
    }

    pub(super) fn user_data(&self, user_data: &[u8]) -> Source {
        let path = self.folder.path().join("user-data");
        fs::write(&path, user_data).unwrap();
        Source::File(path)
    }

    /// Creates a config drive.
    pub(super) fn drive(&self, user_data: Option<&str>, metadata: Option<&str>) -> Source {
        let path = self.folder.path().join("drive");
        let latest = path.join("openstack/latest");
        fs::create_dir_all(&latest).unwrap();
        for (file, text) in [("user_data", user_data), ("meta_data.json", metadata)] {
            if let Some(text) = text {
                fs::write(latest.join(file), text).unwrap();
            }
        }
        Source::ConfigDrive(path)
    }

    pub(super) fn at(&self, path: &str) -> PathBuf {
        self.machine().root.at(path)
    }

    /// Returns the real paths of all files and links.
    pub(super) fn files(&self) -> Vec<PathBuf> {
        let mut folders = vec![self.folder.path().to_owned()];
        let mut files = Vec::new();
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).unwrap() {
                let entry = entry.unwrap();
                if entry.file_type().unwrap().is_dir() {
                    folders.push(entry.path());
                } else {
                    files.push(entry.path());
                }
            }
        }
        files
    }

    /// Writes a file, and creates its directories.
    pub(super) fn put(&self, path: &str, content: impl AsRef<[u8]>) {
        let path = self.at(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    pub(super) fn text(&self, path: &str) -> String {
        fs::read_to_string(self.at(path)).unwrap_or_else(|error| format!("{path}: {error}"))
    }

    pub(super) fn mode(&self, path: &str) -> u32 {
        fs::metadata(self.at(path)).unwrap().permissions().mode() & 0o7777
    }

    /// Returns the commands that were run, with their input.
    pub(super) fn ran(&self) -> Vec<String> {
        let shown = |program: &Program| {
            let mut command = vec![program.path.display().to_string()];
            command.extend(words(program));
            format!("{} <{}>", command.join(" "), String::from_utf8_lossy(&program.input))
        };
        self.host.ran().iter().map(shown).collect()
    }

    pub(super) fn console(&self) -> String {
        String::from_utf8(self.console.clone()).unwrap()
    }
}

fn service(cloud: Cloud) -> Source {
    Source::Service(cloud, MOCK.to_owned())
}

/// Returns the user and the group of this process.
fn own_ids() -> (u32, u32) {
    (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw())
}

fn shadow(host: &MemoryHost) -> String {
    String::from_utf8(host.read(Path::new("/etc/shadow")).unwrap()).unwrap()
}

fn words(program: &Program) -> Vec<String> {
    program.arguments.iter().map(|word| word.to_string_lossy().into_owned()).collect()
}

fn append(host: &MemoryHost, path: &str, line: &str) {
    let mut text = host.read(Path::new(path)).unwrap();
    text.extend(line.bytes());
    host.write(path, &text);
}

pub(super) fn name(unit: &str) -> UnitName {
    UnitName::parse(unit).unwrap()
}

pub(super) fn split(outcome: Outcome) -> (Option<String>, Vec<String>) {
    match outcome {
        Outcome::Ignition | Outcome::ForIgnition { .. } => {
            (Some("ignition".to_owned()), Vec::new())
        }
        Outcome::Applied { refused, mistakes: _, failures } => {
            (refused.map(|error| chain(&error)), failures.iter().map(|f| chain(f)).collect())
        }
    }
}

pub(super) const NOTHING: (Option<String>, Vec<String>) = (None, Vec::new());

#[test]
fn path_stays_below_the_root() {
    let root = Root::new("/tmp/x");
    assert_eq!(root.at("/etc/motd"), Path::new("/tmp/x/etc/motd"));
    assert_eq!(root.at("etc/../../../motd"), Path::new("/tmp/x/motd"));
    assert_eq!(Root::new("/").at("/etc/motd"), Path::new("/etc/motd"));
}
