//! Builds of the programs: plain ones for tests on this machine, optimized ones for the image of the
//! test cluster, and those for distribution.

use std::path::{Path, PathBuf};

use crate::peers;
use crate::released;
use crate::run::{Failure, Invocation, root, say};

/// Output folder of cargo for the target in `.cargo/config.toml`.
const TARGET: &str = "target/x86_64-unknown-linux-gnu";

/// Folder of the optimized programs. Cargo puts them where the plain ones are, so they are linked to here.
const LAB: &str = "target/programs/lab";

/// Folder of the programs with planted mistakes.
const PLANTED: &str = "target/programs/planted";

/// Flags of cargo for optimized programs.
const LAB_FLAGS: &str = "--config .cargo/lab.toml";

/// Programs of the workspace, without this one.
const PROGRAMS: [&str; 4] = ["corebox", "corebox-init", "os-image", "testbed"];

/// Private key that signs updates of images that are built here.
const UPDATE_KEY: &str = "target/update-key.pem";

/// Version of [`next_image`], later than all others.
const NEXT_VERSION: &str = "999.0.0";

/// Build profile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Build {
    /// Fast to build.
    Dev,
    /// Optimized, for the image of the test cluster.
    Lab,
    /// Optimized for size, for distribution.
    Release,
}

impl Build {
    /// Returns the path of a program.
    pub(crate) fn program(self, name: &str) -> PathBuf {
        let folder = match self {
            Self::Dev => root().join(TARGET).join("debug"),
            Self::Lab => root().join(LAB),
            Self::Release => root().join(TARGET).join("release"),
        };
        folder.join(name)
    }

    /// Builds all programs, with the features that the tests need. With other packages or features,
    /// cargo would build all dependencies a second time.
    pub(crate) fn programs(self) -> Result<(), Failure> {
        let flags = self.cargo_flags();
        Invocation::cargo(&format!("build {flags} --workspace --bins --test sim")).run()?;
        if self == Self::Lab { link_programs(&root().join(LAB)) } else { Ok(()) }
    }

    /// Returns the flags with which cargo makes this build.
    pub(crate) fn cargo_flags(self) -> &'static str {
        match self {
            Self::Dev => "",
            Self::Lab => LAB_FLAGS,
            Self::Release => "--release",
        }
    }

    /// Builds all programs and runs a verb of `testbed`.
    pub(crate) fn testbed(self, verb: &[&str], rest: &[&str]) -> Result<(), Failure> {
        self.programs()?;
        self.run("testbed", verb, rest)
    }

    /// Runs a program without building it.
    pub(crate) fn run(self, name: &str, verb: &[&str], rest: &[&str]) -> Result<(), Failure> {
        self.run_on(self, name, verb, rest)
    }

    /// Runs a program of this build, which tests the `corebox` program of another one.
    pub(crate) fn run_on(
        self,
        product: Self,
        name: &str,
        verb: &[&str],
        rest: &[&str],
    ) -> Result<(), Failure> {
        product.environment(Invocation::program(self.program(name)).args(verb).args(rest)).run()
    }

    /// Returns the build with the newest program of this name.
    pub(crate) fn newest(name: &str) -> Option<Self> {
        let made = |build: &Self| {
            std::fs::metadata(build.program(name)).and_then(|file| file.modified()).ok()
        };
        let builds = [Self::Dev, Self::Lab].into_iter();
        builds
            .filter_map(|build| Some((made(&build)?, build)))
            .max_by_key(|(at, _)| *at)
            .map(|(_, build)| build)
    }

    /// Sets the environment variables with the paths of the tested programs.
    pub(crate) fn environment(self, step: Invocation) -> Invocation {
        step.env("COREBOX_BIN", self.program("corebox"))
            .env("COREBOX_IMAGE", image_folder())
            .env("COREBOX_TREES", trees())
            .env("COREBOX_PEERS", peers::folder())
            .env("COREBOX_RELEASED", released::program())
    }
}

/// Links the programs that cargo has just built into `folder`, where the next build leaves them alone.
fn link_programs(folder: &Path) -> Result<(), Failure> {
    let failed =
        |error| Failure::Start(format!("link the programs into {}", folder.display()), error);
    std::fs::create_dir_all(folder).map_err(failed)?;
    for name in PROGRAMS {
        let (built, link) = (Build::Dev.program(name), folder.join(name));
        std::fs::remove_file(&link).ok();
        std::fs::hard_link(built, link).map_err(failed)?;
    }
    Ok(())
}

/// Builds `testbed` with mistakes planted into the product, and returns its path. No other suite and no
/// release can use it.
pub(crate) fn planted() -> Result<PathBuf, Failure> {
    let planted = "--workspace --bins --features testbed/planted-mistakes";
    Invocation::cargo(&format!("build {LAB_FLAGS} {planted}")).run()?;
    let folder = root().join(PLANTED);
    link_programs(&folder)?;
    Ok(folder.join("testbed"))
}

/// Returns the folder of the test cluster's image.
pub(crate) fn image_folder() -> PathBuf {
    root().join("target/image/lab")
}

/// Builds the image of the test cluster.
pub(crate) fn image() -> Result<(), Failure> {
    Build::Lab.programs()?;
    image_of(Build::Lab, "lab", &image_folder()).run()
}

/// Builds the image of a later version with the same programs, for tests of updates.
pub(crate) fn next_image() -> Result<(), Failure> {
    let step = image_of(Build::Lab, "lab", &image_folder().with_file_name("next"));
    step.args(["--os-version", NEXT_VERSION]).run()
}

/// Builds the system extension with Docker for the image in `folder`.
pub(crate) fn extension(folder: &Path) -> Result<(), Failure> {
    let step = Invocation::program(Build::Lab.program("os-image")).args(["extension"]);
    step.args(["--out".into(), folder.to_owned()]).args(["--tree-cache".into(), trees()]).run()
}

/// Builds the program for distribution. It is built alone, so that it has no features that only
/// tools and tests need.
pub(crate) fn released() -> Result<(), Failure> {
    Invocation::cargo("build --release --package corebox --package init --bins").run()
}

/// Builds the Debian package of the `lab` build in the folder of its image.
pub(crate) fn package() -> Result<(), Failure> {
    package_of(Build::Lab, &image_folder()).run()
}

/// Builds the files for distribution: the tested program, its Debian package, the image and the extension with
/// Docker. The image has the Debian packages that the archive serves now or, if `locked`, those of
/// `packages.lock`.
pub(crate) fn dist(locked: bool) -> Result<(), Failure> {
    let out = root().join("target/dist");
    released()?;
    Build::Lab.programs()?;
    let packages = if locked { "locked" } else { "served" };
    image_of(Build::Release, "production", &out).args(["--packages", packages]).run()?;
    extension(&out)?;
    package_of(Build::Release, &out).run()?;
    compress(&out)?;
    let program = out.join("corebox");
    std::fs::copy(Build::Release.program("corebox"), &program)
        .map_err(|error| Failure::Start(format!("copy to {}", program.display()), error))?;
    say("the suite `cli` runs on the released program");
    Invocation::cargo("nextest run --profile ci --workspace --test cli")
        .env("COREBOX_BIN", &program)
        .run()?;
    let bytes = std::fs::metadata(&program).map_or(0, |file| file.len());
    say(&format!("{} is ready; corebox has {} KiB", out.display(), bytes >> 10));
    Ok(())
}

/// Writes the image as `coreos-install` and as virtual machines use it.
fn compress(out: &Path) -> Result<(), Failure> {
    let [image, packed, disk] =
        ["corebox.img", "corebox.img.zst", "corebox.qcow2"].map(|name| out.join(name));
    let zstd = Invocation::line("zstd -q -f -T0 -15 -o").args([&packed, &image]);
    zstd.run()?;
    let sign = Invocation::program(Build::Release.program("corebox")).args(["omahad", "sign"]);
    sign.args([&packed, &"--key".into(), &root().join(UPDATE_KEY)]).run()?;
    Invocation::line("qemu-img convert -c -O qcow2").args([&image, &disk]).run()
}

/// Updates `packages.lock`.
pub(crate) fn lock() -> Result<(), Failure> {
    Build::Lab.programs()?;
    let step = Invocation::program(Build::Lab.program("os-image")).args(["lock"]);
    step.args(["--tree-cache".into(), trees()]).run()
}

/// Returns the folder in which the image builder caches unpacked packages.
fn trees() -> PathBuf {
    root().join("target/os-tree")
}

/// Returns the command that builds a Debian package with the program of `build`.
fn package_of(build: Build, out: &Path) -> Invocation {
    Invocation::program(Build::Lab.program("os-image"))
        .args(["package"])
        .args(["--corebox".into(), build.program("corebox")])
        .args(["--out".as_ref(), out])
}

/// Returns the command that builds an image with the programs of `build`.
fn image_of(build: Build, flavour: &str, out: &Path) -> Invocation {
    Invocation::program(Build::Lab.program("os-image"))
        .args(["build", "--flavour", flavour])
        .args(["--corebox".into(), build.program("corebox")])
        .args(["--init".into(), build.program("corebox-init")])
        .args(["--out".as_ref(), out])
        .args(["--tree-cache".into(), trees()])
        .args(["--update-key".into(), root().join(UPDATE_KEY)])
}
