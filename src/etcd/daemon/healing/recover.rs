//! Continues as a cluster of one, on the request of `corebox cluster recover`.
//!
//! The cluster gets a new id and a higher epoch. So the other members cannot take part with their old data, and
//! leave it when they hear of this one. Each step may be repeated after a crash.

use std::io;
use std::path::PathBuf;

use crate::consensus::{Member, Seams, force_new};
use crate::daemon::config::{Config, InitialMembers};
use crate::daemon::data_dir::{DataDir, DataDirError, Identity};
use crate::daemon::healing::standing::{Standing, objection};
use crate::daemon::new_data_dir::remove_all;
use crate::daemon::restore::{NewRevision, RestoreOptions, restore};
use crate::daemon::run::Context;
use base::disk;
use base::exit::chain;
use base::tasks::blocking;
use rpc::wire::recovery::{OUTCOME, Outcome, REQUEST, Request, SNAPSHOT, Source, TAKEN};
use rpc::wire::settings::{NOTICE_SECONDS, Notice, SETTINGS};
use rpc::wire::trust::IDENTITY;
use store::snapshot::HashCheck;
use store::{Command, Expect, Put};

/// Directory in which a snapshot is restored before it replaces anything.
const RESTORED: &str = "restored";
/// More writes than a store makes in a second. Times the epoch, it exceeds all revisions of earlier clusters, also of
/// one from the same backup. The product stays exact in JavaScript until the year 2255.
const REVISIONS_PER_SECOND: u64 = 1_000_000;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Files of a recovery.
#[derive(Debug, Clone, Copy)]
pub(super) struct Recovery<'a> {
    pub(super) config: &'a Config,
    pub(super) context: &'a Context,
}

impl Recovery<'_> {
    fn path(self, name: &str) -> PathBuf {
        self.config.data_dir.join(name)
    }

    fn read(self, name: &str) -> Option<Request> {
        serde_json::from_slice(&disk::read(&*self.context.seams.disk, &self.path(name)).ok()?).ok()
    }

    /// Returns the source of the recovery for which somebody waits.
    pub(super) fn requested(self) -> Option<Source> {
        let request = self.read(REQUEST)?;
        let Seams { disk, clock, .. } = &self.context.seams;
        let lock = || disk.lock(&self.path(REQUEST));
        let is_awaited = clock.now().as_secs() <= request.until
            && lock().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        is_awaited.then_some(request.source)
    }

    /// Takes a request, or refuses it. After `true`, the member must stop for [`Self::finish`].
    pub(super) fn take(self, own: &Standing, others: &[Standing]) -> bool {
        let Some(source) = self.requested() else { return false };
        let done = match objection(own, others, source == Source::OwnData) {
            None => self
                .context
                .seams
                .disk
                .rename(&self.path(REQUEST), &self.path(TAKEN))
                .map(|()| true),
            Some(why) => self.refuse(REQUEST, why).map(|()| false),
        };
        done.inspect_err(
            |error| tracing::error!(%error, "the request to recover cannot be handled"),
        )
        .unwrap_or(false)
    }

    /// Carries out a request that was taken, and returns its source. The command then waits for [`Self::confirm`].
    pub(super) async fn finish(self) -> Result<Option<Source>, DataDirError> {
        let Some(request) = self.read(TAKEN) else { return Ok(None) };
        let data = DataDir::open(self.context.seams.disk.clone(), &self.config.data_dir)?;
        // A machine may have lost power here. Its recovery must not win over one that was made while it was off.
        let time = self.context.seams.clock.now().as_secs().min(request.until);
        let done = match request.source {
            Source::OwnData => self.keep_data(&data, time),
            Source::Snapshot => self.replace_data(data, time, request).await,
        };
        let closed = match done.map_err(|error| chain(&*error)) {
            Ok(()) => {
                tracing::warn!(source = ?request.source, "cluster recovered: this member continues alone");
                self.close(TAKEN).map(|()| Some(request.source))
            }
            Err(why) => {
                tracing::error!(why, "cluster not recovered");
                self.refuse(TAKEN, why).map(|()| None)
            }
        };
        let path = self.config.data_dir.clone();
        closed.map_err(|source| DataDirError::Disk { operation: "write", path, source })
    }

    /// Leaves an event, and tells the command that the recovered member serves its clients.
    pub(super) async fn confirm(self, member: &Member, source: Source) {
        let text = match source {
            Source::OwnData => "continues with the data of its member",
            Source::Snapshot => "is restored from a backup, on its member",
        };
        let notice = Notice::new("cluster", "the store", format!("{text} {}", self.config.name));
        let put = Put {
            path: Notice::path(self.context.seams.clock.now(), member.cluster()),
            value: serde_json::json!(notice).to_string(),
            dir: false,
            ttl: Some(NOTICE_SECONDS),
            expect: Expect::Anything,
            refresh: false,
        };
        let timeout = self.config.request_deadline();
        if let Err(error) = member.propose(vec![Command::Put(put)], timeout).await {
            tracing::warn!(%error, "the recovery has no event");
        }

        if let Err(error) = self.answer(&Ok(())) {
            tracing::error!(%error, "the recovery cannot be confirmed");
        }
    }

    fn refuse(self, request: &str, why: String) -> io::Result<()> {
        self.close(request)?;
        self.answer(&Err(why))
    }

    /// Removes a request for good. A second recovery would lose the writes since the first.
    fn close(self, request: &str) -> io::Result<()> {
        let disk = &*self.context.seams.disk;
        disk.remove(&self.path(request))?;
        disk.sync_folder(&self.config.data_dir)
    }

    fn answer(self, outcome: &Outcome) -> io::Result<()> {
        disk::replace(&*self.context.seams.disk, &self.path(OUTCOME), &serde_json::to_vec(outcome)?)
    }

    /// Returns the identity in a cluster that follows one with the epoch `before`, at this Unix time.
    fn renewed(self, mut identity: Identity, before: u64, time: u64) -> Identity {
        identity.cluster = self.context.seams.random.next_u64();
        identity.in_epoch(next_epoch(before, time))
    }

    fn keep_data(self, data: &DataDir, time: u64) -> Result<(), Failure> {
        let identity = data.read_identity()?.ok_or("this machine has no data")?;
        let (member, epoch) = (identity.member, identity.epoch);
        // The id changes first: with the old one and without the others, this would be a second cluster.
        data.write_identity(&self.renewed(identity.joining(), epoch, time))?;
        force_new::remove_others(&self.context.seams.disk, &data.member(), member).map_err(
            |error| {
                format!("{}; repeat the recovery before you start other members", chain(&error))
            },
        )?;
        Ok(())
    }

    async fn replace_data(self, data: DataDir, time: u64, request: Request) -> Result<(), Failure> {
        let (disk, folder) = (self.context.seams.disk.clone(), self.path(RESTORED));
        if disk::exists(&*disk, &folder)? {
            remove_all(&*disk, &folder)?;
        }
        let own =
            self.config.advertise_peer.iter().map(|url| format!("{}={url}", self.config.name));
        let token = self.config.initial_members.token().to_owned();
        let initial_members =
            InitialMembers::Static { cluster: own.collect::<Vec<_>>().join(","), token };
        let alone = Config { data_dir: folder.clone(), initial_members, ..self.config.clone() };
        let before = data.read_identity().ok().flatten().map_or(0, |old| old.epoch);
        let revision =
            NewRevision::AtLeast(next_epoch(before, time).saturating_mul(REVISIONS_PER_SECOND));
        let left_out: &[_] = if request.is_foreign { &[IDENTITY, SETTINGS] } else { &[] };
        let options =
            RestoreOptions { hash_check: HashCheck::Required, revision, epoch: 0, left_out };
        let (files, snapshot) = (disk.clone(), self.path(SNAPSHOT));
        blocking(move || restore(&files, &snapshot, &alone, options)).await.map_err(|error| {
            format!("the backup cannot be restored, and nothing has changed: {}", chain(&error))
        })?;
        let restored = DataDir::open(disk.clone(), &folder)?;
        let identity = restored.read_identity()?.ok_or("the restored data has no identity")?;
        restored.write_identity(&self.renewed(identity, before, time))?;
        let member = data.member();
        let former = data.move_aside()?;
        tracing::warn!(path = %former.display(), "former data moved aside");
        disk.rename(&restored.member(), &member)?;
        disk.remove_folder(&folder)?;
        Ok(disk.sync_folder(&self.config.data_dir)?)
    }
}

fn next_epoch(before: u64, time: u64) -> u64 {
    time.max(before + 1)
}
