//! Builds of the programs: one for all tests and the image of the test cluster, and one for distribution
//! and benchmarks.

use std::path::{Path, PathBuf};

use crate::board::Board;
use crate::peers;
use crate::released;
use crate::run::{Failure, Invocation, root};

/// Flag for the released program. All crates are optimized as one, which takes minutes on one core.
const AS_ONE: &str = "-C lto=fat";
/// Flag with which the linker merges equal functions, and packs the relocations. That needs glibc 2.36 at build time.
const SMALL: &str = "-C link-arg=-Wl,--icf=all,-z,pack-relative-relocs";

/// Private key that signs updates of images that are built here.
pub(crate) const UPDATE_KEY: &str = "target/update-key.pem";

/// Programs in the image, and its builder.
const IMAGE_PROGRAMS: [&str; 3] = ["corebox", "corebox-init", "os-image"];

/// Programs of `up --local`.
pub(crate) const LOCAL_PROGRAMS: [&str; 3] = ["corebox", "local-nodes", "testbed"];

/// Version of [`next_image`], later than all others.
const NEXT_VERSION: &str = "999.0.0";

/// Version of Kubernetes in the lab, and the one before it. `testbed::kubernetes` has the same.
pub(crate) const KUBERNETES: [&str; 2] = ["1.34.3", "1.33.4"];

/// Selections that together have all code. The first omits the suites that `cargo test` does not run.
pub(crate) const ALL_TARGETS: [&str; 2] = ["--all-targets", "--test=*"];

/// Build profile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Build {
    /// Fast to build, and fast enough for emulated machines.
    Dev,
    /// Optimized, for distribution and benchmarks.
    Release,
}

impl Build {
    /// Returns the path of a program.
    pub(crate) fn program(self, name: &str) -> PathBuf {
        self.program_for(Board::OWN, name)
    }

    pub(crate) fn program_for(self, board: Board, name: &str) -> PathBuf {
        self.output(&board.target()).join(name)
    }

    /// Returns the directory in which cargo leaves the programs for a target.
    pub(crate) fn output(self, target: &str) -> PathBuf {
        let folder = match self {
            Self::Dev => "debug",
            Self::Release => "release",
        };
        root().join("target").join(target).join(folder)
    }

    /// Returns the value of `--compression` for files that contain the programs.
    fn compression(self) -> &'static str {
        match self {
            Self::Dev => "fast",
            Self::Release => "small",
        }
    }

    /// Returns the directory that gets the files for distribution.
    pub(crate) fn dist_folder(self) -> PathBuf {
        root().join(match self {
            Self::Dev => "target/image/dist",
            Self::Release => "target/dist",
        })
    }

    /// Returns the directory of the test cluster's image.
    fn image_folder(self) -> PathBuf {
        root().join(match self {
            Self::Dev => "target/image/lab",
            Self::Release => "target/image/release/lab",
        })
    }

    /// Sets the environment variables with the paths of the tested programs.
    pub(crate) fn environment(self, step: Invocation) -> Invocation {
        step.env("COREBOX_BIN", self.program("corebox"))
            .env("COREBOX_IMAGE", self.image_folder())
            .env("COREBOX_TREES", trees())
            .env("COREBOX_PEERS", peers::folder())
            .env("COREBOX_RELEASED", released::folder())
    }
}

/// Builds these programs and nothing that only others need. The whole workspace is selected, because the
/// selection determines the features of the libraries.
pub(crate) fn programs(names: &[&str]) -> Result<(), Failure> {
    programs_for(Board::OWN, names)
}

pub(crate) fn programs_for(board: Board, names: &[&str]) -> Result<(), Failure> {
    let names = names.iter().flat_map(|name| ["--bin", name]);
    board.targeted(Invocation::cargo("build --workspace").args(names))?.run()
}

/// Builds the programs, the unit tests, and the suites that these flags select.
pub(crate) fn tests(suites: &str) -> Result<(), Failure> {
    Invocation::cargo("build --workspace --tests --bin corebox --bin corebox-init --bin os-image")
        .run()?;
    Invocation::cargo(&format!("build --workspace {suites}")).run()
}

/// Returns a target directory for lints that run beside other cargo commands, which lock theirs. It begins as a
/// copy of the macros and the C code of the build.
pub(crate) fn lint_directory() -> Result<PathBuf, Failure> {
    let directory = root().join("target/lints");
    if !directory.exists() {
        // Of the units for the target, only the runs of build scripts serve a check.
        let copy = "mkdir -p \"$0\"; cd target; cp -a --parents debug \
                    $(dirname $1/debug/build/*/*/run) \"$0\"";
        Invocation::line("sh -euc")
            .args([copy])
            .args([&directory])
            .args([Board::OWN.target()])
            .run()?;
    }
    Ok(directory)
}

/// Runs a verb of `testbed` on the program of `build`. It builds neither.
pub(crate) fn run_testbed(build: Build, verb: &str, rest: &[&str]) -> Result<(), Failure> {
    testbed_command(build, verb, rest).run()
}

pub(crate) fn testbed_command(build: Build, verb: &str, rest: &[&str]) -> Invocation {
    let step = Invocation::program(Build::Dev.program("testbed")).args([verb]).args(rest);
    build.environment(step).privileged()
}

/// Builds `corebox` and `testbed`, and runs a verb of the latter.
pub(crate) fn testbed(verb: &str, rest: &[&str]) -> Result<(), Failure> {
    programs(if rest.contains(&"--local") { &LOCAL_PROGRAMS } else { &["corebox", "testbed"] })?;
    run_testbed(Build::Dev, verb, rest)
}

/// Builds and runs the simulation. Only this program is built with the mistakes that `--break` plants, so
/// no suite and no release can contain them.
pub(crate) fn simulate(rest: &[&str]) -> Result<(), Failure> {
    let is_planted = rest.iter().any(|word| word.starts_with("--break"));
    let features = if is_planted { "--features simulation/planted-mistakes" } else { "" };
    Invocation::cargo(&format!("build --workspace --bin simulate {features}")).run()?;
    Invocation::program(Build::Dev.program("simulate")).args(rest).run()
}

/// Builds and runs the benchmarks. The released program is built before.
pub(crate) fn bench(rest: &[&str]) -> Result<(), Failure> {
    // With the packages of the release, the libraries have its features and are not built again.
    let packages = "--package corebox --package init --package bench";
    Invocation::cargo(&format!("build --release {packages} --bin bench")).run()?;
    let step = Invocation::program(Build::Release.program("bench")).args(rest);
    Build::Release.environment(step).env("COREBOX_OS_IMAGE", Build::Dev.program("os-image")).run()
}

/// Builds the image of the test cluster. The programs of a release are built before.
pub(crate) fn image(build: Build) -> Result<(), Failure> {
    match build {
        Build::Dev => programs(&IMAGE_PROGRAMS)?,
        Build::Release => programs(&["os-image"])?,
    }
    image_of((build, Board::OWN), "lab", &build.image_folder(), &root().join(UPDATE_KEY)).run()
}

/// The same, but a dev build keeps its image unless a program, a file or the key of it has changed.
pub(crate) fn current_image(build: Build) -> Result<(), Failure> {
    if build == Build::Release {
        return image(build);
    }
    programs(&IMAGE_PROGRAMS)?;

    let folder = build.image_folder();
    let newer = Invocation::line("find os-image")
        .args([UPDATE_KEY])
        .args(IMAGE_PROGRAMS.map(|name| build.program(name)))
        .args(["-newer".into(), folder.join("manifest.json")]);

    // An interrupted build leaves its scratch directory.
    if !folder.join("scratch").exists() && newer.text().is_ok_and(|files| files.is_empty()) {
        return Ok(());
    }
    image_of((build, Board::OWN), "lab", &folder, &root().join(UPDATE_KEY)).privileged().run()
}

/// Builds the image of a later version with the same programs, for tests of updates.
pub(crate) fn next_image(build: Build) -> Result<(), Failure> {
    let out = build.image_folder().with_file_name("next");
    let step = image_of((build, Board::OWN), "lab", &out, &root().join(UPDATE_KEY));
    step.args(["--os-version", NEXT_VERSION]).run()
}

/// Builds the extension with Kubernetes, with these arguments.
pub(crate) fn kubernetes(words: &[&str]) -> Result<(), Failure> {
    programs(&["os-image"])?;
    Invocation::program(Build::Dev.program("os-image")).args(["kubernetes"]).args(words).run()
}

/// Builds the extension of the lab for one of [`KUBERNETES`].
pub(crate) fn lab_kubernetes(version: &str) -> Result<(), Failure> {
    kubernetes(&["--from", &peers::kubernetes(version)?.to_string_lossy()])
}

/// Builds the image again, with the files for PXE and the ISO.
pub(crate) fn live_image(build: Build) -> Result<(), Failure> {
    let out = build.image_folder().with_file_name("live");
    let image = image_of((build, Board::OWN), "lab", &out, &root().join(UPDATE_KEY));
    // Boots by PXE are timed, and their time depends on the size.
    image.args(["--live", "--compression", "small"]).run()
}

/// Builds the programs for arm64, and two versions of its image with the files for an installation.
pub(crate) fn arm64_images() -> Result<(), Failure> {
    let board = Board::Arm64;
    programs_for(board, &["corebox", "corebox-init"])?;
    programs(&["os-image"])?;

    for (name, words) in [("live", &["--live"][..]), ("next", &["--os-version", NEXT_VERSION])] {
        let out = Build::Dev.image_folder().with_file_name(format!("{name}-{board}"));
        let image = image_of((Build::Dev, board), "lab", &out, &root().join(UPDATE_KEY));
        board.emulated(image.args(words))?.run()?;
    }
    Ok(())
}

/// Builds the program for distribution. It is built alone, so that it has no features that only
/// tools and tests need.
pub(crate) fn released() -> Result<(), Failure> {
    released_for(Board::OWN)
}

pub(crate) fn released_for(board: Board) -> Result<(), Failure> {
    // tun-rs is a C library too, so cargo compiles its dependencies with other flags. Without `--lib`, which brings it
    // in, eighty crates would be compiled a second time for the init.
    let init = "build --release --package corebox --package init --lib --bin corebox-init";
    board.targeted(Invocation::cargo(init))?.run()?;

    let program = format!("rustc --release --package corebox --bin corebox -- {AS_ONE} {SMALL}");
    board.targeted(Invocation::cargo(&program))?.run()
}

/// Builds the Debian package of the test build in the directory of its image.
pub(crate) fn package() -> Result<(), Failure> {
    package_of((Build::Dev, Board::OWN), &Build::Dev.image_folder()).run()
}

/// Updates the lock of a board's packages.
pub(crate) fn lock(board: Board) -> Result<(), Failure> {
    programs(&["os-image"])?;
    let step = Invocation::program(Build::Dev.program("os-image"))
        .args(["lock", &format!("--board={board}")]);
    board.emulated(step.args(["--tree-cache".into(), trees()]))?.run()
}

/// Returns the directory in which the image builder caches unpacked packages.
pub(crate) fn trees() -> PathBuf {
    root().join("target/os-tree")
}

/// Returns the command that builds a Debian package with the program of `build`.
pub(crate) fn package_of((build, board): (Build, Board), out: &Path) -> Invocation {
    Invocation::program(Build::Dev.program("os-image"))
        .args(["package", "--compression", build.compression()])
        .args(["--corebox".into(), build.program_for(board, "corebox")])
        .args(["--out".as_ref(), out])
}

/// Returns the command that builds an image with the programs of `build`.
pub(crate) fn image_of(
    (build, board): (Build, Board),
    flavour: &str,
    out: &Path,
    key: &Path,
) -> Invocation {
    Invocation::program(Build::Dev.program("os-image"))
        .args(["build", "--flavour", flavour, "--compression", build.compression()])
        .args(["--corebox".into(), build.program_for(board, "corebox")])
        .args(["--init".into(), build.program_for(board, "corebox-init")])
        .args(["--out".as_ref(), out])
        .args(["--tree-cache".into(), trees()])
        .args(["--update-key".as_ref(), key])
}
