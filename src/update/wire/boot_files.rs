//! Files on the EFI system partition that the boot loaders read: GRUB's count of tries, and the kernel options
//! of a machine. `docs/formats/image.md` describes both.

use std::fmt;

use base::board::Board;

/// Place of [`TriedKernel`] on the partition.
pub const GRUB_RECORD: &str = "grub/grubenv";

/// Place of [`KernelOptions`] on the partition.
pub const OPTIONS: &str = "loader/addons/corebox-options.addon.efi";

/// Option that turns the serial ports off. Options only append, so it takes the place of removing the image's console.
pub const NO_SERIAL_PORTS: &str = "8250.nr_uarts=0";

/// First line of GRUB's environment block, and the usual size of one.
const BLOCK_HEAD: &str = "# GRUB Environment Block\n";
const RECORD_BYTES: usize = 1024;

/// Parts of the file with the options: headers, the text for systemd's stub, the block for GRUB.
const TEXT_AT: usize = 512;
const TEXT_BYTES: usize = 1024;
const BLOCK_BYTES: usize = 2048;

/// Kernel image on trial that GRUB has started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TriedKernel {
    /// File name.
    pub name: String,
    /// Number of starts since it got this name.
    pub tries: u32,
}

impl TriedKernel {
    /// Parses GRUB's record. Returns `None` if it names no image.
    pub fn parse(record: &[u8]) -> Option<Self> {
        let tries = variable(record, "tries")?.len().try_into().ok()?;
        Some(Self { name: variable(record, "tried")?, tries })
    }

    /// Returns a record that names no image. GRUB can only overwrite a file of full size.
    pub fn none() -> Vec<u8> {
        block("", RECORD_BYTES)
    }
}

fn block(lines: &str, bytes: usize) -> Vec<u8> {
    let mut block = format!("{BLOCK_HEAD}{lines}").into_bytes();
    block.resize(bytes, b'#');
    block
}

fn variable(block: &[u8], name: &str) -> Option<String> {
    let text = String::from_utf8_lossy(block);
    let mut lines = text.strip_prefix(BLOCK_HEAD)?.lines();
    lines.find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).map(str::to_owned)
}

/// Options that a machine adds to the command line of each kernel image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KernelOptions(Vec<String>);

/// Reason why options are refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadOptions {
    /// The two boot loaders would pass it differently.
    #[error(
        "`{}` is not a kernel option: begin with a letter, and use no quotes, backslashes or non-ASCII characters",
        .0.escape_debug()
    )]
    Form(String),
    /// It would stop both slots from booting, or the fall-back from working.
    #[error("`{0}` belongs to the image, and cannot be set")]
    Reserved(String),
    /// The kernel would cut them off.
    #[error("the options have more than {} bytes", TEXT_BYTES - 1)]
    TooLong,
}

impl KernelOptions {
    /// Parses options that white space separates.
    pub fn parse(text: &str) -> Result<Self, BadOptions> {
        for word in text.split_whitespace() {
            let fits = |c: char| c.is_ascii_graphic() && !"\"'\\".contains(c);
            if !word.starts_with(|c: char| c.is_ascii_alphanumeric()) || !word.chars().all(fits) {
                return Err(BadOptions::Form(word.to_owned()));
            }
            if ["usrhash", "corebox.trial", "rdinit", "initrd"].contains(&name_of(word)) {
                return Err(BadOptions::Reserved(name_of(word).to_owned()));
            }
        }
        let options = Self(text.split_whitespace().map(str::to_owned).collect());
        if options.to_string().len() < TEXT_BYTES { Ok(options) } else { Err(BadOptions::TooLong) }
    }

    /// Appends options. One that is there already moves to the end, since the order of consoles counts.
    pub fn with(mut self, more: &Self) -> Result<Self, BadOptions> {
        let needs_port = more.0.iter().any(|word| word.starts_with("console=ttyS"));
        self.0.retain(|word| !(more.0.contains(word) || needs_port && word == NO_SERIAL_PORTS));
        Self::parse(&format!("{self} {more}"))
    }

    /// Removes an option, or all with a name. Returns `false` if there is none.
    pub fn remove(&mut self, option: &str) -> bool {
        if is_serial_console(option) {
            self.0.retain(|word| !is_serial_console(word) && word != NO_SERIAL_PORTS);
            self.0.push(NO_SERIAL_PORTS.to_owned());
            return true;
        }

        let before = self.0.len();
        self.0.retain(|word| word != option && name_of(word) != option);
        self.0.len() < before
    }

    /// Reads the file of [`Self::to_file`].
    pub fn from_file(file: &[u8]) -> Option<Self> {
        Self::parse(&variable(file.get(TEXT_AT + TEXT_BYTES..)?, "options")?).ok()
    }

    /// Returns one file for both boot loaders, so that they never disagree: an add-on for systemd's stub, which is
    /// an EFI program with only the section `.cmdline`, followed by an environment block for GRUB.
    pub fn to_file(&self, board: Board) -> Vec<u8> {
        let number = |value: usize| u32::try_from(value).unwrap_or(u32::MAX).to_le_bytes();
        let (page, text) = (4096, self.to_string());
        // Offsets of the PE format, with the signature at 0x40 and 16 data directories.
        let fields: [(usize, &[u8]); 19] = [
            (0x00, b"MZ"),
            (0x3c, &number(0x40)),
            (0x40, b"PE\0\0"),
            (0x44, &board.uefi_machine().to_le_bytes()), // the stub ignores that of another CPU
            (0x46, &[1, 0]),                             // one section
            (0x54, &[240, 0, 0x22, 0]),                  // size of the optional header; executable
            (0x58, &[0x0b, 0x02]),                       // PE32+
            (0x78, &number(page)),                       // alignment in memory
            (0x7c, &number(TEXT_AT)),                    // alignment in the file
            (0x90, &number(2 * page)),                   // size in memory
            (0x94, &number(TEXT_AT)),                    // size of the headers
            (0x9c, &[10]),                               // EFI application
            (0xc4, &[16]),
            (0x148, b".cmdline"),
            (0x150, &number(text.len() + 1)),
            (0x154, &number(page)),
            (0x158, &[number(TEXT_BYTES), number(TEXT_AT)].concat()),
            (0x16c, &[0x40, 0, 0, 0x40]), // readable data
            (TEXT_AT, text.as_bytes()),
        ];
        let mut file = vec![0; TEXT_AT + TEXT_BYTES];
        for (at, bytes) in fields {
            file[at..at + bytes.len()].copy_from_slice(bytes);
        }
        file.extend(block(&format!("options={text}\n"), BLOCK_BYTES));
        file
    }
}

/// Returns `true` for the serial console of the image, at any speed.
fn is_serial_console(option: &str) -> bool {
    option.split(',').next() == Some("console=ttyS0")
}

fn name_of(option: &str) -> &str {
    option.split_once('=').map_or(option, |(name, _)| name)
}

impl fmt::Display for KernelOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use object::read::pe::PeFile64;
    use object::{Object as _, ObjectSection as _};

    use super::*;

    fn options(text: &str) -> KernelOptions {
        KernelOptions::parse(text).unwrap()
    }

    #[test]
    fn record_counts_by_letters() {
        let record = block("tried=corebox-2-1.0.0+3.efi\ntries=xx\n", RECORD_BYTES);
        let tried = TriedKernel { name: "corebox-2-1.0.0+3.efi".to_owned(), tries: 2 };
        assert_eq!(TriedKernel::parse(&record), Some(tried));
        assert_eq!(TriedKernel::parse(&TriedKernel::none()), None);
        assert_eq!(TriedKernel::parse(&record[1..]), None);
    }

    #[test]
    fn file_has_the_options_for_both_loaders() {
        for text in ["", "console=ttyS1 cloud-config-url=http://a/?b=$c&d", &"a".repeat(1023)] {
            let file = options(text).to_file(Board::Arm64);
            assert_eq!(Board::of_program(&file), Some(Board::Arm64));
            assert_eq!(KernelOptions::from_file(&file), Some(options(text)));
            let program = PeFile64::parse(&*file).unwrap();
            let section = program.section_by_name(".cmdline").unwrap();
            assert_eq!(section.data().unwrap(), format!("{text}\0").as_bytes());
            // `disk.cfg` reads these sectors.
            assert!(file[3 * 512..].starts_with(BLOCK_HEAD.as_bytes()) && file.len() == 7 * 512);
        }
        assert_eq!(KernelOptions::from_file(b"MZ"), None);
    }

    #[test]
    fn options_are_added_once_and_removed_by_name() {
        let mut all =
            options("console=tty1 a console=ttyS1").with(&options("console=tty1")).unwrap();
        assert_eq!(all.to_string(), "a console=ttyS1 console=tty1");
        assert!(!all.remove("console=tty") && all.remove("console"));
        assert_eq!(all.to_string(), "a");
    }

    #[test]
    fn harmful_options_are_refused() {
        for text in ["a=\"b c\"", "--", "/*", "a=\\", "ü", "usrhash=1", "corebox.trial"] {
            assert!(KernelOptions::parse(text).is_err(), "{text}");
        }
        let long = options(&"a".repeat(1023));
        assert_eq!(long.with(&options("b")), Err(BadOptions::TooLong));
    }

    #[test]
    fn serial_console_of_the_image_is_removed_and_returns() {
        let mut options = KernelOptions::parse("a=1 console=ttyS0,9600").unwrap();
        assert!(options.remove("console=ttyS0"));
        assert_eq!(options.to_string(), "a=1 8250.nr_uarts=0");

        let again = options.with(&KernelOptions::parse("console=ttyS0").unwrap()).unwrap();
        assert_eq!(again.to_string(), "a=1 console=ttyS0");
    }
}
