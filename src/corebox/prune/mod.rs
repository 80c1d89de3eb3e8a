//! `corebox prune-images`: removes unused Docker and rkt images from a disk that fills up, the oldest first.
//!
//! ```text
//!   docker, rkt: images without a container ─▶ units: not named by one ─▶ registry still has it ─▶ remove
//! ```
//!
//! **Not here:** containers and volumes, which are never removed, and the Kubernetes images, which the kubelet removes.

mod docker;
mod units;

use std::collections::BTreeSet;
use std::error::Error;
use std::path::Path;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command, value_parser};
use tokio::time::Instant;

use base::cli::output::Output;
use base::cli::{BINARY, runtime};
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::docker::image_name::registry_of;
use base::exit::{Exit, chain};
use base::file_error::failed;
use base::go_duration;
use base::host::conditions::DiskUse;
use docker::DockerImages;
use rkt::unused_images::UnusedImage;
use units::NamesInUnits;

/// Name of the command.
pub(super) const NAME: &str = "prune-images";

/// Distance below the threshold at which the removal ends, so that the next pull does not start it again.
const MARGIN_PERCENT: u8 = 5;

/// Duration of a failed check after which its registry is not asked again in this run.
const HUNG: Duration = Duration::from_secs(10);

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Image without a container.
trait Image {
    /// Returns the names by which a unit may refer to it, and its id last.
    fn names(&self) -> Vec<String>;
    /// Returns the time of its last known use.
    fn last_use(&self) -> Timestamp;
    /// Returns the use of the disk that has it.
    fn disk(&self) -> Result<DiskUse>;
    /// Checks that it can be pulled again.
    async fn check_registry(&self) -> Result<()>;
    async fn remove(&self) -> Result<()>;
}

/// Settings of a run.
#[derive(Debug, Clone, Copy)]
struct Limits {
    above_percent: u8,
    /// Latest use of an image that may go.
    used_before: Timestamp,
}

pub(super) fn command() -> Command {
    let above = Arg::new("above").long("above").value_name("PERCENT").default_value("85");
    let age = Arg::new("min-age").long("min-age").value_name("DURATION").default_value("2m");
    let duration =
        |text: &str| go_duration::parse(text).ok_or("write a duration such as 90s or 24h");
    Command::new(NAME)
        .about("Remove unused container images that can be pulled again, if their disk fills up")
        .arg(
            above
                .value_parser(value_parser!(u8).range(..=100))
                .help("Use of the disk above which images are removed"),
        )
        .arg(
            age.value_parser(duration).help("Keep images that were pulled less than this time ago"),
        )
}

pub(super) fn run(matches: &ArgMatches, output: &mut Output) -> Exit {
    let age: Duration = matches.get_one("min-age").copied().unwrap_or_default();
    let limits = Limits {
        above_percent: matches.get_one("above").copied().unwrap_or_default(),
        used_before: Timestamp::EPOCH.plus(SystemClock.now().since(Timestamp::EPOCH.plus(age))),
    };
    runtime::on_this_thread(async {
        let docker = DockerImages::if_running().await;
        let mut failures = Vec::new();
        let mut images = Vec::new();
        let lists = [of_docker(docker.as_ref(), limits).await, of_rkt(limits)];
        for list in lists {
            list.map_or_else(|failure| failures.push(failure), |list| images.extend(list));
        }
        if !images.is_empty() {
            match NamesInUnits::read(Path::new("/")) {
                Ok(units) => failures.extend(prune(images, &units, limits, output).await),
                Err(failure) => failures.push(failure.into()),
            }
        }
        for failure in &failures {
            output.complain(format_args!("{BINARY}: {}", chain(&**failure)));
        }
        if failures.is_empty() { Exit::Ok } else { Exit::Failure }
    })
}

/// Removes images until their disks have room. Returns the failures.
async fn prune(
    mut images: Vec<impl Image>,
    units: &NamesInUnits,
    limits: Limits,
    output: &mut Output,
) -> Vec<Box<dyn Error>> {
    images.retain(|image| image.last_use() <= limits.used_before && !units.has_any(&image.names()));
    // The time of an image of rkt is read from its file.
    images.sort_by_cached_key(Image::last_use);
    let mut failures = Vec::new();
    let mut hung_registries = BTreeSet::new();
    for image in images {
        failures.extend(remove_if_needed(&image, limits, &mut hung_registries, output).await.err());
    }
    failures
}

/// Removes an image, unless its disk has room by now or it cannot be pulled again.
async fn remove_if_needed(
    image: &impl Image,
    limits: Limits,
    hung_registries: &mut BTreeSet<String>,
    output: &mut Output,
) -> Result<()> {
    let disk = image.disk()?;
    if disk.percent() <= limits.above_percent.saturating_sub(MARGIN_PERCENT) {
        return Ok(());
    }
    let name = image.names().swap_remove(0);
    let registry = registry_of(&name);
    if hung_registries.contains(&registry) {
        output.line(format_args!("kept {name}, because {registry} does not answer"));
        return Ok(());
    }
    let asked = Instant::now();
    if let Err(why) = image.check_registry().await {
        if asked.elapsed() >= HUNG {
            hung_registries.insert(registry);
        }
        output.line(format_args!("kept {name}, which cannot be pulled again: {}", chain(&*why)));
        return Ok(());
    }
    image.remove().await.map_err(|why| format!("cannot remove {name}: {}", chain(&*why)))?;
    output.line(format_args!("removed {name}: {disk}"));
    Ok(())
}

fn disk_of(directory: &Path) -> Result<DiskUse> {
    Ok(DiskUse::read(directory).map_err(failed("measure", directory))?)
}

/// Lists Docker's images if their disk is above the threshold.
async fn of_docker(docker: Option<&DockerImages>, limits: Limits) -> Result<Vec<AnyImage<'_>>> {
    let Some(docker) = docker else { return Ok(Vec::new()) };
    let storage = docker.storage().await?;
    if disk_of(&storage.directory)?.percent() <= limits.above_percent {
        return Ok(Vec::new());
    }
    Ok(docker.unused_images(&storage).await?.into_iter().map(AnyImage::Docker).collect())
}

/// Removes rkt's leftover layers and lists its images, if their disk is above the threshold.
fn of_rkt(limits: Limits) -> Result<Vec<AnyImage<'static>>> {
    let directory = Path::new(UnusedImage::DIRECTORY);
    if !directory.exists() || disk_of(directory)?.percent() <= limits.above_percent {
        return Ok(Vec::new());
    }
    UnusedImage::remove_nameless()?;
    Ok(UnusedImage::all()?.into_iter().map(AnyImage::Rkt).collect())
}

enum AnyImage<'a> {
    Docker(docker::DockerImage<'a>),
    Rkt(UnusedImage),
}

impl Image for AnyImage<'_> {
    fn names(&self) -> Vec<String> {
        match self {
            Self::Docker(image) => image.names(),
            Self::Rkt(image) => vec![image.name().to_owned(), image.id()],
        }
    }

    fn last_use(&self) -> Timestamp {
        match self {
            Self::Docker(image) => image.pulled,
            Self::Rkt(image) => image.last_use(),
        }
    }

    fn disk(&self) -> Result<DiskUse> {
        disk_of(match self {
            Self::Docker(image) => &image.directory,
            Self::Rkt(_) => Path::new(UnusedImage::DIRECTORY),
        })
    }

    async fn check_registry(&self) -> Result<()> {
        match self {
            Self::Docker(image) => Ok(image.check_registry().await?),
            Self::Rkt(image) => Box::pin(image.check_registry()).await,
        }
    }

    async fn remove(&self) -> Result<()> {
        match self {
            Self::Docker(image) => Ok(image.remove().await?),
            Self::Rkt(image) => image.remove(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Image that takes 4 % of a disk.
    struct Stored<'a> {
        name: &'static str,
        pulled: u64,
        disk: &'a Cell<u8>,
    }

    impl Image for Stored<'_> {
        fn names(&self) -> Vec<String> {
            vec![self.name.to_owned()]
        }

        fn last_use(&self) -> Timestamp {
            Timestamp::from_secs(self.pulled)
        }

        fn disk(&self) -> Result<DiskUse> {
            Ok(DiskUse { path: "/".into(), bytes_percent: self.disk.get(), ..DiskUse::default() })
        }

        async fn check_registry(&self) -> Result<()> {
            if self.name.starts_with("hung.example/") {
                tokio::time::sleep(HUNG).await;
                return Err("timed out".into());
            }
            if self.name == "built:1" { Err("no registry".into()) } else { Ok(()) }
        }

        async fn remove(&self) -> Result<()> {
            if self.name == "stuck:1" {
                return Err("busy".into());
            }
            self.disk.set(self.disk.get() - 4);
            Ok(())
        }
    }

    /// Returns the output and the failures of a run on a disk with this use.
    async fn pruned(percent: u8) -> (String, Vec<String>) {
        let disk = &Cell::new(percent);
        let images = [
            ("c:1", 7),
            ("fresh:1", 11),
            ("b:1", 6),
            ("a:1", 5),
            ("built:1", 1),
            ("wanted:1", 2),
            ("stuck:1", 3),
        ];
        let images = images.map(|(name, pulled)| Stored { name, pulled, disk });
        let limits = Limits { above_percent: 85, used_before: Timestamp::from_secs(10) };
        let mut units = NamesInUnits::default();
        units.add("ExecStart=/usr/bin/docker run wanted:1");
        let (mut output, kept) = Output::kept();
        let failures = prune(images.into(), &units, limits, &mut output).await;
        (kept.out(), failures.iter().map(ToString::to_string).collect())
    }

    #[tokio::test]
    async fn oldest_images_go_until_there_is_room() {
        let (lines, failures) = pruned(86).await;
        assert_eq!(
            lines,
            "kept built:1, which cannot be pulled again: no registry\n\
             removed a:1: the disk of / is 86 % full\nremoved b:1: the disk of / is 82 % full\n"
        );
        assert_eq!(failures, ["cannot remove stuck:1: busy"]);
    }

    #[tokio::test(start_paused = true)]
    async fn hung_registry_is_asked_once() {
        let (disk, begun) = (&Cell::new(99), Instant::now());
        let images =
            ["hung.example/a", "hung.example/b", "c"].map(|name| Stored { name, pulled: 0, disk });
        let limits = Limits { above_percent: 85, used_before: Timestamp::from_secs(10) };
        prune(images.into(), &NamesInUnits::default(), limits, &mut Output::kept().0).await;
        assert_eq!((begun.elapsed(), disk.get()), (HUNG, 95));
    }

    #[tokio::test]
    async fn needed_images_stay_on_a_full_disk() {
        let (lines, _) = pruned(100).await;
        assert_eq!(lines.matches("removed ").count(), 3, "{lines}");
        assert!(!lines.contains("fresh") && !lines.contains("wanted"), "{lines}");
    }
}
