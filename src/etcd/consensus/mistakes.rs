//! Planted mistakes, with which the simulation is tested: it must find each of them.
//!
//! Without the feature `planted-mistakes`, [`Mistakes::makes`] is the constant `false`.

/// Mistake that a test can plant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mistake {
    /// Entries and votes count as stored once they are written, before they are synced.
    AckBeforeSync,
    /// Each member answers linearizable reads from its own store.
    ReadAnywhere,
    /// The leader answers linearizable reads from its own store, without a confirmation by a
    /// quorum.
    ReadLocal,
    /// The vote is kept in memory only.
    ForgetVote,
    /// Recovery keeps a torn tail of the log and writes after it.
    KeepTornTail,
    /// A restarted leader is a candidate before it has recovered (openraft's default).
    RestoreLeader,
    /// Entries count as stored even if their write or sync failed.
    IgnoreDiskErrors,
    /// A member without data votes at once, as if it had never acknowledged anything.
    SkipRecovery,
}

impl Mistake {
    /// All mistakes with their names for `cargo xtask sim --break`.
    pub const ALL: [(&str, Self); 8] = [
        ("ack-before-sync", Self::AckBeforeSync),
        ("read-anywhere", Self::ReadAnywhere),
        ("read-local", Self::ReadLocal),
        ("forget-vote", Self::ForgetVote),
        ("keep-torn-tail", Self::KeepTornTail),
        ("restore-leader", Self::RestoreLeader),
        ("ignore-disk-errors", Self::IgnoreDiskErrors),
        ("skip-recovery", Self::SkipRecovery),
    ];
}

/// Text in every binary with this feature. The build checks that a released binary does not contain
/// it.
#[cfg(feature = "planted-mistakes")]
pub const MARK: &str = "this-binary-has-planted-mistakes";

/// Planted mistake of a member, if any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Mistakes {
    #[cfg(feature = "planted-mistakes")]
    planted: Option<Mistake>,
}

impl Mistakes {
    #[cfg(feature = "planted-mistakes")]
    pub fn planted(mistake: Mistake) -> Self {
        tracing::warn!("{MARK}: {mistake:?}");
        Self { planted: Some(mistake) }
    }

    /// Returns `true` if the member makes this mistake.
    #[cfg(feature = "planted-mistakes")]
    pub fn makes(self, mistake: Mistake) -> bool {
        self.planted == Some(mistake)
    }

    /// Returns `false`: this binary has no planted mistakes.
    #[cfg(not(feature = "planted-mistakes"))]
    pub fn makes(self, _mistake: Mistake) -> bool {
        false
    }
}
