//! The disk image in the formats that platforms import, with checksums and signatures.

use std::fs::{self, File};
use std::path::Path;

use crate::board::Board;
use crate::build::Build;
use crate::run::{Failure, Invocation};

const IMAGE: &str = "corebox.img";

/// Endings of the files that get a signature.
const SIGNED: [&str; 10] =
    [".zst", "kexec.tar", ".qcow2", ".vhd", ".vmdk", ".tar.gz", ".iso", ".initrd", "vmlinuz", SUMS];
const SUMS: &str = "SHA256SUMS";

/// Format of the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Raw,
    Qcow2,
    /// VHD of fixed size, for Azure.
    Vhd,
    /// VMDK for the import into vSphere.
    Vmdk,
    /// Archive for Google's cloud.
    Gce,
}

impl Format {
    const ALL: [(&str, Self); 5] = [
        ("raw", Self::Raw),
        ("qcow2", Self::Qcow2),
        ("vhd", Self::Vhd),
        ("vmdk", Self::Vmdk),
        ("gce", Self::Gce),
    ];

    pub(crate) fn all() -> Vec<Self> {
        Self::ALL.map(|(_, format)| format).into()
    }

    /// Parses names that commas separate, or `all`.
    pub(crate) fn parse(names: &str) -> Result<Vec<Self>, Failure> {
        if names == "all" {
            return Ok(Self::all());
        }
        let find = |name| {
            let found =
                Self::ALL.iter().find(|(known, _)| *known == name).map(|(_, format)| *format);
            found.ok_or_else(|| Failure::Usage(format!("`{name}` is not a format of the disk")))
        };
        names.split(',').map(find).collect()
    }
}

pub(crate) fn failed(path: &Path) -> impl FnOnce(std::io::Error) -> Failure {
    move |error| Failure::Start(format!("write {}", path.display()), error)
}

/// Writes the image in `out` in these formats, and compressed as `coreos-install` fetches it.
pub(crate) fn write(formats: &[Format], out: &Path, build: Build) -> Result<(), Failure> {
    let image = out.join(IMAGE);
    let (zstd, qcow2, gzip) = match build {
        Build::Dev => ("-1", "zstd", "gzip -1"),
        // Older versions of QEMU read only zlib.
        Build::Release => ("-15", "zlib", "gzip"),
    };
    Invocation::line(&format!("zstd -q -f -T0 {zstd} -o"))
        .args([&out.join("corebox.img.zst"), &image])
        .run()?;
    let convert = |options: &str, name: &str| {
        Invocation::line(&format!("qemu-img convert -f raw {options}"))
            .args([&image, &out.join(name)])
            .run()
    };
    for format in if formats.is_empty() { &[Format::Qcow2] } else { formats } {
        match format {
            Format::Raw => {}
            Format::Qcow2 => {
                convert(&format!("-c -O qcow2 -o compression_type={qcow2}"), "corebox.qcow2")?;
            }
            // Azure wants whole mebibytes, which the geometry of a VHD would round.
            Format::Vhd => convert("-O vpc -o subformat=fixed,force_size=on", "corebox.vhd")?,
            Format::Vmdk => convert(
                "-O vmdk -o subformat=streamOptimized,adapter_type=lsilogic",
                "corebox.vmdk",
            )?,
            Format::Gce => {
                // Google wants this name, whole gibibytes, and the old format of GNU tar.
                let disk = out.join("disk.raw");
                convert("-O raw", "disk.raw")?;
                let grow =
                    |file: File| file.set_len(file.metadata()?.len().next_multiple_of(1 << 30));
                File::options().write(true).open(&disk).and_then(grow).map_err(failed(&disk))?;
                let tar = Invocation::line("tar --format=oldgnu --sparse")
                    .args(["--use-compress-program", gzip, "-cf"])
                    .args([out.join("corebox-gce.tar.gz")]);
                tar.args(["-C".as_ref(), out, "disk.raw".as_ref()]).run()?;
                fs::remove_file(&disk).map_err(failed(&disk))?;
            }
        }
    }
    Ok(())
}

/// Lists all files of `out` with their SHA-256.
pub(crate) fn list_sums(out: &Path) -> Result<(), Failure> {
    // OpenSSL is twice as fast as `sha256sum`, but marks each name with a star.
    let list =
        format!("cd \"$0\"; sums=$(openssl sha256 -r *); echo \"${{sums// \\*/  }}\" > {SUMS}");
    Invocation::line("bash -ec").args([list.as_ref(), out]).run()
}

/// Signs that list and each image.
pub(crate) fn sign(out: &Path, board: Board, key: &Path) -> Result<(), Failure> {
    let files: Vec<_> =
        fs::read_dir(out).map_err(failed(out))?.flatten().map(|file| file.path()).collect();
    for file in
        files.iter().filter(|file| SIGNED.iter().any(|end| file.to_string_lossy().ends_with(end)))
    {
        let omahad = Invocation::program(out.join("corebox")).args(["omahad", "sign"]);
        board.emulated(omahad.args([file, Path::new("--key"), key]))?.run()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn formats_are_named_in_a_list() {
        assert_eq!(Format::parse("vhd,gce").unwrap(), [Format::Vhd, Format::Gce]);
        assert_eq!(Format::parse("all").unwrap().len(), 5);
        assert_matches!(Format::parse("vhd,vdi"), Err(Failure::Usage(_)));
    }
}
