//! Users who are logged in, by their tokens.
//!
//! A login goes through the log, so every member knows the token. Each keeps it in memory only, for
//! some time after its last use. A client whose token is gone logs in again.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use base::sha256::Sha256;
use store::auth::AuthChange;
use store::{Batch, Command, Outcome};

/// SHA-256 of a token.
pub type TokenHash = [u8; 32];

pub fn hash(token: &str) -> TokenHash {
    Sha256::digest(token.as_bytes())
}

#[derive(Debug)]
struct Login {
    user: String,
    used: Instant,
}

/// Logins of all users.
#[derive(Debug, Default)]
pub struct Logins(Mutex<BTreeMap<TokenHash, Login>>);

impl Logins {
    /// Records the logins of a batch, and ends those of changed users.
    pub fn applied(&self, batch: &Batch, outcomes: &[Outcome]) {
        for (command, outcome) in batch.commands.iter().zip(outcomes) {
            let (Command::Auth(_, change), Outcome::Auth(Ok(()))) = (command, outcome) else {
                continue;
            };
            match change {
                AuthChange::LogIn { user, token } => {
                    let login = Login { user: user.clone(), used: Instant::now() };
                    self.0.lock().insert(*token, login);
                }
                AuthChange::DeleteUser(user) | AuthChange::ChangePassword(user, _) => {
                    self.0.lock().retain(|_, login| login.user != *user);
                }
                AuthChange::Disable => self.0.lock().clear(),
                AuthChange::Enable
                | AuthChange::AddUser(..)
                | AuthChange::GrantRole { .. }
                | AuthChange::RevokeRole { .. }
                | AuthChange::AddRole(_)
                | AuthChange::DeleteRole(_)
                | AuthChange::GrantPermission { .. }
                | AuthChange::RevokePermission { .. } => {}
            }
        }
    }

    /// Returns the user with this token, and renews the login. It ends `ttl` after its last use.
    pub fn user(&self, token: &str, ttl: Duration) -> Option<String> {
        // Every request comes here, so the lock covers only the lookup.
        let (hash, now) = (hash(token), Instant::now());
        let mut known = self.0.lock();
        let login = known.get_mut(&hash).filter(|login| now - login.used < ttl)?;
        login.used = now;
        Some(login.user.clone())
    }

    pub fn forget_ended(&self, ttl: Duration) {
        self.0.lock().retain(|_, login| login.used.elapsed() < ttl);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use store::auth::Author;

    const TTL: Duration = Duration::from_mins(5);

    fn applied(logins: &Logins, change: AuthChange) {
        let commands = [Command::Auth(Author::Cluster, change)].into();
        logins.applied(&Batch { commands, ..Batch::default() }, &[Outcome::Auth(Ok(()))]);
    }

    fn log_in(logins: &Logins, user: &str, token: &str) {
        applied(logins, AuthChange::LogIn { user: user.to_owned(), token: hash(token) });
    }

    #[tokio::test(start_paused = true)]
    async fn login_ends_some_time_after_its_last_use() {
        let logins = Logins::default();
        log_in(&logins, "ann", "t");
        for _ in 0..3 {
            tokio::time::advance(TTL / 2).await;
            assert_eq!(logins.user("t", TTL).as_deref(), Some("ann"));
        }
        assert_eq!(logins.user("x", TTL), None);
        tokio::time::advance(TTL).await;
        assert_eq!(logins.user("t", TTL), None);
        logins.forget_ended(TTL);
        assert!(logins.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn new_password_ends_the_logins_of_its_user() {
        let logins = Logins::default();
        log_in(&logins, "ann", "t");
        log_in(&logins, "bob", "u");
        applied(&logins, AuthChange::ChangePassword("ann".to_owned(), "hash".to_owned()));
        assert_eq!((logins.user("t", TTL), logins.user("u", TTL)), (None, Some("bob".to_owned())));
    }
}
