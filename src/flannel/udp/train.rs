//! Datagrams for one node that leave with a single system call.

use std::net::SocketAddrV4;

/// Longest train in bytes: a little less than the longest IP packet.
const BYTES_MAX: usize = 65_000;

/// Datagrams of one length for one node. Only the last one may be shorter.
#[derive(Debug)]
pub(super) struct Train {
    /// The datagrams, one after the other, and free memory.
    memory: Vec<u8>,
    /// Length of all datagrams.
    length: usize,
    /// Length of each datagram but the last.
    pub(super) datagram_bytes: usize,
    node: Option<SocketAddrV4>,
    count: usize,
    has_short: bool,
}

impl Default for Train {
    fn default() -> Self {
        // A single datagram may be as long as the longest packet.
        let memory = vec![0; (1 << 16) + 64];
        Self { memory, length: 0, datagram_bytes: 0, node: None, count: 0, has_short: false }
    }
}

impl Train {
    /// Returns the datagrams, one after the other.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.memory[..self.length]
    }

    /// Returns `true` if a datagram can be added. Otherwise the train has to leave first.
    pub(super) fn fits(&self, node: SocketAddrV4, length: usize, count_max: usize) -> bool {
        self.node.is_none_or(|own| {
            own == node
                && !self.has_short
                && length <= self.datagram_bytes
                && self.count < count_max
                && self.length + length <= BYTES_MAX
        })
    }

    /// Adds a datagram that [`fits`](Self::fits). `write` fills its memory.
    pub(super) fn push(
        &mut self,
        node: SocketAddrV4,
        length: usize,
        write: impl FnOnce(&mut [u8]),
    ) {
        let end = self.length + length;
        write(&mut self.memory[self.length..end]);
        self.length = end;
        if self.node.is_none() {
            self.node = Some(node);
            self.datagram_bytes = length;
        }
        self.count += 1;
        self.has_short = length < self.datagram_bytes;
    }

    /// Returns the receiver; `None` if the train is empty.
    pub(super) const fn node(&self) -> Option<SocketAddrV4> {
        self.node
    }

    /// Removes all datagrams, and keeps the memory.
    pub(super) fn clear(&mut self) {
        self.length = 0;
        self.node = None;
        self.count = 0;
        self.has_short = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn train_has_datagrams_of_one_length_for_one_node() {
        let node = |number| SocketAddrV4::new([192, 0, 2, number].into(), 8285);
        let mut train = Train::default();
        let mut push = |to, length, count_max| {
            let fits = train.fits(node(to), length, count_max);
            if fits {
                train.push(node(to), length, |place| place.fill(1));
            }
            fits
        };
        assert!(push(1, 100, 3));
        assert!(!push(2, 100, 3), "another node");
        assert!(!push(1, 101, 3), "a longer one");
        assert!(push(1, 100, 3));
        assert!(push(1, 60, 3));
        assert!(!push(1, 60, 9), "nothing follows a shorter one");
        assert_eq!(
            (train.bytes().len(), train.datagram_bytes, train.node()),
            (260, 100, Some(node(1)))
        );
        train.clear();
        assert_eq!(train.node(), None);
        let mut count = 0;
        while train.fits(node(2), 1400, 64) {
            train.push(node(2), 1400, |place| place.fill(1));
            count += 1;
        }
        assert_eq!(count, BYTES_MAX / 1400);
    }
}
