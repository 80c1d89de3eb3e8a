//! `cargo xtask release`: gives a feed its next version if the commit or a package has changed, and else renews it.
//!
//! ```text
//!   key ─▶ build:   the last feed ─▶ a small upload ─▶ plan ─▶ dist ─▶ trial: a machine of the last version updates
//!          publish: pack and sign ─▶ upload the files, then the feed ─▶ fetch it as a machine ─▶ remove old files
//! ```
//! The steps meet in `target/channel`. A run that fails or is killed leaves the feed as it was.

mod flags;
mod keys;
mod place;
mod signer;

use std::fs;
use std::path::{Path, PathBuf};

use self::flags::{Flags, Step};
pub(crate) use self::keys::KEY_VARIABLE;
use self::keys::{FORMER_VARIABLE, PrivateKey, SPARE_VARIABLE};
use crate::board::Board;
use crate::build::{self, Build};
use crate::dist::{Dist, Platforms};
use crate::formats::failed;
use crate::nextest;
use crate::packages::{self, Need};
use crate::run::{Failure, Invocation, root, say};

/// Feed for amd64. [`Board::file`] gives the others.
const FEED: &str = "stable.json";
/// Second copy of the feed. A release page replaces a file by deleting it first.
const COPY: &str = "stable.json.copy";

/// Files and directories in `target/channel`.
const PUBLIC_KEY: &str = "key.pub.pem";
const PLAN: &str = "plan";
/// Files that were fetched from the feed's place.
const LAST: &str = "last";
/// Published program for a withdrawal. Its name selects the applet.
const SIGNER: &str = "corebox";
const TRIAL: &str = "trial";
const NEXT: &str = "next";

/// Script that waits up to ten minutes until the URL `$0` serves the feed in the file `$1`, since a cache may lie
/// between. Then it asks for a part of another file, as machines do.
const IS_SERVED: &str = r#"
get() { curl --fail --silent --show-error --location --max-time 60 -H 'Cache-Control: no-cache' "$@"; }
for try in $(seq 20) last; do
    if [ "$try" = last ]; then echo 'the URL does not serve the new feed' >&2; exit 1; fi
    get "$0" | cmp --quiet - "$1" && break
    sleep 30
done
[ "$(get --range 1-2 "${0%/*}/update-key.pub.pem" | wc -c)" = 2 ] && exit
echo 'the server does not answer Range requests, which machines need' >&2; exit 1
"#;

#[derive(Debug)]
struct Release {
    flags: Flags,
    work: PathBuf,
}

/// Lines of `os-image plan`. A withdrawal has at most `signer NAME SHA256`, for the program in [`SIGNER`].
#[derive(Debug)]
struct Plan(String);

impl Plan {
    fn all<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.lines().filter_map(move |line| line.strip_prefix(kind)?.strip_prefix(' '))
    }

    fn one<'a>(&'a self, kind: &'a str) -> Option<&'a str> {
        self.all(kind).next()
    }
}

pub(crate) fn run(words: &[&str]) -> Result<(), Failure> {
    let (mut flags, work) = (Flags::parse(words)?, root().join("target/channel"));
    fs::create_dir_all(&work).map_err(failed(&work))?;
    let lock = fs::File::open(&work).map_err(failed(&work))?;
    lock.try_lock().map_err(|_| Failure::First("another release runs in this clone".to_owned()))?;

    flags.trust.extend(keys::of_variable(SPARE_VARIABLE, &work)?);
    flags.former_key = flags.former_key.or(keys::of_variable(FORMER_VARIABLE, &work)?);
    packages::ensure(&[flags.place.needs(), &[Need::Feed]].concat())?;
    let release = Release { flags, work };
    let private = || PrivateKey::open(release.flags.key.as_deref());

    if release.flags.includes(Step::Key) {
        private()?.write_public(&release.work.join(PUBLIC_KEY))?;
    }
    if release.flags.includes(Step::Build) {
        release.build()?;
    }
    if release.flags.includes(Step::Publish) {
        release.publish(&private()?)?;
    }
    Ok(())
}

/// Returns `true` for a file that is replaced. Each other one has its version in its name.
fn is_changing(name: &str) -> bool {
    name == "update-key.pub.pem" || board_of_feed(name).is_some()
}

/// Returns the board of a feed, or of its copy.
fn board_of_feed(name: &str) -> Option<Board> {
    Board::ALL.into_iter().find(|board| [FEED, COPY].iter().any(|it| board.file(it) == name))
}

fn omahad(verb: &str) -> Invocation {
    omahad_of(&Build::Dev.program("corebox"), verb)
}

fn omahad_of(program: &Path, verb: &str) -> Invocation {
    // With a directory of its own, omahad would publish there too.
    Invocation::line("env -u OMAHAD_DATA_DIR").args([program]).args(["omahad", verb])
}

/// Returns the words for a flag with an optional value.
fn flag(name: &str, value: Option<impl AsRef<Path>>) -> Vec<PathBuf> {
    value.map_or_default(|value| vec![name.into(), value.as_ref().to_owned()])
}

fn names_in(folder: &Path) -> Result<Vec<String>, Failure> {
    Ok(place::Place::Directory(folder.to_owned()).list()?.unwrap_or_default())
}

impl Release {
    /// Returns a directory that has the fetched files, as links, or else nothing.
    fn fresh(&self, name: &str) -> Result<PathBuf, Failure> {
        let (path, last) = (self.work.join(name), self.work.join(LAST));
        fs::remove_dir_all(&path).ok();
        fs::create_dir(&path).map_err(failed(&path))?;
        for name in names_in(&last)? {
            fs::hard_link(last.join(&name), path.join(name)).map_err(failed(&path))?;
        }
        Ok(path)
    }

    /// Returns the platforms of the next version. A board that has a feed stays, since its machines wait for updates.
    fn platforms(&self, names: &[String]) -> Platforms {
        let mut platforms = self.flags.platforms.clone();
        platforms.boards.extend(names.iter().filter_map(|name| board_of_feed(name)));
        platforms
    }

    /// Fetches the present feeds. Returns the names of the place's files, or `None` if that does not exist yet.
    fn fetch_feed(&self) -> Result<Option<Vec<String>>, Failure> {
        let (names, last) = (self.flags.place.list()?, self.work.join(LAST));
        let has = |name: &String| names.iter().flatten().any(|own| own == name);

        for board in Board::ALL {
            let feed = last.join(board.file(FEED));
            fs::remove_file(&feed).ok();
            if let Some(name) = [FEED, COPY].map(|name| board.file(name)).into_iter().find(has) {
                self.flags.place.get(&name, &last)?;
                fs::rename(last.join(name), feed).map_err(failed(&last))?;
            }
        }
        Ok(names)
    }

    /// Fetches a file, which a line of the plan names with its SHA-256. Returns its path.
    fn fetch(&self, line: &str) -> Result<PathBuf, Failure> {
        let (name, sum) = line.split_once(' ').unwrap_or_default();
        let path = self.work.join(LAST).join(name);
        self.flags.place.get(name, &self.work.join(LAST))?;

        if !Invocation::line("openssl sha256 -r").args([&path]).text()?.starts_with(sum) {
            fs::remove_file(&path).ok();
            return Err(Failure::First(format!(
                "`{name}` does not have the hash that the feed names"
            )));
        }
        Ok(path)
    }

    /// Builds and tries the next version, if one is due. The plan is written last, since it allows the publication.
    fn build(&self) -> Result<(), Failure> {
        let (Flags { trust, formats, build, .. }, key) = (&self.flags, self.work.join(PUBLIC_KEY));
        fs::remove_file(self.work.join(PLAN)).ok();
        if !key.exists() {
            return Err(Failure::Usage("run it with `--only key` first".to_owned()));
        }
        self.check_sources()?;
        self.fresh(LAST)?;
        let names = self.fetch_feed()?;
        let platforms = self.platforms(names.as_deref().unwrap_or_default());
        let plan = if let Some(version) = &self.flags.withdraw {
            self.plan_withdrawal(&key, version)?
        } else {
            // A place that refuses would otherwise show only after the whole build.
            if names.is_none() {
                self.flags.place.create()?;
            }
            self.flags.place.try_upload(&self.work)?;

            build::programs(&["corebox", "os-image", "testbed"])?;
            self.plan(&key, &platforms.boards(), &names.unwrap_or_default())?
        };

        if let Some(version) = plan.one("build") {
            say(&format!("building version {version}"));
            if trust.is_empty() {
                say(
                    "warning: the image trusts no spare key, so a lost key ends all updates; see `--trust`",
                );
            }
            for why in plan.all("base").filter_map(|line| self.fetch(line).err()) {
                say(&format!("warning: the update may lack a patch or its list of changes: {why}"));
            }
            nextest::ensure()?;
            Dist::of_plan(version, &key, trust, formats, platforms.clone()).build(*build)?;
            if self.flags.has_trial {
                self.try_update(version, &platforms.boards(), &plan)?;
            }
        } else if self.flags.floor.is_some() {
            return Err(Failure::First(
                "`--floor` needs a new version; add `--version`".to_owned(),
            ));
        }

        let path = self.work.join(PLAN);
        fs::write(&path, plan.0).map_err(failed(&path))
    }

    /// Refuses changes that no commit has, since all machines would get them.
    fn check_sources(&self) -> Result<(), Failure> {
        if self.flags.build == Build::Dev || self.flags.withdraw.is_some() {
            return Ok(());
        }
        match Invocation::line("git status --short").text()?.trim_end() {
            "" => Ok(()),
            files => Err(Failure::First(format!("these changes are not committed:\n{files}"))),
        }
    }

    /// Fetches the program of the last good version, since machines install the bad one until the feed changes.
    /// Without such a program it builds one.
    fn plan_withdrawal(&self, key: &Path, version: &str) -> Result<Plan, Failure> {
        let published = || -> Result<Plan, Failure> {
            let find = |board: Board| {
                signer::find(&self.work.join(LAST).join(board.file(FEED)), key, version)
            };
            // A program from before the first good version of a board would leave that feed as it is.
            if self.work.join(LAST).join(Board::OTHER.file(FEED)).exists() {
                find(Board::OTHER)?;
            }

            let line = find(Board::OWN)?;
            Invocation::line("install").args([self.fetch(&line)?, self.work.join(SIGNER)]).run()?;
            Ok(Plan(format!("signer {line}\n")))
        };

        published().or_else(|why| {
            say(&format!("no published program can sign, so one is built: {why}"));
            build::programs(&["corebox"]).map(|()| Plan(String::new()))
        })
    }

    fn plan(&self, key: &Path, boards: &[Board], names: &[String]) -> Result<Plan, Failure> {
        let mut trial = vec![Need::Network, Need::Machines, Need::Drives, Need::FileServer];
        trial.extend(boards.iter().copied().map(Need::MachinesOf));
        let trial = if self.flags.has_trial { &*trial } else { &[] };
        packages::ensure(&[&[Need::Image, Need::Dist, Need::Sandbox], trial].concat())?;

        let command = Invocation::program(Build::Dev.program("os-image"))
            .args(["plan".as_ref(), "--update-key".as_ref(), key])
            .args(["--feed".into(), self.work.join(LAST), "--tree-cache".into(), build::trees()])
            .args(self.flags.trust.iter().flat_map(|path| flag("--trust", Some(path))))
            .args(flag("--former-key", self.flags.former_key.as_ref()))
            .args(boards.iter().map(|board| format!("--board={board}")))
            .args(self.flags.platforms.has_macos.then_some("--macos"))
            .args(names.iter().map(|name| format!("--file={name}")))
            .args(flag("--os-version", self.flags.version.as_ref()));
        let command = boards.iter().try_fold(command, |command, board| board.emulated(command))?;
        command.answer().map(Plan)
    }

    /// Lets a machine of each board update from the last image, through a feed with a key of this trial.
    fn try_update(&self, version: &str, boards: &[Board], plan: &Plan) -> Result<(), Failure> {
        let (feed, dist) = (self.fresh(TRIAL)?, self.flags.build.dist_folder());
        let [key, public, image] =
            ["key.pem", "key.pub.pem", "disk.img"].map(|name| feed.join(name));
        fs::write(&public, omahad("key").args([&key]).text()?).map_err(failed(&public))?;

        let former = self.flags.former_key.iter().cloned().chain([self.work.join(PUBLIC_KEY)]);
        let former: String =
            former.filter_map(|path| fs::read_to_string(path).ok()).map(|pem| pem + "\n").collect();
        let former_path = feed.join("former.pub.pem");
        fs::write(&former_path, former).map_err(failed(&former_path))?;
        omahad("publish")
            .args([&*dist, "--feed".as_ref(), &feed, "--key".as_ref(), &key])
            .args(["--level=1", "--any-key"])
            .args(flag("--former-key", Some(former_path)))
            .text()?;

        let hint = |why| {
            Failure::First(format!("{why}\nhint: `--no-trial` releases without the last image"))
        };
        for board in boards {
            let last = plan.one(&format!("image {board}")).map(|line| self.fetch(line)).transpose();
            let new = board.directory(&dist).join("corebox.img.zst");
            Invocation::line("zstd -q -d -f -o")
                .args([&image, &last.map_err(hint)?.unwrap_or(new)])
                .run()?;

            let trial =
                build::testbed_command(Build::Dev, "try-update", &[&board.to_string(), version]);
            trial.args([&image, &feed, &public]).run()?;
        }
        fs::remove_dir_all(&feed).map_err(failed(&feed))
    }

    fn publish(&self, key: &PrivateKey) -> Result<(), Failure> {
        let (Flags { place, floor, withdraw, build, .. }, path) =
            (&self.flags, self.work.join(PLAN));
        let unbuilt =
            |_| Failure::Usage("no build has passed; run it with `--only build` first".to_owned());
        let plan = Plan(fs::read_to_string(&path).map_err(unbuilt)?);
        let present = self.fetch_feed()?;
        let next = self.fresh(NEXT)?;

        let sign = if let Some(version) = plan.one("build") {
            let is_built = |board: &Board| {
                let manifest =
                    fs::read_to_string(board.directory(&build.dist_folder()).join("manifest.json"));
                manifest.is_ok_and(|text| text.contains(&format!("\"version\": \"{version}\"")))
            };
            if !self.platforms(present.as_deref().unwrap_or_default()).boards().iter().all(is_built)
            {
                return Err(Failure::First(format!(
                    "the build of {version} is gone; build it again"
                )));
            }
            omahad("publish")
                .args([build.dist_folder(), "--feed".into(), next.clone()])
                .args(["--level", if *build == Build::Dev { "1" } else { "19" }])
                .args(flag("--floor", floor.as_ref()))
        } else {
            let published = plan.one("signer").map(|_| self.work.join(SIGNER));
            let program = published.unwrap_or_else(|| Build::Dev.program("corebox"));
            let renew = omahad_of(&program, "feed")
                .args([&next])
                .args(flag("--current", plan.one("current")));
            renew.args(flag("--withdraw", withdraw.as_ref()))
        };
        let sign = sign
            .args(flag("--key", Some(&key.path)))
            .args(self.flags.takes_any_key.then_some("--any-key"));
        let report = sign.args(flag("--former-key", self.flags.former_key.as_ref())).answer()?;

        if present.is_none() {
            place.create()?;
        }
        let (fetched, mut new) = (names_in(&self.work.join(LAST))?, names_in(&next)?);
        let feeds: Vec<_> = new.iter().filter_map(|name| board_of_feed(name)).collect();
        new.retain(|name| !fetched.contains(name) && board_of_feed(name).is_none());
        for board in &feeds {
            let [copy, feed] = [COPY, FEED].map(|name| board.file(name));
            fs::copy(next.join(&feed), next.join(&copy)).map_err(failed(&next))?;
            new.extend([copy, feed]);
        }
        for name in &new {
            say(&format!("uploading {name}"));
            place.put(name, &next)?;
        }
        fs::remove_file(&path).map_err(failed(&path))?;

        let obsolete = report.lines().filter_map(|line| line.strip_suffix(" removed"));
        for name in obsolete.filter(|name| present.iter().flatten().any(|own| own == name)) {
            place.remove(name)?;
        }
        if let Some(url) = &self.flags.url {
            say("fetching the feed from its URL");
            for name in feeds.iter().map(|board| board.file(FEED)) {
                let url = format!("{}{name}", url.trim_suffix(FEED));
                let check =
                    Invocation::line("sh -c").args([IS_SERVED, &url]).args([next.join(name)]);
                check
                    .run()
                    .map_err(|_| Failure::First("machines cannot use the feed".to_owned()))?;
            }
        }

        let change = plan
            .one("build")
            .map_or("no version is built".to_owned(), |it| format!("{it} is published"));
        say(&format!("{change}; {}", report.lines().last().unwrap_or_default()));
        fs::remove_dir_all(&next).map_err(failed(&next))
    }
}
