//! Writer for the `cpio` archive (newc) that the kernel unpacks as its first root. Pure.

/// File types of `st_mode`.
const FOLDER: u32 = 0o040_000;
const FILE: u32 = 0o100_000;
const CHARACTER_DEVICE: u32 = 0o020_000;

const HEADER_BYTES: usize = 110;

/// Device number of the console.
const CONSOLE: (u32, u32) = (5, 1);

/// Archive under construction. All entries belong to root and have the time zero.
#[derive(Debug, Default)]
pub struct Archive {
    bytes: Vec<u8>,
    entries: u32,
}

impl Archive {
    /// Adds a directory.
    pub fn folder(&mut self, path: &str) {
        self.entry(path, FOLDER | 0o755, (0, 0), &[]);
    }

    /// Adds an executable file.
    pub fn program(&mut self, path: &str, contents: &[u8]) {
        self.entry(path, FILE | 0o755, (0, 0), contents);
    }

    /// Adds a file.
    pub fn file(&mut self, path: &str, contents: &[u8]) {
        self.entry(path, FILE | 0o644, (0, 0), contents);
    }

    /// Adds a file that only root can read.
    pub fn secret(&mut self, path: &str, contents: &[u8]) {
        self.entry(path, FILE | 0o600, (0, 0), contents);
    }

    /// Adds a file whose content begins at a multiple of 16 bytes, as a CPU needs it for its microcode.
    pub fn aligned(&mut self, path: &str, contents: &[u8]) {
        let unpadded = self.bytes.len() + HEADER_BYTES + path.len() + 1;
        let padding = "\0".repeat(unpadded.next_multiple_of(16) - unpadded);
        self.file(&format!("{path}{padding}"), contents);
    }

    /// Adds the console device, which the kernel opens for the first program.
    pub fn console(&mut self, path: &str) {
        self.entry(path, CHARACTER_DEVICE | 0o600, CONSOLE, &[]);
    }

    /// Completes the archive.
    pub fn finish(mut self) -> Vec<u8> {
        self.entry("TRAILER!!!", 0, (0, 0), &[]);
        self.bytes
    }

    fn entry(&mut self, path: &str, mode: u32, device: (u32, u32), contents: &[u8]) {
        self.entries += 1;
        let length = |bytes: usize| u32::try_from(bytes).expect("a file of the initrd is small");
        // inode, mode, uid, gid, links, time, length, device of the file system (2), device (2),
        // length of the path with its NUL, checksum (unused)
        let fields = [
            self.entries,
            mode,
            0,
            0,
            1,
            0,
            length(contents.len()),
            0,
            0,
            device.0,
            device.1,
            length(path.len() + 1),
            0,
        ];
        self.bytes.extend(b"070701");
        self.bytes.extend(fields.iter().flat_map(|field| format!("{field:08x}").into_bytes()));
        self.bytes.extend(path.as_bytes());
        self.bytes.push(0);
        self.pad();
        self.bytes.extend(contents);
        self.pad();
    }

    fn pad(&mut self) {
        self.bytes.resize(self.bytes.len().next_multiple_of(4), 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_aligned_to_four_bytes() {
        let mut archive = Archive::default();
        archive.folder("dev");
        archive.console("dev/console");
        archive.program("init", b"12345");
        let bytes = archive.finish();
        assert_eq!(bytes.len() % 4, 0);
        let heads: Vec<usize> = bytes
            .windows(6)
            .enumerate()
            .filter(|(_, six)| six == b"070701")
            .map(|(at, _)| at)
            .collect();
        assert_eq!(heads.len(), 4);
        assert!(heads.iter().all(|at| at % 4 == 0));
        let text = String::from_utf8_lossy(&bytes);
        assert!(text.contains("000041ed"), "a directory with mode 0755");
        assert!(text.contains("00002180"), "a character device with mode 0600");
        assert!(text.contains("init\0\x0012345\0"));
    }

    #[test]
    fn microcode_is_aligned_to_sixteen_bytes() {
        for before in 0..16 {
            let mut archive = Archive::default();
            archive.file("a", &vec![1; before]);
            archive.aligned("kernel/x86/microcode/GenuineIntel.bin", &[0xff]);
            assert_eq!(archive.finish().iter().position(|byte| *byte == 0xff).unwrap() % 16, 0);
        }
    }
}
