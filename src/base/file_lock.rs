//! Advisory locks on files and directories (`flock(2)`).

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::fs::Timespec;
use tokio::time::{Instant, sleep};

use crate::file_error::{FileError, failed};

/// Pauses between two attempts. They start short, because most locks are held for milliseconds.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// Kind of a lock.
#[derive(Debug, Clone, Copy)]
pub enum Access {
    Shared,
    Exclusive,
}

/// Lock that lasts until it is dropped or the process ends.
#[derive(Debug)]
pub struct FileLock(File);

impl FileLock {
    /// Blocks until the lock is free.
    pub fn acquire(file: File, access: Access) -> io::Result<Self> {
        match access {
            Access::Shared => file.lock_shared()?,
            Access::Exclusive => file.lock()?,
        }
        Ok(Self(file))
    }

    /// Creates a directory if it is missing, and blocks until it is locked exclusively.
    pub fn directory(path: &Path) -> Result<Self, FileError> {
        fs::create_dir_all(path)
            .and_then(|()| Self::acquire(File::open(path)?, Access::Exclusive))
            .map_err(failed("lock", path))
    }

    /// Takes the exclusive lock without waiting. Returns `None` if the file is locked.
    pub fn try_exclusive(file: File) -> io::Result<Option<Self>> {
        Ok(try_lock(&file, Access::Exclusive)?.then_some(Self(file)))
    }

    /// Blocks until the lock is free. Returns `None` after the timeout.
    pub fn acquire_within(
        file: File,
        access: Access,
        timeout: Duration,
    ) -> io::Result<Option<Self>> {
        let mut pauses = pauses_within(timeout);
        while !try_lock(&file, access)? {
            let Some(pause) = pauses.next() else { return Ok(None) };
            let pause = Timespec { tv_sec: 0, tv_nsec: pause.subsec_nanos().into() };
            let _interrupted = rustix::thread::nanosleep(&pause);
        }
        Ok(Some(Self(file)))
    }

    /// Waits for the exclusive lock without blocking the thread. Returns `None` after the timeout.
    pub async fn wait_exclusive(file: File, timeout: Duration) -> io::Result<Option<Self>> {
        let mut pauses = pauses_within(timeout);
        while !try_lock(&file, Access::Exclusive)? {
            let Some(pause) = pauses.next() else { return Ok(None) };
            sleep(pause).await;
        }
        Ok(Some(Self(file)))
    }

    pub const fn file(&self) -> &File {
        &self.0
    }
}

fn try_lock(file: &File, access: Access) -> io::Result<bool> {
    let locked = match access {
        Access::Shared => file.try_lock_shared(),
        Access::Exclusive => file.try_lock(),
    };
    match locked {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn pauses_within(timeout: Duration) -> impl Iterator<Item = Duration> + Send {
    let start = Instant::now();
    std::iter::successors(Some(FIRST_PAUSE), |pause| Some(LONGEST_PAUSE.min(*pause * 2)))
        .take_while(move |_| start.elapsed() < timeout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_lock_excludes_only_writers() {
        let root = tempfile::tempdir().unwrap();
        let open = || File::open(root.path()).unwrap();
        let _reader = FileLock::acquire(open(), Access::Shared).unwrap();
        let lock = |access| FileLock::acquire_within(open(), access, FIRST_PAUSE).unwrap();
        assert!(lock(Access::Shared).is_some());
        assert!(lock(Access::Exclusive).is_none());
    }

    #[test]
    fn new_directory_is_locked_until_the_drop() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("a/b");
        let open = || File::open(&path).unwrap();
        let lock = FileLock::directory(&path).unwrap();
        assert!(FileLock::try_exclusive(open()).unwrap().is_none());
        drop(lock);
        // A child process of another test holds the descriptor until its `exec`.
        let timeout = Duration::from_secs(10);
        assert!(FileLock::acquire_within(open(), Access::Exclusive, timeout).unwrap().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn waiter_gives_up_after_the_timeout() {
        let root = tempfile::tempdir().unwrap();
        let (start, timeout) = (Instant::now(), Duration::from_secs(5));
        let wait = || FileLock::wait_exclusive(File::open(root.path()).unwrap(), timeout);
        let _holder = wait().await.unwrap().unwrap();
        assert!(wait().await.unwrap().is_none());
        assert_eq!(start.elapsed().as_secs(), 5);
    }
}
