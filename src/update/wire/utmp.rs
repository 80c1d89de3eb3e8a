//! The list of sessions on terminals (`utmp(5)`).

/// Size of a record on x86-64 and on ARM with 64 bits.
const RECORD_BYTES: usize = 384;
/// Type of a record with a user.
const USER_PROCESS: [u8; 2] = 7_i16.to_le_bytes();
/// Place of the terminal's name in a record.
const LINE: std::ops::Range<usize> = 8..40;

/// Returns the names of the terminals with a user, such as `pts/0`.
pub fn terminals(data: &[u8]) -> Vec<String> {
    let users = data.chunks_exact(RECORD_BYTES).filter(|record| record.starts_with(&USER_PROCESS));
    users
        .map(|record| {
            let line = record[LINE].split(|byte| *byte == 0).next().unwrap_or_default();
            String::from_utf8_lossy(line).into_owned()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(kind: i16, line: &str) -> Vec<u8> {
        let mut record = vec![0; RECORD_BYTES];
        record[..2].copy_from_slice(&kind.to_le_bytes());
        record[8..8 + line.len()].copy_from_slice(line.as_bytes());
        record
    }

    #[test]
    fn only_terminals_with_a_user_count() {
        let boot = record(2, "~");
        let data = [boot, record(7, "pts/0"), record(6, "tty1"), record(7, "ttyS0"), vec![7, 0]];
        assert_eq!(terminals(&data.concat()), ["pts/0", "ttyS0"]);
        assert!(terminals(b"").is_empty());
    }
}
