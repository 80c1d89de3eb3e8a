//! Fake of systemd's D-Bus interface for tests, on top of [`MemorySystemd`].

#![expect(
    clippy::disallowed_types,
    clippy::unused_self,
    clippy::used_underscore_binding,
    clippy::fn_params_excessive_bools,
    reason = "the interface is systemd's, and the macro's own code is not ours"
)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use futures_util::StreamExt as _;
use zbus::connection::Builder;
use zbus::connection::socket::Channel;
use zbus::object_server::SignalEmitter;
use zbus::{Connection, DBusError, Guid, OwnedObjectPath, Variant};

use crate::systemd::dbus::{CommandRow, EXITED, PROPERTIES, ROOT, UNIT, path_of};
use crate::systemd::{
    BAD, Change, Failure, Lasting, MemorySystemd, Systemd as _, SystemdError, UnitName, UnitState,
    Verb,
};
use crate::tasks::Tasks;

/// Unit whose jobs end as `skipped`.
pub(super) const SKIPPED: &str = "skipped.service";

/// Server side of a connection.
#[derive(Debug)]
pub(crate) struct FakeSystemd {
    tasks: Tasks,
    jobs_end_first: Arc<AtomicBool>,
}

/// Error response of systemd.
#[derive(Debug, DBusError)]
#[zbus(prefix = "org.freedesktop.systemd1")]
enum ErrorReply {
    #[zbus(error)]
    ZBus(zbus::Error),
    NoSuchUnit(String),
    UnitMasked(String),
    Other(String),
}

impl From<SystemdError> for ErrorReply {
    fn from(error: SystemdError) -> Self {
        let message = error.to_string();
        match error {
            SystemdError::NotFound { .. } | SystemdError::BadName { .. } => {
                Self::NoSuchUnit(message)
            }
            SystemdError::Masked { .. } => Self::UnitMasked(message),
            SystemdError::Job { .. }
            | SystemdError::Refused { .. }
            | SystemdError::Unreachable { .. } => Self::Other(message),
        }
    }
}

struct Manager {
    systemd: MemorySystemd,
    tasks: Tasks,
    jobs: AtomicU32,
    jobs_end_first: Arc<AtomicBool>,
}

type Links = Vec<(String, String, String)>;
type UnitRow =
    (String, String, String, String, String, String, OwnedObjectPath, u32, String, OwnedObjectPath);

fn parse(names: &[String]) -> Result<Vec<UnitName>, ErrorReply> {
    names.iter().map(|name| Ok(UnitName::parse(name)?)).collect()
}

fn lasting(runtime: bool) -> Lasting {
    if runtime { Lasting::Runtime } else { Lasting::Persistent }
}

fn listed((name, state): (String, UnitState)) -> UnitRow {
    let path = OwnedObjectPath::try_from(path_of(&name)).expect("an escaped name is a path");
    let no_job = OwnedObjectPath::try_from("/").expect("this is a path");
    let UnitState { load, active, sub } = state;
    (name, String::new(), load, active, sub, String::new(), path, 0, String::new(), no_job)
}

impl Manager {
    /// Starts a job, whose end is a signal. An error is returned at once.
    async fn job(
        &self,
        verb: Verb,
        name: String,
        emitter: &SignalEmitter<'_>,
    ) -> Result<OwnedObjectPath, ErrorReply> {
        let number = self.jobs.fetch_add(1, Ordering::Relaxed) + 1;
        let path = OwnedObjectPath::try_from(format!("{ROOT}/job/{number}"))
            .map_err(|error| ErrorReply::Other(error.to_string()))?;
        let unit = UnitName::parse(&name)?;
        let systemd = self.systemd.clone();
        let mut run = Box::pin(async move { systemd.run(verb, &unit).await });
        let jobs_end_first = self.jobs_end_first.load(Ordering::Relaxed);
        // The first poll queues the job or refuses it.
        let first =
            std::future::poll_fn(|context| std::task::Poll::Ready(run.as_mut().poll(context)));
        let ended = match first.await {
            std::task::Poll::Ready(Err(SystemdError::Job { result, .. })) => Some(result),
            std::task::Poll::Ready(ended) => Some(ended.map(|()| "done".to_owned())?),
            std::task::Poll::Pending if jobs_end_first => Some(result_of(run.as_mut().await)),
            std::task::Poll::Pending => None,
        };
        if let Some(result) = ended.or_else(|| (name == SKIPPED).then(|| "skipped".to_owned())) {
            Self::job_removed(emitter, number, &path, &name, &result).await?;
            return Ok(path);
        }
        let (emitter, job) = (emitter.to_owned(), path.clone());
        self.tasks.spawn("fake-job", |_stop| async move {
            let result = result_of(run.await);
            Self::job_removed(&emitter, number, &job, &name, &result).await.ok();
        });
        Ok(path)
    }
}

fn result_of(ended: Result<(), SystemdError>) -> String {
    match ended {
        Ok(()) => "done".to_owned(),
        Err(SystemdError::Job { result, .. }) => result,
        Err(other) => other.to_string(),
    }
}

#[zbus::interface(name = "org.freedesktop.systemd1.Manager")]
impl Manager {
    fn subscribe(&self) {}

    async fn start_unit(
        &self,
        name: String,
        _mode: String,
        #[zbus(signal_emitter)] emitter: SignalEmitter<'_>,
    ) -> Result<OwnedObjectPath, ErrorReply> {
        self.job(Verb::Start, name, &emitter).await
    }

    async fn stop_unit(
        &self,
        name: String,
        _mode: String,
        #[zbus(signal_emitter)] emitter: SignalEmitter<'_>,
    ) -> Result<OwnedObjectPath, ErrorReply> {
        self.job(Verb::Stop, name, &emitter).await
    }

    async fn restart_unit(
        &self,
        name: String,
        _mode: String,
        #[zbus(signal_emitter)] emitter: SignalEmitter<'_>,
    ) -> Result<OwnedObjectPath, ErrorReply> {
        self.job(Verb::Restart, name, &emitter).await
    }

    async fn try_restart_unit(
        &self,
        name: String,
        _mode: String,
        #[zbus(signal_emitter)] emitter: SignalEmitter<'_>,
    ) -> Result<OwnedObjectPath, ErrorReply> {
        self.job(Verb::TryRestart, name, &emitter).await
    }

    async fn link_unit_files(
        &self,
        files: Vec<String>,
        _runtime: bool,
        _force: bool,
    ) -> Result<Links, ErrorReply> {
        for file in files {
            self.systemd.link(file.as_ref()).await?;
        }
        Ok(Vec::new())
    }

    async fn enable_unit_files(
        &self,
        names: Vec<String>,
        runtime: bool,
        _force: bool,
    ) -> Result<(bool, Links), ErrorReply> {
        self.systemd.enable(&parse(&names)?, lasting(runtime)).await?;
        Ok((true, Vec::new()))
    }

    async fn get_unit_file_state(&self, name: String) -> Result<String, ErrorReply> {
        let state = self.systemd.file_state(&UnitName::parse(&name)?).await?;
        if state == "not-found" {
            return Err(ErrorReply::NoSuchUnit(format!("Unit {name} not found.")));
        }
        Ok(state)
    }

    async fn disable_unit_files(
        &self,
        names: Vec<String>,
        runtime: bool,
    ) -> Result<Links, ErrorReply> {
        self.systemd.disable(&parse(&names)?, lasting(runtime)).await?;
        Ok(Vec::new())
    }

    async fn mask_unit_files(
        &self,
        names: Vec<String>,
        runtime: bool,
        _force: bool,
    ) -> Result<Links, ErrorReply> {
        self.systemd.mask(&parse(&names)?, lasting(runtime)).await?;
        Ok(Vec::new())
    }

    async fn unmask_unit_files(
        &self,
        names: Vec<String>,
        runtime: bool,
    ) -> Result<Links, ErrorReply> {
        self.systemd.unmask(&parse(&names)?, lasting(runtime)).await?;
        Ok(Vec::new())
    }

    async fn reset_failed_unit(&self, name: String) -> Result<(), ErrorReply> {
        let unit = UnitName::parse(&name)?;
        let known = self.systemd.list().await?.contains_key(&name);
        if !known {
            return Err(ErrorReply::NoSuchUnit(format!("Unit {name} not loaded.")));
        }
        Ok(self.systemd.reset_failed(&unit).await?)
    }

    async fn reload(&self) -> Result<(), ErrorReply> {
        Ok(self.systemd.daemon_reload().await?)
    }

    async fn list_units(&self) -> Result<Vec<UnitRow>, ErrorReply> {
        Ok(self.systemd.list().await?.into_iter().map(listed).collect())
    }

    async fn list_units_by_names(&self, names: Vec<String>) -> Result<Vec<UnitRow>, ErrorReply> {
        let units = parse(&names)?;
        if let Some(unit) = units.iter().find(|unit| unit.is_template()) {
            let message = format!("Unit name {unit} is missing the instance name.");
            return Err(ErrorReply::Other(message));
        }
        let states = self.systemd.states(&units).await?;
        Ok(states.into_iter().map(|(unit, state)| listed((unit.to_string(), state))).collect())
    }

    #[zbus(signal)]
    async fn job_removed(
        emitter: &SignalEmitter<'_>,
        id: u32,
        job: &OwnedObjectPath,
        unit: &str,
        result: &str,
    ) -> zbus::Result<()>;

    #[zbus(signal)]
    async fn reloading(emitter: &SignalEmitter<'_>, active: bool) -> zbus::Result<()>;
}

/// Properties of the unit [`BAD`].
struct BadService(MemorySystemd);

impl BadService {
    async fn failure(&self) -> Option<Failure> {
        self.0.failure(&UnitName::parse(BAD).ok()?).await.ok()?
    }
}

fn exited(program: String, is_ignored: bool) -> CommandRow {
    (program, Vec::new(), is_ignored, 0, 0, 0, 0, 100, EXITED, 1)
}

#[zbus::interface(name = "org.freedesktop.systemd1.Service")]
impl BadService {
    #[zbus(property)]
    async fn result(&self) -> String {
        self.failure().await.map_or_else(|| "success".to_owned(), |failure| failure.result)
    }

    #[zbus(property)]
    fn exec_start_pre(&self) -> Vec<CommandRow> {
        vec![exited("/ignored".to_owned(), true)]
    }

    #[zbus(property)]
    async fn exec_start(&self) -> Vec<CommandRow> {
        let command = self.failure().await.and_then(|failure| failure.command);
        command.map(|command| exited(command.program, false)).into_iter().collect()
    }
}

impl FakeSystemd {
    /// Connects a client to a fake with the units of `systemd`.
    pub(crate) async fn connect(
        systemd: &MemorySystemd,
        tasks: &Tasks,
    ) -> zbus::Result<(Self, Connection)> {
        // On a Unix socket, zbus would look up the peer's groups through NSS, which crashes a static program.
        let (here, there) = Channel::pair();
        let guid = Guid::generate();
        let tasks = tasks.child();
        let jobs_end_first = Arc::new(AtomicBool::new(false));
        let manager = Manager {
            systemd: systemd.clone(),
            tasks: tasks.clone(),
            jobs: AtomicU32::new(0),
            jobs_end_first: jobs_end_first.clone(),
        };
        let here = Builder::authenticated_socket(here, guid.clone()).p2p().serve_at(ROOT, manager);
        let here = here.serve_at(path_of(BAD), BadService(systemd.clone()));
        let there = Builder::authenticated_socket(there, guid).p2p();
        let (here, there) = tokio::try_join!(here.build(), there.build())?;
        let changes =
            systemd.changes().await.map_err(|error| zbus::Error::Failure(error.to_string()))?;
        tasks.spawn("fake-signals", |stop| async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = forward(&here, changes) => {}
            }
            here.close().await.ok();
        });
        Ok((Self { tasks, jobs_end_first }, there))
    }

    /// Delays later responses for jobs until the job has ended.
    pub(crate) fn end_jobs_before_answering(&self) {
        self.jobs_end_first.store(true, Ordering::Relaxed);
    }

    /// Closes the connection.
    pub(crate) fn disconnect(self) {
        self.tasks.stop();
    }
}

/// Forwards changes as signals.
async fn forward(connection: &Connection, mut changes: crate::systemd::Changes) {
    while let Some(change) = changes.next().await {
        let sent = match change {
            Change::Unit(unit) => {
                let values = BTreeMap::from([("ActiveState", Variant::from("changed"))]);
                let body = (UNIT, values, Vec::<&str>::new());
                let (to, path) = (None::<&str>, path_of(&unit));
                connection.emit_signal(to, path, PROPERTIES, "PropertiesChanged", &body).await
            }
            Change::Overrun => match SignalEmitter::new(connection, ROOT) {
                Ok(emitter) => Manager::reloading(&emitter, false).await,
                Err(error) => Err(error),
            },
        };
        if sent.is_err() {
            return;
        }
    }
}
