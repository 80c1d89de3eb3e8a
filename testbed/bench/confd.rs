//! `bench confd`: time from a written key to its file, and templates over many keys.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::tasks;
use clap::Args;
use testbed::error::LabError;
use testbed::etcd::{Member, TestEnv};
use testbed::lab::LabFolders;
use testbed::process::{Lifetime, Program};
use testbed::progress::Steps;
use testbed::store::Store;
use testbed::{proc, wait};

use crate::figures::{Figures, median};

const SOON: Duration = Duration::from_mins(2);
/// Number of services, and of the servers of each: 10,000 keys.
const SIDE: u32 = 100;
/// Number of clients that write the keys.
const WRITERS: u32 = 10;
/// Number of samples of each figure.
const RUNS: u32 = 9;
/// Pause between two changes. A change that follows sooner counts as a part of a burst.
const PAUSE: Duration = Duration::from_millis(500);

/// Templates over all keys, with their names.
const TEMPLATES: [(&str, &str); 2] = [
    ("one list", "{{range gets \"/services/*/*\"}}server {{base .Key}} {{.Value}};\n{{end}}"),
    (
        "a list for each service",
        "{{range lsdir \"/services\"}}upstream {{.}} {\n\
         {{range gets (printf \"/services/%s/*\" .)}}  server {{base .Key}} {{.Value}};\n{{end}}}\n{{end}}",
    ),
];

/// Peer to compare with.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Path of confd 0.16
    #[arg(long)]
    confd: Option<PathBuf>,
}

/// Runs the benchmark, and prints a table.
pub(super) fn run(options: &Options) -> Result<(), LabError> {
    let (steps, mut figures) = (Steps::default(), Figures::default());
    let dir = LabFolders::create()?.dir;
    let mut member =
        TestEnv::new(&dir.display().to_string(), "store")?.cluster(&["one"])?.remove(0);
    member.start_healthy()?;
    let site = Site { dir: &dir, member: &member };
    steps.step("keys change", || site.changes(&mut figures))?;
    steps.step("10,000 keys are written", || site.fill())?;
    for (name, template) in TEMPLATES {
        site.configure("/services", template)?;
        steps.step(name, || site.renders(name, options.confd.as_deref(), &mut figures))?;
    }
    drop(member);
    fs::remove_dir_all(&dir).map_err(LabError::file("remove", &dir))?;
    figures.print()
}

/// Directory of confd, and its store.
struct Site<'a> {
    dir: &'a Path,
    member: &'a Member,
}

impl Site<'_> {
    fn dest(&self) -> PathBuf {
        self.dir.join("out.conf")
    }

    fn configure(&self, key: &str, template: &str) -> Result<(), LabError> {
        let dest = self.dest();
        let resource =
            format!("[template]\nsrc = 'a.tmpl'\ndest = '{}'\nkeys = ['{key}']\n", dest.display());
        for (folder, name, text) in
            [("conf.d", "a.toml", &*resource), ("templates", "a.tmpl", template)]
        {
            let folder = self.dir.join(folder);
            fs::create_dir_all(&folder)
                .and_then(|()| fs::write(folder.join(name), text))
                .map_err(LabError::file("fill", &folder))?;
        }
        Ok(())
    }

    /// Returns our confd, or the peer, without the options file of this machine.
    fn confd(&self, peer: Option<&Path>) -> Result<Program, LabError> {
        let program =
            peer.map_or_else(|| Program::new(testbed::binary()).arg("confd"), Program::new);
        let (path, node, dir) =
            (self.dir.join("confd.toml"), self.member.client, self.dir.display());
        let options = format!("nodes = ['http://{node}']\nconfdir = '{dir}'\n");
        fs::write(&path, options).map_err(LabError::file("write", &path))?;
        Ok(program.arg("-config-file").arg(path))
    }

    /// Measures the time from sending a write until the file has the value.
    fn changes(&self, figures: &mut Figures) -> Result<(), LabError> {
        self.configure("/app", "{{getv \"/app/name\"}}")?;
        let change = |value: String| {
            let begun = Instant::now();
            self.member.set("/app/name", &value)?;
            let read = || {
                fs::read_to_string(self.dest())
                    .ok()
                    .filter(|text| *text == value)
                    .ok_or("the old file")
            };
            wait::until_exactly("the new file", SOON, read)
                .map_err(|error| LabError::Missing(error.to_string()))?;
            Ok::<_, LabError>(begun.elapsed().as_secs_f64() * 1e3)
        };
        let confd =
            self.confd(None)?.arg("-watch").start(Lifetime::Owned, &self.dir.join("confd.log"))?;
        change("first".to_owned())?;
        for run in 0..RUNS {
            std::thread::sleep(PAUSE);
            figures.add(
                "a key is written, until its file is in place",
                "ms",
                Some(50.0),
                change(run.to_string())?,
            );
        }
        figures.add("memory with a watch", "MiB", None, proc::memory(confd.id())?);
        Ok(())
    }

    fn fill(&self) -> Result<(), LabError> {
        let address = self.member.client;
        let set = move |at: u32| {
            let (service, server) = (at / SIDE, at % SIDE);
            let key = format!("/services/s{service}/n{server}");
            Store::on_this_host(address).set(&key, &format!("10.0.{service}.{server}:80"))
        };
        let share =
            |first: u32| move || (first..SIDE * SIDE).step_by(WRITERS as usize).try_for_each(set);
        let threads: Result<Vec<_>, _> =
            (0..WRITERS).map(|first| tasks::thread("writer", share(first))).collect();
        let threads =
            threads.map_err(|source| LabError::Request { target: address.to_string(), source })?;
        threads.into_iter().try_for_each(|thread| thread.join().expect("it does not panic"))
    }

    /// Measures whole runs of `-onetime`, in turns with those of the peer.
    fn renders(
        &self,
        name: &str,
        peer: Option<&Path>,
        figures: &mut Figures,
    ) -> Result<(), LabError> {
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for _ in 0..RUNS {
            let (took, output) = self.once(None)?;
            figures.add(&format!("10,000 keys, {name}"), "ms", None, took);
            ours.push(took);
            if peer.is_some() {
                let (took, expected) = self.once(peer)?;
                if output != expected {
                    return Err(LabError::Missing(format!("{name}: confd writes another file")));
                }
                figures.add(&format!("10,000 keys, {name}: confd"), "ms", None, took);
                theirs.push(took);
            }
        }
        if peer.is_some() {
            figures.add(
                &format!("10,000 keys, {name} ÷ confd"),
                "",
                Some(0.5),
                median(&ours) / median(&theirs),
            );
        }
        Ok(())
    }

    /// Returns the time of one run in milliseconds, and its file.
    fn once(&self, peer: Option<&Path>) -> Result<(f64, Vec<u8>), LabError> {
        let (dest, confd) = (self.dest(), self.confd(peer)?.arg("-onetime"));
        fs::remove_file(&dest).map_err(LabError::file("remove", &dest))?;
        let begun = Instant::now();
        let mut running = confd.start(Lifetime::Owned, &self.dir.join("confd.log"))?;
        // `Program::run` looks too seldom for runs of a few milliseconds. A failed run leaves no file.
        wait::until_exactly("the end of confd", SOON, || running.ended().ok_or("it runs"))
            .map_err(|error| LabError::Missing(error.to_string()))?;
        let took = begun.elapsed().as_secs_f64() * 1e3;
        Ok((took, fs::read(&dest).map_err(LabError::file("read", &dest))?))
    }
}
