//! Tests of confd as a whole, with a store in memory and files in a temporary directory.

mod once;
mod recording;
mod watch;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use crate::APPLET;
use crate::config::{Backend, Config};
use crate::run::Runner;
use crate::source::Source;
use crate::sync::Syncer;
use crate::template::trial::TestWorld;
use base::cli::output::{Kept, Output};
use base::clock::SystemClock;
use base::exit::chain;
use base::host::Host;
use rpc::keys::{Keys as _, Write};
use store::memory_keys::MemoryKeys;

/// Store and directory of a test. The directory has `confd/conf.d`, `confd/templates` and `out`.
struct Site {
    folder: TempDir,
    store: Arc<MemoryKeys>,
    host: Arc<dyn Host>,
}

impl Site {
    fn new(host: Arc<dyn Host>) -> Self {
        let store = Arc::new(MemoryKeys::new(Arc::new(SystemClock)));
        let site = Self { folder: tempfile::tempdir().unwrap(), store, host };
        for folder in ["confd/conf.d", "confd/templates", "out"] {
            fs::create_dir_all(site.path(folder)).unwrap();
        }
        site.write("empty.toml", "");
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.path(name), content).unwrap();
    }

    /// Returns a file of `out`; nothing if it is missing.
    fn out(&self, name: &str) -> String {
        fs::read_to_string(self.path("out").join(name)).unwrap_or_default()
    }

    /// Returns the names in `out`.
    fn listing(&self) -> Vec<String> {
        let entries = fs::read_dir(self.path("out")).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    /// Adds a resource for `out/NAME` and the keys of `/app`, with further lines.
    fn resource(&self, name: &str, template: &str, more: &str) {
        let dest = self.path("out").join(name);
        let keys = if more.contains("keys =") { "" } else { "keys = ['/app']" };
        let text = format!(
            "[template]\nsrc = '{name}.tmpl'\ndest = '{}'\n{keys}\n{more}\n",
            dest.display()
        );
        self.write(&format!("confd/conf.d/{name}.toml"), text);
        self.write(&format!("confd/templates/{name}.tmpl"), template);
    }

    async fn set(&self, key: &str, value: &str) {
        self.store.put(key, Write::set(value)).await.unwrap();
    }

    /// Parses flags. The options file of the machine is never read.
    fn config(&self, flags: &str, variables: &BTreeMap<String, String>) -> Result<Config, String> {
        let line = format!("confd -config-file {} {flags}", self.path("empty.toml").display());
        let words: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
        let command = (APPLET.command)();
        let words = (APPLET.rewrite)(&command, &words);
        let matches = command.try_get_matches_from(words).map_err(|error| error.to_string())?;
        Config::read(&matches, variables).map_err(|error| chain(&error))
    }

    /// Creates a runner whose store is that in memory, and whose directory is that of the test.
    fn runner_of(&self, config: Config, variables: BTreeMap<String, String>) -> (Runner, Kept) {
        let (output, kept) = Output::kept();
        let source = match config.backend {
            Backend::V2(_) | Backend::V3(_) => Source::V2(self.store.clone()),
            Backend::Environment => Source::Environment(Arc::new(variables.clone())),
            Backend::Files(files) => Source::Files(files),
        };
        let syncer = Syncer {
            settings: config.sync,
            host: self.host.clone(),
            new_world: Box::new(move || Box::new(TestWorld(variables.clone()))),
            output: Mutex::new(output),
            stop: CancellationToken::new(),
        };
        let confdir = self
            .folder
            .path()
            .join(config.confdir.strip_prefix("/etc").map_or(&*config.confdir, |below| below));
        (Runner { confdir, prefix: config.prefix, source: Arc::new(source), syncer }, kept)
    }

    fn runner(&self, flags: &str) -> (Runner, Kept) {
        self.runner_of(self.config(flags, &BTreeMap::new()).unwrap(), BTreeMap::new())
    }

    /// Runs once, and returns the failures without the directory of the test.
    async fn once(&self, flags: &str) -> Vec<String> {
        let failures = self.runner(flags).0.once().await;
        let folder = format!("{}/", self.folder.path().display());
        failures.values().map(|error| chain(error).replace(&folder, "")).collect()
    }
}

/// Waits for a state, on a paused clock.
async fn until(what: &str, is_reached: impl Fn() -> bool) {
    let mut ticks = tokio::time::interval(Duration::from_millis(5));
    let reached = async {
        while !is_reached() {
            ticks.tick().await;
        }
    };
    tokio::time::timeout(Duration::from_mins(2), reached).await.expect(what);
}
