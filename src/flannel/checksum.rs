//! Checksum of IPv4, ICMP, TCP and UDP: the ones' complement sum of 16-bit words.

/// Adds up words in the byte order of this machine, which [`fold`] corrects. The compiler turns this into
/// vector instructions. Sums of parts with an even length can be added.
pub(super) fn sum(bytes: &[u8]) -> u64 {
    let (chunks, rest) = bytes.as_chunks::<4>();
    let sum: u64 = chunks.iter().map(|chunk| u64::from(u32::from_ne_bytes(*chunk))).sum();
    let mut last = [0; 4];
    last[..rest.len()].copy_from_slice(rest);
    sum + u64::from(u32::from_ne_bytes(last))
}

/// Returns a number as a part of a [`sum`].
pub(super) fn word(number: impl Into<u16>) -> u64 {
    u64::from(number.into().to_be())
}

/// Returns the 16 bits of a sum. The checksum is their complement.
#[expect(clippy::cast_possible_truncation, reason = "the loop leaves 16 bits")]
pub(super) const fn fold(mut sum: u64) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    u16::from_be(sum as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The header is that of a DNS question from 192.168.1.5 to 192.168.1.1.
    #[test]
    fn checksum_of_a_real_header_is_correct() {
        let text = "45000038000040004011b75ec0a80105c0a80101";
        let header: Vec<u8> =
            (0..20).map(|at| u8::from_str_radix(&text[at * 2..at * 2 + 2], 16).unwrap()).collect();
        assert_eq!(fold(sum(&header)), u16::MAX);
    }

    #[test]
    fn last_byte_is_the_first_of_its_word() {
        assert_eq!(fold(sum(&[0x12, 0x34, 0xff])), 0x1135);
        assert_eq!(fold(word(0x1234_u16) + word(0xff_u8)), 0x1333);
    }
}
