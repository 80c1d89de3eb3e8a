//! Hashes of passwords, and their check.

use std::sync::Arc;

use tokio::sync::Semaphore;

use base::tasks;

/// Number of passwords that are hashed at the same time. Each takes a core for some 50 ms.
const HASHES_MAX: usize = 2;
/// Hash that belongs to no password. It is checked for an unknown user, so that the time tells
/// nothing.
const NOBODYS_HASH: &str = "$2b$10$9lyJFiJF5Fg0Nl7JYcPAZeJPlH4iPZYn9Ns4kAsrJkYRkIhvuSCNe";

/// Hashes passwords. Clones share the limit.
#[derive(Debug, Clone)]
pub struct Passwords {
    /// Logarithm of the number of rounds.
    cost: u32,
    hashes: Arc<Semaphore>,
}

impl Default for Passwords {
    fn default() -> Self {
        Self::new(10)
    }
}

impl Passwords {
    /// Hashes with this cost, the logarithm of the number of rounds.
    pub fn new(cost: u32) -> Self {
        Self { cost, hashes: Arc::new(Semaphore::new(HASHES_MAX)) }
    }

    /// Returns the hash of a password; `None` if it cannot be hashed.
    pub(super) async fn hash(&self, password: String) -> Option<String> {
        let _permit = self.hashes.acquire().await.ok()?;
        let cost = self.cost;
        // As in etcd, only the first 72 bytes count.
        tasks::blocking(move || bcrypt::hash(password, cost)).await.ok()
    }

    /// Checks a password. `hash` is that of the user, if there is one with a password.
    pub(super) async fn is_password(&self, password: String, hash: Option<String>) -> bool {
        let Ok(_permit) = self.hashes.acquire().await else { return false };
        let exists = hash.is_some();
        let hash = hash.unwrap_or_else(|| NOBODYS_HASH.to_owned());
        let same = tasks::blocking(move || bcrypt::verify(password, &hash)).await;
        exists && same.unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_right_password_is_accepted() {
        let passwords = Passwords::new(4);
        let hash = passwords.hash("secret".to_owned()).await.unwrap();
        assert!(!hash.contains("secret"));
        assert!(passwords.is_password("secret".to_owned(), Some(hash.clone())).await);
        assert!(!passwords.is_password("Secret".to_owned(), Some(hash)).await);
        assert!(!passwords.is_password(String::new(), None).await);
        assert!(bcrypt::verify("", NOBODYS_HASH).is_ok(), "it takes as long as a real one");
    }
}
