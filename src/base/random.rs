//! Random numbers, passed as an argument. The same seed gives the same numbers on every machine.

use std::sync::atomic::{AtomicU64, Ordering};

use ring::rand::{SecureRandom as _, SystemRandom};

/// Source of random numbers (`SplitMix64`, Steele et al. 2014). Not for secrets.
///
/// The algorithm is part of this crate, so that no update of a dependency changes the numbers of a
/// seed.
#[derive(Debug)]
pub struct Random(AtomicU64);

const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

impl Random {
    /// Creates a source whose numbers depend only on the seed.
    pub const fn seeded(seed: u64) -> Self {
        Self(AtomicU64::new(seed))
    }

    /// Creates a source with a seed from the operating system.
    ///
    /// # Panics
    ///
    /// If the kernel returns no random numbers. Linux always does since 3.17.
    pub fn from_system() -> Self {
        Self::seeded(u64::from_le_bytes(secret()))
    }

    /// Returns the next number.
    pub fn next_u64(&self) -> u64 {
        let mut z = self.0.fetch_add(STEP, Ordering::Relaxed).wrapping_add(STEP);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `limit`, or zero if `limit` is zero.
    pub fn below(&self, limit: u64) -> u64 {
        self.next_u64().checked_rem(limit).unwrap_or_default()
    }

    /// Returns a number from `low` to `high`, inclusive. `low` must not exceed `high`.
    pub fn between(&self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns `true` with a probability of 1 to `n`.
    pub fn one_in(&self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// Creates an independent source, so that the draws of one user do not shift those of another.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self::seeded(self.next_u64())
    }

    /// Returns `count` random bytes as lowercase hexadecimal digits.
    #[expect(clippy::cast_possible_truncation, reason = "the low bits are wanted")]
    pub fn hex(&self, count: usize) -> String {
        let digit = |_| char::from(b"0123456789abcdef"[usize::from(self.next_u64() as u8 & 15)]);
        (0..count * 2).map(digit).collect()
    }
}

/// Returns random bytes from the operating system, which nobody can guess.
///
/// # Panics
///
/// If the kernel returns no random numbers. Linux always does since 3.17.
pub fn secret<const N: usize>() -> [u8; N] {
    let mut bytes = [0_u8; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel gives random numbers");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_determines_the_numbers() {
        // First outputs of the authors' reference implementation for seed 0.
        let random = Random::seeded(0);
        assert_eq!(random.next_u64(), 0xe220_a839_7b1d_cdaf);
        assert_eq!(random.next_u64(), 0x6e78_9e6a_a1b9_65f4);
    }

    #[test]
    fn numbers_stay_within_their_bounds() {
        let random = Random::seeded(7);
        assert!((0..1000).all(|_| (3..=9).contains(&random.between(3, 9))));
        assert_eq!(random.below(0), 0);
    }

    #[test]
    fn system_seeds_differ() {
        assert_ne!(Random::from_system().next_u64(), Random::from_system().next_u64());
    }
}
