//! Counters that were received, to refuse repeated datagrams.

const WORDS: usize = 32;

/// The last 2048 counters, more or less. Older ones are refused.
#[derive(Debug, Default)]
pub(super) struct Window {
    /// Highest counter so far, plus one.
    next: u64,
    seen: [u64; WORDS],
}

impl Window {
    /// Notes a counter. Returns `false` if it was there before, or is too old.
    pub(super) fn accept(&mut self, counter: u64) -> bool {
        let word = counter / 64;
        if counter >= self.next {
            for newer in (self.next.div_ceil(64)..=word).rev().take(self.seen.len()) {
                *self.word(newer) = 0;
            }
            self.next = counter.saturating_add(1);
        } else if word + WORDS as u64 <= (self.next - 1) / 64 {
            return false;
        }
        let bit = 1 << (counter % 64);
        let seen = self.word(word);
        let is_new = *seen & bit == 0;
        *seen |= bit;
        is_new
    }

    #[expect(clippy::cast_possible_truncation, reason = "the remainder is less than `WORDS`")]
    const fn word(&mut self, word: u64) -> &mut u64 {
        &mut self.seen[(word % WORDS as u64) as usize]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use base::random::Random;

    #[test]
    fn each_counter_is_accepted_once() {
        let random = Random::seeded(7);
        let (mut window, mut seen, mut highest) = (Window::default(), BTreeSet::new(), 0_u64);
        for _ in 0..50_000 {
            let counter = (highest + random.below(90)).saturating_sub(random.below(3000));
            let is_recent = counter / 64 + WORDS as u64 > highest / 64;
            assert_eq!(window.accept(counter), is_recent && !seen.contains(&counter), "{counter}");
            if is_recent {
                seen.insert(counter);
            }
            highest = highest.max(counter);
        }
        assert!(window.accept(u64::MAX - 1));
        assert!(!window.accept(highest));
    }
}
