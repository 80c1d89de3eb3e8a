//! Chooses the disks of a server that are erased, and finds them again under other names. Pure.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::install::Request;
use crate::install::survey::{Refusal, Survey};
use rpc::wire::report::sentence;
use update::installer::drivers::missing_for_disk;

const DISK_BYTES_MIN: u64 = 4_000_000_000;
/// Mounts without which the old system does not boot.
const SYSTEM_MOUNTS: [&str; 3] = ["/", "/boot", "/boot/efi"];

/// Disk, or a partition, an array or a volume on one. `lsblk` writes numbers as texts or not, by its version.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct Device {
    #[serde(default)]
    children: Vec<Self>,
    #[serde(flatten)]
    columns: serde_json::Map<String, Value>,
}

impl Device {
    fn text(&self, column: &str) -> String {
        match self.columns.get(column) {
            Some(Value::String(text)) => sentence(text.trim()),
            None | Some(Value::Null) => String::new(),
            Some(other) => other.to_string(),
        }
    }

    fn number(&self, column: &str) -> u64 {
        self.text(column).parse().unwrap_or(0)
    }

    pub(super) fn name(&self) -> String {
        self.text("kname")
    }

    /// Returns the device and all that is on it.
    fn all(&self) -> Vec<&Self> {
        [self].into_iter().chain(self.children.iter().flat_map(Self::all)).collect()
    }

    /// Like [`Self::all`], without the mirrors and their members.
    fn unmirrored(&self) -> Vec<&Self> {
        if self.children.iter().any(|it| it.text("type") == "raid1") {
            return Vec::new();
        }
        [self].into_iter().chain(self.children.iter().flat_map(Self::unmirrored)).collect()
    }

    fn has_system(&self) -> bool {
        self.all().iter().any(|it| SYSTEM_MOUNTS.contains(&&*it.text("mountpoint")))
    }

    /// Returns the UUIDs of its contents. The members of an array, or of a file system on several disks, share one.
    fn uuids(&self, counts: impl Fn(&Self) -> bool) -> BTreeSet<String> {
        self.all()
            .into_iter()
            .filter(|it| counts(it))
            .map(|it| it.text("uuid"))
            .filter(|it| !it.is_empty())
            .collect()
    }

    fn is_candidate(&self) -> bool {
        self.number("size") >= DISK_BYTES_MIN && !["1", "true"].contains(&&*self.text("ro"))
    }

    /// Returns a line with all by which its owner knows a disk.
    pub(super) fn description(&self) -> String {
        let contents: BTreeSet<_> =
            self.all().iter().map(|it| it.text("fstype")).filter(|it| !it.is_empty()).collect();
        let used: u64 = self.all().iter().map(|it| it.number("fsused")).sum();
        let serial = self.text("serial");

        let mut parts = vec![
            format!("/dev/{}", self.name()),
            gigabytes(self.number("size")),
            self.text("model"),
        ];
        parts.extend((!serial.is_empty()).then(|| format!("serial {serial}")));
        parts.extend(self.has_system().then(|| "the old system".to_owned()));
        parts.push(if contents.is_empty() {
            "no file system".to_owned()
        } else {
            Vec::from_iter(contents).join(" and ")
        });
        parts.extend((used > 0).then(|| format!("{} in use", gigabytes(used))));
        parts.retain(|part| !part.is_empty());
        parts.join(", ")
    }
}

fn gigabytes(bytes: u64) -> String {
    format!("{}.{} GB", bytes / 1_000_000_000, bytes / 100_000_000 % 10)
}

/// Values by which a disk is found after a boot, when its name may be that of another one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DiskMark(Vec<(String, String)>);

impl DiskMark {
    /// Returns the fewest values that only this disk has. Systems agree on the id of a table, but not always on a serial.
    fn of(disk: &Device, all: &[Device]) -> Result<Self, Refusal> {
        let is_blank = disk.text("ptuuid").is_empty() && disk.text("uuid").is_empty();
        let columns = ["size", "ptuuid", "uuid", "serial"];
        let mark = |count| {
            Self(columns[..count].iter().map(|it| ((*it).to_owned(), disk.text(it))).collect())
        };

        let mut marks = [mark(3), mark(4)].into_iter().skip(usize::from(is_blank && all.len() > 1));
        let unique = marks.find(|mark| mark.find(all).is_ok());
        unique.ok_or_else(|| {
            format!(
                "nothing tells /dev/{} from another disk: it has no serial or table of its own",
                disk.name()
            )
        })
    }

    pub(super) fn find<'a>(&self, all: &'a [Device]) -> Result<&'a Device, Refusal> {
        let fits =
            |disk: &&Device| self.0.iter().all(|(column, value)| disk.text(column) == *value);
        match all.iter().filter(fits).collect::<Vec<_>>()[..] {
            [only] => Ok(only),
            [] => Err("the new system does not find the disk".to_owned()),
            _ => Err("the new system cannot tell the disk from another one".to_owned()),
        }
    }
}

/// Returns the whole disks of a server.
pub(super) fn list(survey: &Survey) -> Result<Vec<Device>, Refusal> {
    #[derive(Default, Deserialize)]
    struct Listing {
        blockdevices: Vec<Device>,
    }
    let mut all = survey.json::<Listing>("disks")?.blockdevices;
    all.retain(|it| {
        it.text("type") == "disk" && it.number("size") > 0 && !it.name().starts_with("zram")
    });
    Ok(all)
}

/// Disks that an installation erases.
#[derive(Debug, Clone)]
pub(super) struct Choice {
    /// The one for the image, then the others.
    pub(super) erased: Vec<Device>,
    pub(super) marks: Vec<DiskMark>,
    pub(super) kept: Vec<Device>,
    /// Facts that the owner should know.
    pub(super) notes: Vec<String>,
}

/// Chooses the disks. The survey has the devices for the typed `disk` and `wipe`, in this order.
pub(super) fn choose(survey: &Survey, request: &Request) -> Result<Choice, Refusal> {
    let (disk, wipe) = (request.disk.as_ref(), &request.wipe);
    let all = list(survey)?;
    let found = survey.lines("named").chain(std::iter::repeat(""));
    let named = disk.into_iter().chain(wipe).zip(found).map(|(typed, path)| {
        let disk = all.iter().find(|it| path.strip_prefix("/dev/") == Some(&it.name()));
        disk.cloned().ok_or_else(|| format!("`{typed}` is none of its disks:{}", lines(&all)))
    });
    let mut erased = named.collect::<Result<Vec<_>, _>>()?;
    if disk.is_none() {
        erased.insert(0, only_candidate(&all)?.clone());
    }

    let taken: BTreeSet<_> = erased.iter().map(Device::name).collect();
    if taken.len() < erased.len() {
        return Err("a disk is named twice".to_owned());
    }
    check_target(&erased[0], survey)?;
    check_contents(&erased, request)?;

    let kept: Vec<_> = all.iter().filter(|it| !taken.contains(&it.name())).cloned().collect();
    // Some rescue systems run from a disk of their own.
    let others: Vec<_> =
        kept.iter().filter(|it| !(request.skips_kexec && it.has_system())).cloned().collect();
    let mut notes = check_others(&erased, &others)?;
    if survey.fact("uefi").is_empty() && !erased[0].has_system() && all.len() > 1 {
        if erased.iter().any(Device::has_system) {
            return Err(format!(
                "its BIOS boots the disk of the old system, and not /dev/{}",
                erased[0].name()
            ));
        }
        notes.push(format!("its BIOS must boot /dev/{} before the other disks", erased[0].name()));
    }

    let marks = erased.iter().map(|disk| DiskMark::of(disk, &all)).collect::<Result<_, _>>()?;
    Ok(Choice { erased, marks, kept, notes })
}

/// Refuses disks with a machine's data, and those that the running system needs while it writes.
fn check_contents(erased: &[Device], request: &Request) -> Result<(), Refusal> {
    let has_corebox = |disk: &&Device| disk.all().iter().any(|it| it.text("partlabel") == "USR-A");
    if let Some(disk) = erased.iter().find(has_corebox).filter(|_| !request.overwrites) {
        return Err(format!(
            "/dev/{} has CoreBox, perhaps with the data of a cluster; `--overwrite` erases it",
            disk.name()
        ));
    }
    if !request.skips_kexec {
        return Ok(());
    }

    let mounted = erased.iter().flat_map(Device::all).find(|it| !it.text("mountpoint").is_empty());
    mounted.map_or(Ok(()), |it| {
        Err(format!(
            "/dev/{} is in use as {}; `--no-kexec` is for a rescue system",
            it.name(),
            it.text("mountpoint")
        ))
    })
}

/// Returns the one disk with the old system, or else the only one.
fn only_candidate(all: &[Device]) -> Result<&Device, Refusal> {
    let knows_system = all.iter().any(Device::has_system);
    let fits = |disk: &&Device| if knows_system { disk.has_system() } else { disk.is_candidate() };
    match all.iter().filter(fits).collect::<Vec<_>>()[..] {
        [] => Err(format!("it has no disk of 4 GB or more{}", lines(all))),
        [only] => Ok(only),
        _ => Err(format!("name one of its disks with `--disk`:{}", lines(all))),
    }
}

fn check_target(disk: &Device, survey: &Survey) -> Result<(), Refusal> {
    let (name, sector_bytes) = (disk.name(), disk.number("log-sec"));
    let drivers = survey.drivers("disk-drivers", &name);
    Err(if !disk.is_candidate() {
        format!("/dev/{name} is read-only, or smaller than 4 GB")
    } else if sector_bytes != 512 {
        format!("/dev/{name} has sectors of {sector_bytes} bytes, and the image needs 512")
    } else if disk.text("mountpoint") == "/" {
        format!(
            "/dev/{name} has no partitions, so the provider boots it without a firmware; choose a direct boot from the disk, and install from a rescue system"
        )
    } else if let Some(driver) = missing_for_disk(&drivers) {
        format!("the image cannot boot from /dev/{name}, since it lacks the driver `{driver}`")
    } else {
        return Ok(());
    })
}

/// Refuses to keep a disk from which the old system could still boot. Returns notes on the others.
fn check_others(erased: &[Device], kept: &[Device]) -> Result<Vec<String>, Refusal> {
    let uuids = |counts: fn(&Device) -> bool| {
        erased.iter().flat_map(|it| it.uuids(counts)).collect::<BTreeSet<_>>()
    };
    let shares = |disk: &Device, with: &BTreeSet<String>| !disk.uuids(|_| true).is_disjoint(with);
    let (of_system, of_any) = (uuids(Device::has_system), uuids(|_| true));
    // A rescue system does not know which array has the old one.
    let knows_system = erased.iter().chain(kept).any(Device::has_system);

    let mut notes = Vec::new();
    for disk in kept {
        let name = disk.name();
        if disk.has_system() || shares(disk, if knows_system { &of_system } else { &of_any }) {
            return Err(format!(
                "/dev/{name} has a part of the old system, which could still boot; erase it too with `--wipe /dev/{name}`"
            ));
        }
        if disk.unmirrored().iter().any(|it| of_any.contains(&it.text("uuid"))) {
            return Err(format!(
                "/dev/{name} shares a volume with an erased disk, whose data would be lost; erase it too with `--wipe /dev/{name}`"
            ));
        }
        if shares(disk, &of_any) {
            notes.push(format!("/dev/{name} keeps its data, and loses its mirror"));
        }
        let mounts = disk.all().into_iter().map(|it| it.text("mountpoint"));
        for path in mounts.filter(|path| path.starts_with('/')) {
            notes.push(format!(
                "/dev/{name} is no longer mounted at {path}, unless the config has a unit for that"
            ));
        }
    }
    if erased[1..].iter().any(|disk| shares(disk, &erased[0].uuids(|_| true))) {
        notes.push("the new system has no mirror: it is on one disk".to_owned());
    }
    Ok(notes)
}

fn lines(disks: &[Device]) -> String {
    disks.iter().flat_map(|disk| ["\n  ".to_owned(), disk.description()]).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::install::survey::tests::with;

    /// Returns a disk with one partition. `uuid` is that of its content.
    fn disk(name: &str, uuid: &str, mount: &str) -> Value {
        let partition = json!({"kname": format!("{name}1"), "uuid": uuid, "mountpoint": mount});
        json!({"kname": name, "type": "disk", "size": "8000000000", "log-sec": 512, "ptuuid": name, "children": [partition]})
    }

    fn chosen(disks: &[Value], typed: &[&str]) -> Result<Choice, Refusal> {
        let typed: Vec<_> = typed.iter().map(|name| format!("/dev/{name}")).collect();
        let listing = json!({"blockdevices": disks}).to_string();
        let survey = with(&[
            ("disks", &listing),
            ("named", &typed.join("\n")),
            ("disk-drivers", "fc sd qla2xxx"),
        ]);
        let (disk, wipe) = (typed.first().cloned(), typed.get(1..).unwrap_or_default().to_vec());
        choose(&survey, &Request { disk, wipe, ..Request::default() })
    }

    #[test]
    fn doubtful_disks_are_refused() {
        let changed = |column: &str, value: Value| {
            let mut changed = disk("a", "1", "/");
            changed[column] = value;
            vec![changed]
        };
        let (mirror, in_rescue) = (
            vec![disk("a", "1", "/"), disk("b", "1", "/")],
            vec![disk("a", "1", ""), disk("b", "1", "")],
        );
        for (disks, typed, why) in [
            (mirror.clone(), &[][..], "name one of its disks"),
            (mirror.clone(), &["a"], "`--wipe /dev/b`"),
            (in_rescue, &["a"], "`--wipe /dev/b`"),
            (vec![disk("a", "1", "/"), disk("b", "2", "")], &["b"], "`--wipe /dev/a`"),
            (mirror.clone(), &["a1"], "none of its disks"),
            (mirror.clone(), &["a", "a"], "named twice"),
            (changed("log-sec", json!(4096)), &[], "sectors of 4096"),
            (changed("size", json!(1 << 30)), &[], "smaller than 4 GB"),
            (changed("partlabel", json!("USR-A")), &["a"], "has CoreBox"),
            (changed("mountpoint", json!("/")), &[], "has no partitions"),
            (vec![disk("a", "1", "/"), disk("b", "2", "")], &["b", "a"], "its BIOS boots"),
            (
                vec![disk("a", "1", "/"), disk("b", "2", "/x"), disk("c", "2", "/x")],
                &["a", "b"],
                "would be lost",
            ),
            (changed("kname", json!("fc")), &[], "`qla2xxx`"),
        ] {
            assert!(chosen(&disks, typed).unwrap_err().contains(why), "{typed:?}: {why}");
        }

        let both = chosen(&mirror, &["a", "b"]).unwrap();
        let from_rescue = Request { skips_kexec: true, ..Request::default() };
        assert!(
            both.notes[0].contains("no mirror")
                && check_contents(&both.erased, &from_rescue).is_err()
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default()
        })]
        #[test]
        fn only_named_disks_are_erased_whatever_their_later_names(
            drawn in prop::collection::vec(("[12]?", "[123]?", "[1234]", "(/|/data)?"), 1..5),
            typed in prop::collection::vec(0..4_usize, 0..3),
            shift in 0..4_usize,
        ) {
            let disks = |shift: usize| {
                let one = |(at, (table, serial, uuid, mount)): (usize, &(String, String, String, String))| {
                    let mut disk = disk(&((at + shift) % drawn.len()).to_string(), uuid, mount);
                    (disk["ptuuid"], disk["serial"], disk["model"]) = (json!(table), json!(serial), json!(at));
                    disk
                };
                drawn.iter().enumerate().map(one).collect::<Vec<_>>()
            };
            let typed: Vec<_> = typed.iter().map(ToString::to_string).collect();
            let Ok(choice) = chosen(&disks(0), &typed.iter().map(String::as_str).collect::<Vec<_>>()) else { return Ok(()) };

            let later: Vec<Device> = serde_json::from_value(json!(disks(shift))).unwrap();
            let erased: Vec<_> = choice.marks.iter().map(|mark| mark.find(&later).unwrap().text("model")).collect();
            let system = drawn.iter().position(|(.., mount)| mount == "/");
            prop_assert!(!typed.is_empty() || system.is_some() || drawn.len() == 1);
            prop_assert_eq!(erased, if typed.is_empty() { vec![system.unwrap_or(0).to_string()] } else { typed });
            prop_assert!(!choice.kept.iter().any(Device::has_system));
        }
    }
}
