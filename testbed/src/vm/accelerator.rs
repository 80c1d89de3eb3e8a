//! Choice between KVM and emulation. On some hosts `/dev/kvm` opens and guests hang, so a probe boot decides.

use std::fs::{self, File};
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use base::board::Board;

use super::{drive, firmware, image, qemu, uefi};
use crate::error::{LabError, chain};
use crate::process::Lifetime;
use crate::progress::say;
use crate::wait;

/// Environment variable that skips the probe: `kvm` or `tcg`.
const VARIABLE: &str = "COREBOX_ACCEL";
/// Timeout for the probe boot with KVM.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);
/// Console line that shows that the firmware, the kernel and the first program have run.
const BOOTED: &str = "corebox-init: /usr is";

/// QEMU's way of running the guest's CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accelerator {
    /// Hardware virtualization.
    Kvm,
    /// Emulation.
    Tcg,
}

impl Accelerator {
    /// Returns the choice of this process. The first call makes and prints it, with its files in `dir`.
    pub(super) fn chosen(dir: &Path) -> Result<Self, LabError> {
        static CHOSEN: OnceLock<Accelerator> = OnceLock::new();
        let demanded = match std::env::var(VARIABLE).as_deref() {
            Ok("kvm") => Some(Self::Kvm),
            Ok("tcg") => Some(Self::Tcg),
            Ok(other) => {
                return Err(LabError::Missing(format!(
                    "{VARIABLE} is `{other}`, not `kvm` or `tcg`"
                )));
            }
            Err(_) => None,
        };
        Ok(demanded.unwrap_or_else(|| *CHOSEN.get_or_init(|| Self::choose(dir))))
    }

    fn choose(dir: &Path) -> Self {
        let device = Path::new("/dev/kvm");
        let opened = File::options().read(true).write(true).open(device);
        let opened = opened.map_err(LabError::file("open", device));
        if let Err(error) = opened.and_then(|_| Self::Kvm.probe(dir, PROBE_TIMEOUT)) {
            say(&format!("virtual machines are emulated, as KVM does not work: {}", chain(&error)));
            return Self::Tcg;
        }
        say("virtual machines use KVM");
        Self::Kvm
    }

    /// Boots the image, without a network, until its initrd has mounted `/usr`.
    pub fn probe(self, dir: &Path, timeout: Duration) -> Result<(), LabError> {
        const MEMORY_MIB: u32 = 512;
        let log = dir.join("probe.log");
        let mut qemu = qemu(Board::OWN)
            .args(self.arguments(Board::OWN, MEMORY_MIB))
            .args(["-snapshot", "-no-reboot", "-serial", "stdio"])
            .args(drive("disk", &format!("file={},format=raw", image()?.display()), ",bootindex=0"))
            .args(uefi(Board::OWN, firmware(Board::OWN)[1], &[]))
            .start(Lifetime::Owned, &log)?;
        wait::until("the probe boot", timeout, || {
            let console = fs::read(&log).unwrap_or_default();
            let has_booted = String::from_utf8_lossy(&console).contains(BOOTED);
            (has_booted || qemu.ended().is_some()).ok_or("the guest hangs")
        })?;
        qemu.check()
    }

    /// Returns QEMU's arguments for the CPU and the memory.
    pub(super) fn arguments(self, board: Board, memory_mib: u32) -> Vec<String> {
        let model = match board {
            Board::Amd64 => "qemu64",
            Board::Arm64 => "neoverse-n1",
        };
        let cpu = match self {
            Self::Kvm => "-accel kvm -cpu host".to_owned(),
            // A full cache of translated code is emptied. Large machines run large programs.
            Self::Tcg => {
                format!("-accel tcg,thread=multi,tb-size={} -cpu {model}", memory_mib * 2 / 3)
            }
        };
        format!("{cpu} -m {memory_mib}").split(' ').map(str::to_owned).collect()
    }
}
