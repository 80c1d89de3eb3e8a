//! The commands of rsync: into a staging copy, and through the relay to another machine.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use crate::MARKS;
use crate::OWN_PREFIX;
use crate::RUN;
use crate::error::{BackupError, Result};
use crate::machine::live::Live;
use crate::machine::tree::Name;
use crate::place::relay;
use crate::place::remote::Repository;
use crate::program::Program;
use crate::restic::OnProgress;
use base::file_error::failed;
use base::net::{Address, Incoming, Net, TokioNet};
use fleet_api::wire::data;

/// Exit codes if some files were not copied, or have vanished.
const INCOMPLETE: [i32; 2] = [23, 24];

/// State of the data during a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    /// It changes, so a file may be missed. The last pass finds that.
    Running,
    Last,
}

/// Way to the other machine of a move.
pub(super) struct Link<'a> {
    pub(super) net: &'a dyn Net,
    pub(super) relay: &'a Repository,
    pub(super) job: &'a str,
}

fn rsync() -> Program {
    // With a filter for attributes, those of ACLs would be copied twice.
    let filters = [MARKS, "system.*"].map(|pattern| format!("--filter=-x {pattern}"));
    let keeps = ["--archive", "--hard-links", "--acls", "--xattrs", "--sparse", "--numeric-ids"];
    Program::new("rsync").args(keeps).args(filters).args(["--one-file-system"])
}

/// Returns the program for some entries of a tree, without the content of directories.
fn listed(live: &Live, names: &[Name]) -> Program {
    // rsync takes a line with `#` or `;` at its start for a comment.
    let list = names.iter().flat_map(|name| [&b"/"[..], name, b"\0"]).flatten().copied().collect();
    let words = ["--files-from=-", "--from0", "--ignore-missing-args", "--force"];
    rsync().args(words).input(list).args([live.parent()])
}

fn tolerant(ended: Result<()>, pass: Pass) -> Result<()> {
    match ended {
        Err(error)
            if pass == Pass::Running && error.code().is_some_and(|it| INCOMPLETE.contains(&it)) =>
        {
            Ok(())
        }
        ended => ended,
    }
}

fn on_percent(progress: OnProgress<'_>) -> impl FnMut(&str) + Send {
    move |line| {
        let mut numbers =
            line.split_whitespace().filter_map(|word| word.strip_suffix('%')?.parse().ok());
        numbers.next_back().into_iter().for_each(progress);
    }
}

/// Copies entries of a tree into a directory on this machine.
pub(super) async fn copy(
    live: &Live,
    names: &[Name],
    to: &Path,
    pass: Pass,
    progress: OnProgress<'_>,
) -> Result<()> {
    let program = listed(live, names).args(["--inplace", "--info=progress2"]).args([to]);
    tolerant(program.run(on_percent(progress)).await, pass)
}

impl Link<'_> {
    async fn listen(&self, end: &str) -> Result<(PathBuf, Box<dyn Incoming>)> {
        let path = Path::new(RUN).join(format!("{}.{end}", data::file_name(&self.relay.stack)));
        let bound = TokioNet::default().bind(&Address::Unix(path.clone())).await;
        Ok((path.clone(), bound.map_err(failed("listen on", &path))?))
    }

    /// Runs a program whose one connection leads to the relay.
    async fn run(
        &self,
        end: &str,
        mut socket: Box<dyn Incoming>,
        program: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let mut remote = relay::call(self.net, self.relay, end, self.job).await?;
        let carry = async move {
            let accepted = socket.accept().await;
            let (mut local, _) =
                accepted.map_err(|source| BackupError::Start { program: "rsync", source })?;
            relay::splice(&mut local, &mut remote).await;
            Ok(())
        };
        tokio::try_join!(program, carry).map(drop)
    }

    /// Makes the other machine's copy equal to the data. `touched` are sent whatever their size and mtime.
    pub(super) async fn send(
        &self,
        live: &Live,
        touched: &[Name],
        pass: Pass,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let own = format!("--exclude=/*/{OWN_PREFIX}*");
        // Files of the first pass are replaced and not changed, since their links may have parted.
        let forced = (!touched.is_empty()).then(|| listed(live, touched).args(["--ignore-times"]));
        let rest = rsync().args(["--delete", "--modify-window=-1", &own]).args([&live.path]);

        for program in forced.into_iter().chain([rest]) {
            let (path, socket) = self.listen("send").await?;
            let target = format!("rsync://peer/{}/", data::file_name(&live.name));
            let program = program.env("RSYNC_CONNECT_PROG", format!("nc -U {}", path.display()));
            let program = program.args(["--info=progress2", "--timeout=600", &target]);
            tolerant(
                self.run("send", socket, Box::pin(program.run(on_percent(progress)))).await,
                pass,
            )?;
        }
        Ok(())
    }

    /// Lets the other machine write to directories, by the names of their data, until the future is dropped.
    pub(super) async fn receive(&self, directories: &[(&str, &Path)]) -> Result<!> {
        // The sender may be hostile, so the daemon sees nothing but that directory. A lookup of a name there would
        // load the sender's libraries.
        let mut config = "use chroot = yes\nread only = no\nwrite only = yes\nuid = 0\ngid = 0\n\
            refuse options = usermap groupmap chown iconv\n\
            numeric ids = yes\nmunge symlinks = no\nreverse lookup = no\nlist = no\nlog file = /dev/null\n"
            .to_owned();
        config.extend(directories.iter().map(|(name, path)| {
            format!("[{}]\npath = {}\n", data::file_name(name), path.display())
        }));
        let file = Path::new(RUN).join(format!("{}.conf", self.relay.stack));
        fs::write(&file, config).map_err(failed("write", &file))?;

        loop {
            let (path, socket) = self.listen("receive").await?;
            let own = UnixStream::connect(&path).map_err(failed("connect to", &path))?;
            let daemon = Program::new("rsync").args(["--daemon", "--config"]).args([&file]);
            let daemon = daemon.on_socket(own.into())?.run(|_| {});
            // The sender gets its complaints.
            tolerant(self.run("receive", socket, Box::pin(daemon)).await, Pass::Running)?;
        }
    }
}
