//! Virtual machines that boot the image with firmware, disk and serial console, like a server.
//!
//! ```text
//!   corebox.img (read-only) ◀── disk.qcow2   changes of this machine
//!   config        its cloud-config and our ssh key, and config.img of them: a disk or a CD-ROM
//!   vars.fd                                  variables of the firmware
//!   console.log   qmp                        console output; QEMU's control socket
//! ```

mod accelerator;
pub mod config_drive;
mod qmp;
pub mod stock;

pub use accelerator::Accelerator;
pub use config_drive::Drive;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::board::Board;
use serde_json::json;

use crate::error::LabError;
use crate::lab::Lab;
use crate::machine::Machine;
use crate::process::{Program, RunningProgram};
use crate::ssh::Ssh;

/// Timeout for a step that needs only the host's disk.
const QUICK: Duration = Duration::from_mins(1);

/// Returns QEMU with the hardware that all machines of a board have.
fn qemu(board: Board) -> Program {
    let model = match board {
        Board::Amd64 => "q35",
        Board::Arm64 => "virt,gic-version=3",
    };
    let common = "-nodefaults -no-user-config -display none -device virtio-rng-pci";
    Program::line(&format!("qemu-system-{} -M {model} {common}", board.cpu()))
}

/// Returns the code and the first variables of Debian's firmware for a board.
const fn firmware(board: Board) -> [&'static str; 2] {
    match board {
        Board::Amd64 => ["/usr/share/OVMF/OVMF_CODE_4M.fd", "/usr/share/OVMF/OVMF_VARS_4M.fd"],
        Board::Arm64 => ["/usr/share/AAVMF/AAVMF_CODE.fd", "/usr/share/AAVMF/AAVMF_VARS.fd"],
    }
}

/// Hardware and configuration of a virtual machine.
#[derive(Debug, Clone)]
pub struct Spec {
    /// Number, which determines name and addresses.
    pub number: u8,
    pub board: Board,
    /// Cloud-config on the config drive. Without one there is no config drive.
    pub user_data: Option<String>,
    /// Manufacturer in the firmware's tables, by which a system recognises its cloud.
    pub vendor: Option<String>,
    /// Kind of config drive.
    pub drive: Drive,
    /// Number of additional, empty CD-ROM drives, five at most.
    pub trays: u8,
    /// Disk with an operating system, by default the image under test.
    pub disk: Option<PathBuf>,
    /// Space that is added to that disk, in GiB.
    pub disk_growth_gib: u32,
    /// Additional disks: raw images, `/dev/disk/by-id/virtio-extra1` and so on.
    pub extra_disks: Vec<PathBuf>,
    /// Memory in MiB.
    pub memory: u32,
    /// CPUs: two for a single machine, one if several machines share the host.
    pub processors: u8,
    pub boot: Boot,
    /// Firmware. A kernel that QEMU loads always has a BIOS.
    pub firmware: Firmware,
    /// `false` for a machine without a serial port, and so without a log of its console.
    pub has_serial_port: bool,
    /// Further arguments of QEMU.
    pub devices: Vec<String>,
}

/// Firmware of a virtual machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Firmware {
    /// OVMF.
    Uefi,
    /// `SeaBIOS`.
    Bios,
}

impl Spec {
    /// Creates the specification of a machine that boots from its disk.
    #[must_use]
    pub fn new(number: u8, user_data: &str) -> Self {
        Self {
            number,
            board: Board::OWN,
            user_data: Some(user_data.to_owned()),
            vendor: None,
            drive: Drive::Disk,
            trays: 0,
            disk: None,
            disk_growth_gib: 0,
            extra_disks: Vec::new(),
            memory: 768,
            processors: 1,
            boot: Boot::Disk,
            firmware: Firmware::Uefi,
            has_serial_port: true,
            devices: Vec::new(),
        }
    }

    /// Like [`Self::new`], with the memory and the disk for an application and its database.
    #[must_use]
    pub fn large(number: u8, user_data: &str) -> Self {
        Self { memory: 2048, disk_growth_gib: 8, ..Self::new(number, user_data) }
    }

    /// Adds a CD-ROM to a machine whose config drive is none. `options` are those of its device.
    pub fn add_cdrom(&mut self, image: &Path, options: &str) {
        let drive = format!("if=none,id=cd,file={},format=raw,readonly=on", image.display());
        let device = format!("ide-cd,drive=cd,bus=ide.0{options}");
        self.devices.extend(["-drive".to_owned(), drive, "-device".to_owned(), device]);
    }
}

/// Boot method of a virtual machine.
#[derive(Debug, Clone)]
pub enum Boot {
    /// Firmware, boot loader, kernel.
    Disk,
    /// As from the disk, but by PXE while the disk is blank.
    Network,
    /// In the order of the firmware's own variables, which may name any disk and PXE.
    Variables,
    /// QEMU loads the kernel.
    Kernel {
        kernel: PathBuf,
        initrd: PathBuf,
        /// Whole kernel command line.
        append: String,
    },
}

/// Virtual machine.
#[derive(Debug)]
pub struct Vm {
    name: String,
    spec: Spec,
    dir: PathBuf,
    qmp: PathBuf,
    tap: String,
    lab: crate::lab::LabContext,
    qemu: Option<RunningProgram>,
    ssh: Ssh,
}

impl Vm {
    /// Creates the disks of a machine, without starting it.
    pub fn create(lab: &Lab, spec: Spec) -> Result<Self, LabError> {
        let name = format!("node{}", spec.number);
        let dir = lab.folder(&name)?;
        let image = spec.disk.clone().map_or_else(image, Ok)?;
        let disk = dir.join("disk.qcow2");
        Program::line("qemu-img create -q -f qcow2 -F raw -b").arg(&image).arg(&disk).run(QUICK)?;
        if spec.disk_growth_gib > 0 {
            let growth = format!("+{}G", spec.disk_growth_gib);
            Program::line("qemu-img resize").arg(&disk).arg(growth).run(QUICK)?;
        }
        let vars = dir.join("vars.fd");
        fs::copy(firmware(spec.board)[1], &vars).map_err(LabError::file("write", &vars))?;
        if let Some(user_data) = &spec.user_data {
            let (folder, image) = (dir.join("config"), dir.join("config.img"));
            config_drive::write(&folder, &name, user_data, lab.key().public())?;
            match spec.drive {
                Drive::Disk => config_drive::disk(&image, &folder)?,
                Drive::Cdrom => config_drive::cdrom(&image, &folder, "config-2")?,
                Drive::Folder => {}
            }
        }
        let tap = lab.net().tap(spec.number)?;
        let qmp = lab.sockets().join(format!("{name}.qmp"));
        let ssh = lab.ssh(spec.number);
        Ok(Self { name, spec, dir, qmp, tap, lab: lab.shared(), qemu: None, ssh })
    }

    /// Returns one of the additional CD-ROM drives, counted from 1.
    #[must_use]
    pub fn tray(&self, number: u8) -> Tray {
        Tray { dir: self.dir.join(tray_id(number)), qmp: self.qmp.clone(), id: tray_id(number) }
    }

    fn program(&self, accelerator: Accelerator) -> Program {
        let at = |file: &str| self.dir.join(file).display().to_string();
        let hardware = crate::net::Net::hardware(self.spec.number);
        // With a boot index, the firmware would prefer the disk to the kernel that QEMU loaded.
        let (first, card) = match self.spec.boot {
            Boot::Disk => (",bootindex=0", "romfile="),
            Boot::Network => (",bootindex=0", "bootindex=1"),
            Boot::Variables | Boot::Kernel { .. } => ("", "romfile="),
        };
        let board = self.spec.board;
        let mut program = qemu(board)
            .args(accelerator.arguments(board, self.spec.memory))
            .args(["-name", &self.name])
            .args(["-smp", &self.spec.processors.to_string()])
            .args(["-pidfile", &at("qemu.pid")])
            .args(["-qmp", &format!("unix:{},server=on,wait=off", self.qmp.display())])
            .args(["-chardev", &format!("file,id=console,append=on,path={}", at("console.log"))])
            .args(["-serial", if self.spec.has_serial_port { "chardev:console" } else { "none" }])
            .args(drive("disk", &format!("file={},format=qcow2", at("disk.qcow2")), first))
            .args(["-netdev", &format!("tap,id=net,ifname={},script=no,downscript=no", self.tap)])
            .args(["-device", &format!("virtio-net-pci,netdev=net,{card},mac={hardware}")]);
        if self.spec.user_data.is_some() {
            let config = format!("file={},format=raw,readonly=on", at("config.img"));
            program = match self.spec.drive {
                Drive::Disk => program.args(drive("config", &config, "")),
                Drive::Cdrom => program
                    .args(["-drive", &format!("if=none,id=config,{config}")])
                    .args(["-device", "ide-cd,drive=config,bus=ide.0"]),
                Drive::Folder => {
                    let folder = format!("local,id=config,path={}", at("config"));
                    program
                        .args(["-fsdev", &format!("{folder},security_model=none,readonly=on")])
                        .args(["-device", "virtio-9p-pci,fsdev=config,mount_tag=config-2"])
                }
            };
        }
        for (number, disk) in (1..).zip(&self.spec.extra_disks) {
            let id = format!("extra{number}");
            // The image under test may be one of them, and is the base of each machine's disk, too.
            let file = format!("file.filename={},file.locking=off", disk.display());
            let file = format!("format=raw,file.driver=file,{file}");
            program = program.args(drive(&id, &file, &format!(",serial={id}")));
        }
        for number in 1..=self.spec.trays {
            let device = format!("ide-cd,id={},bus=ide.{number}", tray_id(number));
            program = program.args(["-device", &device]);
        }
        if let Some(vendor) = &self.spec.vendor {
            program = program.args(["-smbios", &format!("type=1,manufacturer={vendor}")]);
        }
        program = program.args(&self.spec.devices);
        match &self.spec.boot {
            Boot::Disk | Boot::Network if self.spec.firmware == Firmware::Bios => program,
            Boot::Disk => program.args(uefi(board, &at("vars.fd"), &["IPv4", "IPv6"])),
            Boot::Network | Boot::Variables => program.args(uefi(board, &at("vars.fd"), &["IPv6"])),
            Boot::Kernel { kernel, initrd, append } => program
                .arg("-kernel")
                .arg(kernel)
                .arg("-initrd")
                .arg(initrd)
                .args(["-append", append]),
        }
    }
}

/// CD-ROM drive of a machine.
#[derive(Debug, Clone)]
pub struct Tray {
    dir: PathBuf,
    qmp: PathBuf,
    id: String,
}

impl Tray {
    /// Inserts a CD-ROM with this label and these files, given by path and text.
    pub fn insert(&self, label: &str, files: &[(&str, &str)]) -> Result<(), LabError> {
        for (name, text) in files {
            let path = self.dir.join(name);
            let written = fs::create_dir_all(path.parent().unwrap_or(&self.dir));
            written
                .and_then(|()| fs::write(&path, text))
                .map_err(LabError::file("write", &path))?;
        }
        let medium = self.dir.with_extension("iso");
        config_drive::cdrom(&medium, &self.dir, label)?;
        let arguments = json!({ "id": self.id, "filename": medium, "format": "raw" });
        qmp::execute(&self.qmp, "blockdev-change-medium", &arguments).map(drop)
    }
}

fn tray_id(number: u8) -> String {
    format!("tray{number}")
}

impl Machine for Vm {
    fn name(&self) -> &str {
        &self.name
    }

    fn number(&self) -> u8 {
        self.spec.number
    }

    fn power_on(&mut self) -> Result<(), LabError> {
        let is_own = self.spec.board == Board::OWN;
        let accelerator = if is_own { Accelerator::chosen(&self.dir)? } else { Accelerator::Tcg };
        let program = self.program(accelerator).inside(self.lab.namespace());
        self.qemu = Some(program.start(self.lab.lifetime(), &self.dir.join("qemu.log"))?);
        Ok(())
    }

    fn kill(&mut self) {
        if let Some(mut qemu) = self.qemu.take() {
            qemu.kill();
        }
        self.ssh.disconnect();
    }

    fn shut_down(&mut self, limit: Duration) -> Result<(), LabError> {
        if let Some(qemu) = &mut self.qemu {
            qmp::execute(&self.qmp, "system_powerdown", &json!({}))?;
            qemu.wait(limit)?;
        }
        self.kill();
        Ok(())
    }

    fn is_on(&mut self) -> bool {
        self.qemu.as_mut().is_some_and(|qemu| qemu.ended().is_none())
    }

    fn ssh(&self) -> &Ssh {
        &self.ssh
    }

    fn console(&self) -> PathBuf {
        self.dir.join("console.log")
    }
}

/// Path of the disk image under test, which `cargo xtask` passes in `COREBOX_IMAGE`.
pub fn image() -> Result<PathBuf, LabError> {
    let folder = image_folder()?;
    let image = folder.join("corebox.img");
    // QEMU resolves a backing file relative to the overlay's directory.
    image.canonicalize().map_err(LabError::file("find", &image))
}

/// Directory with all results of the image build.
pub fn image_folder() -> Result<PathBuf, LabError> {
    crate::from_xtask("COREBOX_IMAGE")
}

/// Returns the lab's kernel options for an emulator, which another system needs too.
pub fn emulator_options() -> Result<String, LabError> {
    let path = image_folder()?.join("cmdline");
    let all = fs::read_to_string(&path).map_err(LabError::file("read", &path))?;
    Ok(all[all.find("tsc=").unwrap_or(all.len())..].trim().to_owned())
}

/// Path of the private key whose updates the images of the lab accept.
#[must_use]
pub fn update_key() -> PathBuf {
    crate::lab::root().with_file_name("update-key.pem")
}

/// Arguments for a drive. `device` has additional device options.
fn drive(id: &str, file: &str, device: &str) -> [String; 4] {
    [
        "-drive".to_owned(),
        format!("if=none,id={id},cache=unsafe,discard=unmap,{file}"),
        "-device".to_owned(),
        format!("virtio-blk-pci,drive={id}{device}"),
    ]
}

/// Arguments for UEFI. It does not boot from the network by the protocols in `without`.
fn uefi(board: Board, vars: &str, without: &[&str]) -> Vec<String> {
    let off = |protocol| {
        ["-fw_cfg".to_owned(), format!("name=opt/org.tianocore/{protocol}PXESupport,string=n")]
    };
    let flash = [
        "-drive".to_owned(),
        format!("if=pflash,unit=0,format=raw,readonly=on,file={}", firmware(board)[0]),
        "-drive".to_owned(),
        format!("if=pflash,unit=1,format=raw,file={vars}"),
    ];
    without.iter().flat_map(off).chain(flash).collect()
}
