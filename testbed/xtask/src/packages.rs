//! Installs missing Debian packages. A package is missing if one of its files does not exist.

use std::path::Path;

use crate::board::Board;
use crate::mirror::{self, KEYRING};
use crate::run::{Failure, Invocation, root, say};
use crate::sudo::{has_root, is_root};
use crate::{build, labs, lints};

/// Hint for a host that cannot run the lab.
const WITHOUT_NEEDS: &str = "`cargo xtask up --local` needs neither root nor packages";

/// Programs that the quick suites call, besides those of every Linux.
const TOOLS: [&str; 3] = ["curl", "ssh-keygen", "setpriv"];

/// Oldest Node.js for npm's client. `testbed/clients/package.json` has the same.
const NODE: u32 = 26;

/// Need of a verb or a suite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// Network of the test cluster, and ssh.
    Network,
    /// Config drives.
    Drives,
    /// Virtual machines.
    Machines,
    /// Those of a certain board.
    MachinesOf(Board),
    /// C compiler and linker for a board.
    Compiler(Board),
    /// Installer of Python's packages.
    Pip,
    /// Boots by PXE, drives of cloud-init, and the disk of a rented server.
    Platforms,
    /// Way from a lab to the internet.
    Gateway,
    /// Container nodes alone.
    Containers,
    /// Container nodes, and the servers that their tests use.
    Nodes,
    /// Image builder.
    Image,
    /// Compressed images, and a check of their signatures.
    Dist,
    /// Keys and hashes of a feed, and a check of its URL.
    Feed,
    /// A check of units, and an overlay in which they run.
    Systemd,
    /// Plain web server for a feed.
    FileServer,
    /// Signatures for a mirror of Debian in the lab.
    Mirror,
    /// Uploads to a bucket or another computer.
    Rclone,
    /// Uploads to a release page.
    GitHub,
    /// TPM for virtual machines.
    Tpm,
    /// Browser for pages.
    Browser,
    /// Downloads from Debian's archive.
    Archive,
    /// Speed of networks.
    Speed,
    /// Speed of load balancers.
    Proxies,
    /// Container plugins of Debian.
    Plugins,
    /// Dropped packets and failing system calls.
    Faults,
    /// Peers of Ignition: its programs and their `sgdisk`, a server with TLS, and a measure of memory.
    Ignition,
    /// A builder of images and the peer of rkt, with the programs that both call.
    Podman,
    /// A file system that clones files.
    Xfs,
    /// Kubernetes, Gitea and an S3 server for the lab. They need micromamba, which Debian does not have.
    CondaForge,
    /// User namespaces that reach the checkout.
    Sandbox,
    /// Package managers for the third-party etcd clients.
    Clients,
    /// Tools for the root file system.
    Ext4,
    /// The programs of [`TOOLS`], from any distribution. They are not installed.
    Tools,
    /// Clippy and rustfmt in the project's version of Rust.
    Lints,
    /// Name servers that take updates, and their clients.
    NameServers,
    /// A receiver of logs.
    Syslog,
    /// Linter of the shipped shell scripts.
    Shellcheck,
    /// No cluster of `try` or `up` runs.
    NoLab,
}

impl Need {
    /// Returns the packages, each with one of its files.
    #[expect(clippy::too_many_lines, reason = "it is one table")]
    fn packages(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Network => &[
                ("iproute2", "/usr/bin/ip"),
                ("dnsmasq-base", "/usr/sbin/dnsmasq"),
                ("openssh-client", "/usr/bin/ssh"),
                ("iputils-ping", "/usr/bin/ping"),
            ],
            Self::Drives => &[
                ("mtools", "/usr/bin/mcopy"),
                ("dosfstools", "/usr/sbin/mkfs.vfat"),
                ("genisoimage", "/usr/bin/genisoimage"),
            ],
            Self::Machines => Self::MachinesOf(Board::OWN).packages(),
            Self::Compiler(Board::Amd64) => &[
                ("gcc-x86-64-linux-gnu", "/usr/bin/x86_64-linux-gnu-gcc"),
                ("libc6-dev-amd64-cross", "/usr/x86_64-linux-gnu/lib/libc.a"),
            ],
            Self::Compiler(Board::Arm64) => &[
                ("gcc-aarch64-linux-gnu", "/usr/bin/aarch64-linux-gnu-gcc"),
                ("libc6-dev-arm64-cross", "/usr/aarch64-linux-gnu/lib/libc.a"),
            ],
            Self::Pip => &[("python3-pip", "/usr/bin/pip3")],
            Self::MachinesOf(Board::Arm64) => &[
                ("qemu-system-arm", "/usr/bin/qemu-system-aarch64"),
                ("qemu-utils", "/usr/bin/qemu-img"),
                ("qemu-efi-aarch64", "/usr/share/AAVMF/AAVMF_CODE.fd"),
                ("curl", "/usr/bin/curl"),
            ],
            Self::MachinesOf(Board::Amd64) => &[
                ("qemu-system-x86", "/usr/bin/qemu-system-x86_64"),
                ("qemu-utils", "/usr/bin/qemu-img"),
                ("ovmf", "/usr/share/OVMF/OVMF_CODE_4M.fd"),
                // Fills the registry.
                ("curl", "/usr/bin/curl"),
            ],
            Self::Platforms => &[
                ("cloud-image-utils", "/usr/bin/cloud-localds"),
                ("ipxe", "/usr/lib/ipxe/snponly.efi"),
                ("fdisk", "/usr/sbin/sfdisk"),
            ],
            Self::Gateway => {
                &[("slirp4netns", "/usr/bin/slirp4netns"), ("nftables", "/usr/sbin/nft")]
            }
            Self::Syslog => &[("rsyslog", "/usr/sbin/rsyslogd")],
            Self::NameServers => {
                &[("bind9", "/usr/sbin/named"), ("bind9-dnsutils", "/usr/bin/dig")]
            }
            Self::Containers => &[("systemd-container", "/usr/bin/systemd-nspawn")],
            Self::Nodes => &[
                ("systemd-container", "/usr/bin/systemd-nspawn"),
                ("erofs-utils", "/usr/bin/fsck.erofs"),
                // These fill the registries.
                ("curl", "/usr/bin/curl"),
                ("skopeo", "/usr/bin/skopeo"),
                ("openssl", "/usr/bin/openssl"),
                // CA for vulcand's certificates.
                ("pebble", "/usr/bin/pebble"),
            ],
            Self::Image => &[
                ("debian-archive-keyring", KEYRING),
                ("mmdebstrap", "/usr/bin/mmdebstrap"),
                ("systemd", "/usr/bin/systemd-sysusers"),
                ("curl", "/usr/bin/curl"),
                ("erofs-utils", "/usr/bin/mkfs.erofs"),
                ("cryptsetup-bin", "/usr/sbin/veritysetup"),
                ("mtools", "/usr/bin/mcopy"),
                ("dosfstools", "/usr/sbin/mkfs.vfat"),
                ("e2fsprogs", "/usr/sbin/mke2fs"),
                ("binutils", "/usr/bin/objcopy"),
                ("kmod", "/usr/sbin/depmod"),
                ("squashfs-tools", "/usr/bin/mksquashfs"),
                ("xorriso", "/usr/bin/xorriso"),
                ("xz-utils", "/usr/bin/xz"),
            ],
            Self::Dist => &[
                ("zstd", "/usr/bin/zstd"),
                ("qemu-utils", "/usr/bin/qemu-img"),
                ("openssl", "/usr/bin/openssl"),
            ],
            Self::Feed => {
                &[("curl", "/usr/bin/curl"), ("jq", "/usr/bin/jq"), ("openssl", "/usr/bin/openssl")]
            }
            Self::Systemd => &[("systemd", "/usr/bin/systemd-analyze")],
            Self::FileServer => &[("busybox", "/bin/busybox")],
            Self::Mirror => &[("gpg", "/usr/bin/gpg"), ("gpg-agent", "/usr/bin/gpg-agent")],
            Self::Rclone => &[("rclone", "/usr/bin/rclone")],
            Self::GitHub => &[("gh", "/usr/bin/gh")],
            Self::Tpm => &[("swtpm", "/usr/bin/swtpm")],
            Self::Browser => &[
                ("chromium", "/usr/bin/chromium"),
                ("chromium-driver", "/usr/bin/chromedriver"),
                ("fonts-dejavu-core", "/usr/share/fonts/truetype/dejavu/DejaVuSans.ttf"),
            ],
            Self::Archive => {
                &[("debian-archive-keyring", KEYRING), ("mmdebstrap", "/usr/bin/mmdebstrap")]
            }
            Self::Shellcheck => &[("shellcheck", "/usr/bin/shellcheck")],
            Self::Speed => &[("iperf3", "/usr/bin/iperf3")],
            Self::Proxies => &[
                ("wrk", "/usr/bin/wrk"),
                ("nghttp2-client", "/usr/bin/h2load"),
                ("nginx", "/usr/sbin/nginx"),
                ("haproxy", "/usr/sbin/haproxy"),
            ],
            Self::Plugins => &[
                ("containernetworking-plugins", "/usr/lib/cni/bridge"),
                ("iptables", "/usr/sbin/iptables-nft"),
            ],
            Self::Faults => &[("nftables", "/usr/sbin/nft"), ("strace", "/usr/bin/strace")],
            Self::Ignition => &[
                ("ignition", "/usr/bin/ignition-validate"),
                ("openssl", "/usr/bin/openssl"),
                ("time", "/usr/bin/time"),
                ("gdisk", "/usr/sbin/sgdisk"),
                ("fdisk", "/usr/sbin/sfdisk"),
                ("eatmydata", "/usr/bin/eatmydata"),
            ],
            Self::Xfs => &[("xfsprogs", "/usr/sbin/mkfs.xfs")],
            Self::Podman => &[
                ("podman", "/usr/bin/podman"),
                ("crun", "/usr/bin/crun"),
                ("tini", "/usr/bin/tini-static"),
            ],
            Self::Ext4 => &[("e2fsprogs", "/usr/sbin/mke2fs")],
            Self::CondaForge | Self::Sandbox | Self::Tools | Self::Lints | Self::NoLab => &[],
            Self::Clients => &[
                // Serves the SRV records of a cluster.
                ("dnsmasq-base", "/usr/sbin/dnsmasq"),
                ("iproute2", "/usr/bin/ip"),
                ("zstd", "/usr/bin/zstd"),
                ("python3-pip", "/usr/bin/pip3"),
                ("python3-setuptools", "/usr/lib/python3/dist-packages/setuptools"),
                ("protobuf-compiler", "/usr/bin/protoc"),
                // Well-known types, which `protobuf-compiler` only recommends.
                ("libprotobuf-dev", "/usr/include/google/protobuf/descriptor.proto"),
            ],
        }
    }
}

/// Meets these needs, or fails at once with the remedy.
pub(crate) fn ensure(needs: &[Need]) -> Result<(), Failure> {
    if let Some(why) = unmet(needs) {
        return Err(Failure::First(why));
    }
    install(needs)?;
    if needs.contains(&Need::Image) {
        mirror::write_sources("trixie", &build::trees())?;
    }
    Ok(())
}

/// Installs missing packages.
fn install(needs: &[Need]) -> Result<(), Failure> {
    let missing = missing(needs);
    if missing.is_empty() {
        return Ok(());
    }

    say(&format!("installing missing packages: {}", missing.join(" ")));
    let update = Invocation::line("apt-get update -qq").privileged().run();
    let installed = update.and_then(|()| {
        // The versions are determined again, because the package lists are up to date only now.
        let packages = missing.iter().map(|package| pinned(package));
        Invocation::line("apt-get install -y -qq --no-install-recommends --allow-downgrades")
            .args(packages)
            .env("DEBIAN_FRONTEND", "noninteractive")
            .privileged()
            .run()
    });
    installed.map_err(|_| Failure::First(format!("could not install them; {}", remedy(&missing))))
}

fn remedy(missing: &[&str]) -> String {
    let sudo = if is_root() { "" } else { "sudo " };
    let packages: Vec<_> = missing.iter().map(|package| pinned(package)).collect();
    let install = "apt-get install -y --no-install-recommends --allow-downgrades";
    format!("run\n\n  {sudo}{install} {}\n", packages.join(" "))
}

/// Returns the reason if this user cannot meet a need by installing packages.
pub(crate) fn unmet(needs: &[Need]) -> Option<String> {
    let missing = missing(needs);
    if !missing.is_empty() && !Path::new("/usr/bin/apt-get").exists() {
        return Some(format!("it needs `apt-get`, as on Debian or Ubuntu\nhint: {WITHOUT_NEEDS}"));
    }
    if !has_root() && needs.iter().any(|need| matches!(need, Need::Network | Need::Image)) {
        let hints = format!("hint: run `{}`\nhint: {WITHOUT_NEEDS}", with_sudo());
        return Some(format!("it needs root, for the image and for network namespaces\n{hints}"));
    }
    if !has_root() && !missing.is_empty() {
        return Some(format!("packages are missing; {}", remedy(&missing)));
    }

    let lacks = |tool: &&str| !Invocation::line("sh -c").args(["command -v $0", tool]).silently();
    if needs.contains(&Need::Tools)
        && let Some(tool) = TOOLS.into_iter().find(lacks)
    {
        return Some(format!("it needs the program `{tool}`"));
    }
    if needs.contains(&Need::Lints) && !lints::are_installed() {
        let rust = lints::RUST;
        let hint =
            format!("hint: run `rustup toolchain install {rust} --component clippy,rustfmt`");
        return Some(format!("it needs clippy and rustfmt of Rust {rust}\n{hint}"));
    }
    if needs.contains(&Need::NoLab) && labs::running().is_some() {
        let hint = "hint: `cargo xtask down` removes that one";
        return Some(format!("it starts a cluster of its own, and another one is running\n{hint}"));
    }
    if needs.contains(&Need::CondaForge) && !Invocation::line("micromamba --version").silently() {
        return Some(
            "it needs `micromamba`, which fetches programs from conda-forge\n\
             hint: install it as its manual says, into a directory of root's PATH"
                .to_owned(),
        );
    }
    if needs.contains(&Need::Clients) && node_version().is_none_or(|major| major < NODE) {
        return Some(format!(
            "it needs Node.js {NODE} or later, with npm\n\
             hint: install it as its manual says, into a directory of your PATH"
        ));
    }
    // Under `sudo`, a namespace has no right to enter a private home directory.
    let probe = Invocation::line("unshare --user --map-root-user --mount ls").args([root()]);
    if needs.contains(&Need::Sandbox) && !probe.silently() {
        let hint = "hint: allow user namespaces; with `sudo`, run `chmod o+x ~` first";
        return Some(format!("it needs a user namespace that can read the checkout\n{hint}"));
    }
    if needs.contains(&Need::Machines) && !Path::new("/dev/net/tun").exists() {
        return Some(
            "it needs /dev/net/tun, for the machines' network\nhint: run `modprobe tun`".to_owned(),
        );
    }
    let cgroups = ["/sys/fs/cgroup/cgroup.procs", "/sys/fs/cgroup/unified/cgroup.procs"];
    if needs.contains(&Need::Nodes) && !cgroups.iter().any(|path| Path::new(path).exists()) {
        return Some("it needs cgroup v2 below /sys/fs/cgroup".to_owned());
    }
    None
}

/// Returns the current command line with `sudo`, which by itself would not find rustup's cargo.
fn with_sudo() -> String {
    let homes = ["CARGO_HOME", "RUSTUP_HOME", mirror::VARIABLE].into_iter();
    let homes = homes.filter_map(|name| Some(format!(" {name}='{}'", std::env::var(name).ok()?)));
    let words: Vec<_> = std::env::args().skip(1).collect();
    format!("sudo env PATH=\"$PATH\"{} cargo xtask {}", homes.collect::<String>(), words.join(" "))
}

/// Returns the major version of the `node` in `PATH`.
fn node_version() -> Option<u32> {
    let version = Invocation::line("node --version").text().ok()?;
    version.strip_prefix('v')?.split('.').next()?.parse().ok()
}

fn missing(needs: &[Need]) -> Vec<&'static str> {
    let wanted = needs.iter().flat_map(|need| need.packages());
    let mut missing: Vec<_> =
        wanted.filter(|(_, file)| !Path::new(file).exists()).map(|(package, _)| *package).collect();
    // Both QEMU packages need the same version, and a newer `qemu-utils` may be installed.
    if missing.iter().any(|package| package.starts_with("qemu-system-")) {
        missing.push("qemu-utils");
    }
    missing.sort_unstable();
    missing.dedup();
    missing
}

/// Adds the version of this Debian release to QEMU packages, because newer ones may be installed.
fn pinned(package: &str) -> String {
    if !package.starts_with("qemu-") || package.starts_with("qemu-efi-") {
        return package.to_owned();
    }
    let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let codename = release.lines().find_map(|line| line.strip_prefix("VERSION_CODENAME="));
    let list = Invocation::line("apt-cache madison qemu-utils").text().unwrap_or_default();
    match codename.and_then(|codename| version_of(&list, codename)) {
        Some(version) => format!("{package}={version}"),
        None => package.to_owned(),
    }
}

/// Returns the newest version for a release in the output of `apt-cache madison`, including
/// updates.
fn version_of(list: &str, codename: &str) -> Option<String> {
    let lines = list.lines().filter_map(|line| {
        let mut columns = line.split('|').map(str::trim).skip(1);
        let (version, source) = (columns.next()?, columns.next()?);
        let suite = source.split_whitespace().nth(1)?.split('/').next()?;
        let ours =
            [codename.to_owned(), format!("{codename}-security"), format!("{codename}-updates")];
        ours.iter().any(|name| name == suite).then(|| version.to_owned())
    });
    // The list begins with the newest version.
    lines.into_iter().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backports_are_skipped() {
        let list = "\
qemu-utils | 1:10.0.2+ds-2~bpo12+1 | http://mirror/debian bookworm-backports/main amd64 Packages
qemu-utils | 1:7.2+dfsg-7+deb12u18 | http://mirror/debian-security bookworm-security/main amd64 Packages
qemu-utils | 1:7.2+dfsg-7+deb12u16 | http://mirror/debian bookworm/main amd64 Packages
";
        assert_eq!(version_of(list, "bookworm").as_deref(), Some("1:7.2+dfsg-7+deb12u18"));
        assert_eq!(version_of("", "bookworm"), None);
    }
}
