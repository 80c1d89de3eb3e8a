//! All steps of the build.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use base::board::Board;
use base::image::RootHash;
use clap::ValueEnum;
use update::wire::age::PACKAGES_DATE;
use update::wire::omaha::APP_ID;

use crate::files::{self, FileError};
use crate::filesystems::Compression;
use crate::layout::{self, Layout, LayoutError};
use crate::lock::{self, Lock, LockError};
use crate::manifest::{self, Hashed, Manifest};
use crate::progress::Progress;
use crate::tree::{self, Tree};
use crate::{
    SOURCES, esp, extension, filesystems, grub, history, initrd, live, program, table, tools, uki,
    update_key, usr, verity,
};

/// Generation of the system: the number of installations on the disk.
const GENERATION: u32 = 1;

/// Directory of systemd's boot loader and stub in the tree.
const EFI_PROGRAMS: &str = "usr/lib/systemd/boot/efi";

/// Variant of the image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Flavour {
    /// For emulated machines.
    Lab,
    /// For all other machines.
    Production,
}

impl Flavour {
    fn name(self) -> &'static str {
        match self {
            Self::Lab => "lab",
            Self::Production => "production",
        }
    }

    /// Returns the kernel options. The last console is that of programs. The lab adds options for an emulator, on
    /// the CPU of `cpuinfo`: an accurate clock, and programs at fixed addresses, which are translated only once.
    fn kernel_options(self, board: Board, cpuinfo: &str) -> String {
        const EMULATED: &str = " no_timer_check norandmaps";
        if board == Board::Arm64 {
            // Its firmware names the serial port, and its clock needs no help.
            return format!("panic=1 quiet{}", if self == Self::Lab { " norandmaps" } else { "" });
        }

        let clock = match (self, counter_khz(cpuinfo)) {
            // A guest reads the counter of its host, but on a busy host it measures a wrong frequency.
            (Self::Lab, Some(khz)) => format!(" tsc=reliable tsc_early_khz={khz}{EMULATED}"),
            // This clock takes a hundred times as long to read.
            (Self::Lab, None) => format!(" tsc=unstable clocksource=hpet{EMULATED}"),
            (Self::Production, _) => String::new(),
        };
        format!("panic=1 quiet console=tty0 console=ttyS0,115200n8{clock}")
    }
}

/// Returns the frequency of the time stamp counter, if it is constant. The kernel shows twice of it as `bogomips`.
fn counter_khz(cpuinfo: &str) -> Option<u64> {
    let field = |name: &str| {
        cpuinfo.lines().find_map(|line| line.strip_prefix(name)?.trim_start().strip_prefix(':'))
    };
    field("flags")?.split(' ').find(|flag| *flag == "constant_tsc")?;
    let hundredths: u64 = field("bogomips")?.trim().replace('.', "").parse().ok()?;
    Some(hundredths * 5)
}

/// Selection of the Debian packages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Packages {
    /// Packages of the previous build, or those that the archive serves.
    Kept,
    /// Packages that the archive serves now.
    Served,
    /// Exactly the packages of `packages.lock`.
    Locked,
}

/// Parameters of a build.
#[derive(Debug)]
pub struct Request {
    /// Variant of the image.
    pub flavour: Flavour,
    /// Path of the `corebox` program.
    pub corebox: PathBuf,
    /// Path of the `corebox-init` program.
    pub init: PathBuf,
    /// Directory for the results.
    pub out: PathBuf,
    /// Directory for unpacked packages.
    pub tree_cache: PathBuf,
    /// Version of the system.
    pub version: String,
    /// Source of the packages.
    pub packages: Packages,
    /// Key that signs updates, private or public. A private one is created if it is missing.
    pub update_key: PathBuf,
    /// Further public keys whose updates the image accepts.
    pub trust: Vec<PathBuf>,
    /// `true` to add the files for PXE and the ISO.
    pub live: bool,
    /// Compression of these files.
    pub compression: Compression,
}

/// Error of a build.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// A program of the host failed.
    #[error(transparent)]
    Tool(#[from] tools::ToolError),
    /// `corebox` or `corebox-init` is unsuitable.
    #[error(transparent)]
    Program(#[from] program::ProgramError),
    /// A file operation failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// The layout is invalid, or a partition has no room for its content.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The Debian packages cannot be unpacked.
    #[error(transparent)]
    Tree(#[from] tree::TreeError),
    /// The lock file is invalid.
    #[error("cannot use packages.lock")]
    Lock(#[from] LockError),
    /// The archive no longer serves some of the locked packages.
    #[error(
        "the archive no longer serves {0} of the packages that packages.lock names\nhint: build \
         without `--locked`, or renew the lock with `cargo xtask lock`"
    )]
    NotLocked(usize),
    #[error("cannot use the key for updates")]
    UpdateKey(#[from] update_key::UpdateKeyError),
    #[error(transparent)]
    Usr(#[from] usr::UsrError),
    /// The placeholder for Docker cannot be created.
    #[error(transparent)]
    Extension(#[from] extension::ExtensionError),
    /// A file system cannot be created.
    #[error(transparent)]
    Filesystem(#[from] filesystems::FilesystemError),
    /// The hash tree cannot be created.
    #[error(transparent)]
    Verity(#[from] verity::VerityError),
    #[error(transparent)]
    Initrd(#[from] initrd::InitrdError),
    /// The kernel image cannot be created.
    #[error(transparent)]
    Uki(#[from] uki::UkiError),
    /// The EFI system partition cannot be created.
    #[error(transparent)]
    Esp(#[from] esp::EspError),
    #[error(transparent)]
    Grub(#[from] grub::GrubError),
    /// The files for PXE and the ISO cannot be created.
    #[error(transparent)]
    Live(#[from] live::LiveError),
    /// The partition table cannot be written.
    #[error(transparent)]
    Table(#[from] table::TableError),
    /// The packages do not contain exactly one kernel.
    #[error("the packages hold {0} kernels, not one")]
    Kernels(usize),
    #[error("cannot write the manifest")]
    Manifest(#[source] serde_json::Error),
}

/// State of one build.
struct Build<'a> {
    board: Board,
    request: &'a Request,
    progress: &'a Progress,
    layout: Layout,
    scratch: PathBuf,
    /// Public keys that the image trusts, in PEM.
    keys: String,
}

/// Returns the version of the OS: that of the program. A development build adds the number of
/// commits.
pub fn os_version() -> String {
    let version = env!("CARGO_PKG_VERSION");
    if !version.ends_with("-dev") {
        return version.to_owned();
    }
    format!("{version}.{}", history::count())
}

/// Writes the packages that the archive serves into the tracked lock of a board.
pub fn renew_lock(tree_cache: &Path, board: Board, progress: &Progress) -> Result<(), BuildError> {
    tools::check()?;
    let _reserved = tree::reserve(tree_cache, progress)?;
    let tracked = lock::tracked(board)?;
    let served = tree::fetch(tree_cache, board, progress)?.lock;
    let changes = served.changes_since(&tracked);
    for change in &changes {
        progress.say(&format!("  {change}"));
    }
    let path = lock::tracked_path(board);
    files::write(&path, served.to_string())?;
    progress.say(&format!("{}: {} packages changed", path.display(), changes.len()));
    Ok(())
}

/// Builds the image and the files beside it.
pub fn build(request: &Request, progress: &Progress) -> Result<(), BuildError> {
    tools::check()?;
    let board = program::check_static(&request.corebox)?;
    if program::check_static(&request.init)? != board {
        return Err(program::ProgramError::Board(request.init.clone()).into());
    }

    let _reserved = tree::reserve(&request.tree_cache, progress)?;
    let scratch = request.out.join("scratch");
    files::remove(&scratch)?;
    files::private_folder(&scratch)?;
    let keys = update_key::public(&request.update_key, &request.trust)?;
    let build = Build { board, request, progress, layout: layout::plan(board)?, scratch, keys };
    let tree = build.packages()?;
    let hash = build.usr(&tree)?;
    let (modules, init) = (build.kernel(&tree)?, build.init()?);
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let options = request.flavour.kernel_options(board, &cpuinfo);
    let cmdline = format!("usrhash={hash} {options}");
    build.uki(&tree, &modules, &init, &cmdline)?;
    build.disk(&tree, &hash)?;
    if request.live {
        let parts = live::Parts {
            tree: &tree,
            modules: &modules,
            init: &init,
            hash: &hash,
            options: &options,
            compression: request.compression,
        };
        progress.step("system for memory: the disk compressed into an initrd", || {
            live::make(&parts, &build.scratch, &request.out).map_err(BuildError::from)
        })?;
    }
    // The versions that need it know no other board.
    if board.is_default() {
        extension::placeholder(&request.version, &build.scratch, &request.out)?;
    }
    build.manifest(&hash, cmdline, &tree.lock)?;
    files::remove(&build.scratch)?;
    Ok(())
}

impl Build<'_> {
    fn out(&self, name: &str) -> PathBuf {
        self.request.out.join(name)
    }

    fn bytes(&self, name: &str) -> Result<u64, FileError> {
        Ok(manifest::describe(&self.out(name), Hashed::No)?.bytes)
    }

    /// Gets the packages, and writes their lock beside the image.
    fn packages(&self) -> Result<Tree, BuildError> {
        let (cache, progress) = (&self.request.tree_cache, self.progress);
        let tracked = lock::tracked(self.board)?;
        let mut tree = match self.request.packages {
            Packages::Kept => tree::get(cache, self.board, progress)?,
            Packages::Served => tree::fetch(cache, self.board, progress)?,
            Packages::Locked => match tree::cached(cache, self.board, progress)? {
                Some(cached) if cached.lock.changes_since(&tracked).is_empty() => cached,
                _ => tree::fetch(cache, self.board, progress)?,
            },
        };
        let changes = tree.lock.changes_since(&tracked).len();
        if changes > 0 {
            if self.request.packages == Packages::Locked {
                return Err(BuildError::NotLocked(changes));
            }
            progress.say(&format!("{changes} packages differ from the tracked packages.lock"));
        }
        // The same lock gives the same bytes, on any day.
        if self.request.packages == Packages::Locked && !tracked.date.is_empty() {
            tree.lock.date = tracked.date;
        }
        files::write(&self.out(lock::NAME), tree.lock.to_string())?;
        crate::licenses::write(&tree.lock, &tree.licenses, &self.out(""))?;
        Ok(tree)
    }

    fn usr(&self, tree: &Tree) -> Result<RootHash, BuildError> {
        let root = self.scratch.join("root");
        let (image, hashes) = (self.out("usr.erofs"), self.out("usr.verity"));
        let sources = Path::new(SOURCES);
        let flavour = sources.join("flavours").join(self.request.flavour.name()).join("rootfs");
        let mut overlays = vec![sources.join("rootfs")];
        overlays.extend(Some(flavour).filter(|folder| folder.is_dir()));
        let files = [
            ("usr/lib/os-release", os_release(&self.request.version, &tree.lock.date)),
            ("usr/share/coreos/release", release(&self.request.version, self.board)),
            ("usr/share/update_engine/update-payload-key.pub.pem", self.keys.clone()),
        ];
        let parts = usr::Parts {
            board: self.board,
            tree: &tree.root,
            docker: &tree.docker,
            firmware: &tree.firmware,
            overlays: &overlays,
            corebox: &self.request.corebox,
            files: &files,
        };
        self.progress.step("/usr: packages, rootfs and corebox assembled", || {
            usr::assemble(&parts, &root)
        })?;
        self.progress.step("/usr: file system made by mkfs.erofs", || {
            filesystems::erofs(&root.join("usr"), &image)
        })?;
        self.layout.partition("USR-A")?.check_room(self.bytes("usr.erofs")?)?;
        let hash = self.progress.step("/usr: hash tree made by veritysetup", || {
            files::remove(&hashes)?;
            verity::format(&image, &hashes).map_err(BuildError::from)
        })?;
        // veritysetup makes it private, but `omahad publish` reads it without root.
        files::set_mode(&hashes, 0o644)?;
        self.layout.partition("USR-A-VERITY")?.check_room(self.bytes("usr.verity")?)?;
        Ok(hash)
    }

    /// Copies the kernel out of the tree and returns the directory of its modules.
    fn kernel(&self, tree: &Tree) -> Result<PathBuf, BuildError> {
        let folder = tree.root.join("usr/lib/modules");
        let versions = files::names(&folder)?;
        let [version] = &versions[..] else {
            return Err(BuildError::Kernels(versions.len()));
        };
        let kernel = tree.root.join("boot").join(format!("vmlinuz-{version}"));
        files::copy(&kernel, &self.out("vmlinuz"), 0o644)?;
        Ok(folder.join(version))
    }

    /// Returns `corebox-init` without its symbols.
    fn init(&self) -> Result<Vec<u8>, BuildError> {
        let init = self.scratch.join("init");
        files::copy(&self.request.init, &init, 0o755)?;
        tools::objcopy(self.board, ["--strip-all", &init.display().to_string()])?;
        Ok(files::read(&init)?)
    }

    fn uki(
        &self,
        tree: &Tree,
        modules: &Path,
        init: &[u8],
        cmdline: &str,
    ) -> Result<(), BuildError> {
        let (image, initrd, kernel) =
            (self.out("corebox.efi"), self.out("initrd"), self.out("vmlinuz"));
        self.progress.step("initrd: corebox-init and its modules", || {
            let archive = initrd::make(init, (modules, tree), &[], &self.scratch)?;
            files::write(&initrd, archive).map_err(BuildError::from)
        })?;
        files::write(&self.out("cmdline"), cmdline)?;
        let parts = uki::Parts {
            board: self.board,
            stub: &tree
                .root
                .join(format!("{EFI_PROGRAMS}/linux{}.efi.stub", self.board.uefi_name())),
            os_release: UKI_OS_RELEASE,
            cmdline,
            initrd: &initrd,
            kernel: &kernel,
        };
        self.progress.step("UKI: stub, kernel, initrd and command line joined by objcopy", || {
            uki::make(&parts, &self.scratch, &image).map_err(BuildError::from)
        })
    }

    /// Creates the disk. ROOT and OEM are created at their position, because copying them would
    /// mean reading large holes. The ESP is copied, because mkfs.vfat does not support an offset.
    fn disk(&self, tree: &Tree, hash: &RootHash) -> Result<(), BuildError> {
        let path = self.out("corebox.img");
        let mut disk = files::sparse(&path, self.layout.bytes)?;
        let esp = self.scratch.join("EFI-SYSTEM");
        self.esp(tree, &esp)?;
        self.progress.step("OEM and ROOT: made empty by mke2fs", || {
            ["OEM", "ROOT"].into_iter().try_for_each(|label| {
                filesystems::ext4(self.layout.partition(label)?, &path).map_err(BuildError::from)
            })
        })?;
        self.progress.step("disk: ESP, /usr, its hash tree and the partition table written", || {
            let (usr, hashes) = (self.out("usr.erofs"), self.out("usr.verity"));
            for (label, path) in [("EFI-SYSTEM", &esp), ("USR-A", &usr), ("USR-A-VERITY", &hashes)]
            {
                files::copy_into(&disk, self.layout.partition(label)?.offset, path)?;
            }
            table::write(&mut disk, &self.layout, hash)?;
            if self.board != Board::Amd64 {
                return Ok(());
            }
            let partition = self.layout.partition("BIOS-BOOT")?;
            grub::install(tree, (&disk, &path), partition, &self.scratch).map_err(BuildError::from)
        })
    }

    fn esp(&self, tree: &Tree, out: &Path) -> Result<(), BuildError> {
        let name = format!("corebox-{GENERATION}-{}.efi", self.request.version);
        let contents = esp::Contents {
            board: self.board,
            loader: &tree
                .root
                .join(format!("{EFI_PROGRAMS}/systemd-boot{}.efi", self.board.uefi_name())),
            uki: &self.out("corebox.efi"),
            uki_name: &name,
        };
        let partition = self.layout.partition("EFI-SYSTEM")?;
        partition.check_room(esp::bytes_needed(self.bytes("corebox.efi")?))?;
        self.progress.step("ESP: systemd-boot and the UKI copied by mtools", || {
            esp::make(&contents, partition.bytes, &self.scratch, out).map_err(BuildError::from)
        })
    }

    fn manifest(&self, hash: &RootHash, cmdline: String, lock: &Lock) -> Result<(), BuildError> {
        let hashed = ["corebox.efi", "vmlinuz", "initrd", "usr.erofs", "usr.verity"];
        let names = hashed.map(|name| (name, Hashed::Yes)).into_iter();
        let products = self.progress.step("manifest: every file hashed", || {
            names
                .chain([("corebox.img", Hashed::No)])
                .map(|(name, hashed)| {
                    Ok((name.to_owned(), manifest::describe(&self.out(name), hashed)?))
                })
                .collect::<Result<BTreeMap<_, _>, FileError>>()
        })?;
        let stored = products["corebox.img"].stored_bytes;
        let manifest = Manifest {
            version: self.request.version.clone(),
            board: self.board,
            flavour: self.request.flavour.name().to_owned(),
            root_hash: hash.to_string(),
            cmdline,
            files: products,
            packages: lock.versions(),
            packages_date: lock.date.clone(),
            commit: history::commit(),
            keys: self.keys.clone(),
        };
        let path = self.out("manifest.json");
        let file = File::create(&path).map_err(files::failed("write", &path))?;
        serde_json::to_writer_pretty(&file, &manifest).map_err(BuildError::Manifest)?;
        writeln!(&file).map_err(files::failed("write", &path))?;
        let mebibytes = stored >> 20;
        let image = self.out("corebox.img");
        self.progress.say(&format!("{} is ready: {mebibytes} MiB on disk", image.display()));
        Ok(())
    }
}

/// os-release of the kernel image, shown by systemd-boot. Without a version in it, the file name
/// decides which image is newer.
const UKI_OS_RELEASE: &str = "ID=corebox\nNAME=\"CoreBox OS\"\nPRETTY_NAME=\"CoreBox OS\"\n";

/// Returns the os-release of the running system.
fn os_release(version: &str, packages_date: &str) -> String {
    format!(
        "ID=corebox\nNAME=\"CoreBox OS\"\nPRETTY_NAME=\"CoreBox OS {version}\"\n\
         VERSION=\"{version}\"\nVERSION_ID=\"{version}\"\nANSI_COLOR=\"1;36\"\n\
         {PACKAGES_DATE}={packages_date}\n"
    )
}

/// Returns the file that describes the system to the update engine.
fn release(version: &str, board: Board) -> String {
    let board = board.coreos_name();
    format!(
        "COREOS_RELEASE_VERSION={version}\nCOREOS_RELEASE_BOARD={board}\n\
         COREOS_RELEASE_APPID={APP_ID}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn os_version_has_no_plus_sign() {
        let version = os_version();
        assert!(version.starts_with(env!("CARGO_PKG_VERSION")), "{version}");
        assert!(!version.contains('+'), "boot counters use it: {version}");
    }

    #[test]
    fn lab_adds_only_options_for_the_emulator() {
        let added = |cpuinfo| {
            let production = Flavour::Production.kernel_options(Board::Amd64, cpuinfo);
            Flavour::Lab
                .kernel_options(Board::Amd64, cpuinfo)
                .strip_prefix(&production)
                .unwrap()
                .to_owned()
        };
        let constant = added("flags\t\t: fpu constant_tsc\nbogomips\t: 4890.80\n");
        assert_eq!(constant, " tsc=reliable tsc_early_khz=2445400 no_timer_check norandmaps");
        let other = added("flags\t\t: fpu\nbogomips\t: 4890.80\n");
        assert_eq!(other, " tsc=unstable clocksource=hpet no_timer_check norandmaps");
    }
}
