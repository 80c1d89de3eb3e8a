//! Health, port and needs of a unit: its `[X-Service]` section. systemd and fleet 1.0 ignore it.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::wire::data;
use crate::wire::isolation::{
    self, DOCKER_NETWORK, Membership, NETWORKS_MAX, PORTS_MAX, STRANGER_KEY,
};
use crate::wire::names::UnitName;
use crate::wire::pace::Pace;
use crate::wire::registry::Resources;
use crate::wire::requirements::Requirements;
use crate::wire::routes;
use crate::wire::schedule::Schedule;
use crate::wire::stack::{STACK_KEY, STOP_FIRST_KEY};
use crate::wire::unit_file::UnitFile;
use base::go_duration;
use base::url::Url;
use rpc::balancers::{ClusterPort, Frontend};
pub use rpc::wire::firewall::MachinePort;

pub const SECTION: &str = "X-Service";

/// Most instances of one service.
pub const INSTANCES_MAX: u32 = 10_000;

/// Keys of the section.
const KEYS: &str = "Instances, Port, Route, RoutePriority, Protocol, StripPrefix, RequestHeader, ResponseHeader, \
                    Allow, Login, HTTPS, Sticky, ResponseTimeout, MaxBodySize, Compress, Redirect, RedirectRegex, \
                    DownPage, ClusterPort, HealthCheck, HealthInterval, HealthTimeout, HealthyAfter, HealthyWithin, \
                    StopAfter, Memory, CPUs, Data, Container, Publish, Job, Needs, Names, HealthFailures, \
                    StartGrace, Peers, Schedule, Networks, Internal and MachinePorts";

/// Keys that only daemons with [`Features::stacks`](crate::wire::registry::Features::stacks) know.
const STACK_KEYS: [&str; 8] =
    ["Data", "Container", "Publish", "Job", "Needs", "Names", "HealthFailures", "StartGrace"];

/// Least `Memory` that can be meant as bytes.
const MEMORY_MIN: u64 = 1 << 20;

/// Longest value of a time.
pub const TIME_MAX: Duration = Duration::from_hours(1);

/// Longest value of `HealthyWithin`, which also limits the run of a job.
pub const RUN_TIME_MAX: Duration = Duration::from_hours(24);

/// Shortest interval and timeout of a check.
pub const CHECK_TIME_MIN: Duration = Duration::from_millis(100);

/// Longest time for which a leaving instance waits for the requests of load balancers.
pub const REQUESTS_TIME_MAX: Duration = Duration::from_mins(1);

/// Way to ask an instance if it works.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Check {
    /// A request gets a status below 400.
    Http(Url),
    /// This port of the machine accepts a connection.
    Tcp(u16),
    /// A command line of the shell exits with 0.
    Exec(String),
}

/// Meaning of a service's exit with 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CleanExit {
    /// It is down, and is restarted.
    Restarts,
    /// It has done its work.
    Completes,
}

impl CleanExit {
    /// Reads Compose's `restart: on-failure`. Outside of a stack, that line is common for servers, which must run again.
    fn of(file: &UnitFile) -> Self {
        let is_of_stack = file.values("Unit", STACK_KEY).next().is_some();
        match file.values("Service", "Restart").last() {
            Some("on-failure") if is_of_stack => Self::Completes,
            Some(_) | None => Self::Restarts,
        }
    }
}

/// Content of the section.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "most are keys of the section")]
pub struct ServiceOptions {
    /// Number of instances that `deploy` keeps. Without one, the present number stays.
    pub instances: Option<u32>,
    /// Port at which an instance serves: of its container, or else of the machine.
    pub port: Option<u16>,
    /// Requests that load balancers send to the instances, and how.
    pub frontend: Frontend,
    /// Check. Without one, an active unit passes.
    pub check: Option<Check>,
    /// Time between two checks.
    pub interval: Duration,
    pub timeout: Duration,
    /// Time for which a started instance must pass.
    pub healthy_after: Duration,
    /// `true` if the unit sets that time itself. Each instance then waits for it before it gets clients.
    pub has_healthy_after: bool,
    /// Time in which a started instance must begin to pass.
    pub healthy_within: Duration,
    /// Time between leaving the lists and the stop.
    pub stop_after: Duration,
    /// Share of the machine.
    pub needs: Resources,
    /// Volumes and directories with which an instance stays.
    pub data: BTreeSet<String>,
    /// `true` if it has a `StateDirectory=` and no `Data=`. It leaves its machine only when that is lost.
    pub keeps_state: bool,
    /// Name of the Docker container at whose address an instance serves.
    pub container: Option<String>,
    /// Further ports of the machine that an instance takes.
    pub published: BTreeSet<MachinePort>,
    /// `true` if it runs once for each version.
    pub is_job: bool,
    /// Times at which a job runs instead.
    pub schedule: Option<Schedule>,
    pub clean_exit: CleanExit,
    /// Services whose deploys come first.
    pub after: BTreeSet<String>,
    /// Names of its steady address.
    pub names: BTreeSet<String>,
    /// Number of failed checks in a row that make an instance unhealthy.
    pub failures: u32,
    /// Time for which the instances of the first version may fail.
    pub start_grace: Duration,
    /// `true` if the instances replicate among themselves. They are listed while they run, and stop one at a time.
    pub has_peers: bool,
    /// `true` if an instance never runs beside its successor.
    pub stops_first: bool,
    pub pace: Pace,
    pub membership: Membership,
    /// `true` if the section has a key that older daemons refuse.
    pub needs_stacks: bool,
}

impl Default for ServiceOptions {
    fn default() -> Self {
        Self {
            instances: None,
            port: None,
            frontend: Frontend::default(),
            check: None,
            interval: Duration::from_secs(1),
            timeout: Duration::from_secs(2),
            healthy_after: Duration::from_secs(10),
            has_healthy_after: false,
            healthy_within: Duration::from_mins(5),
            stop_after: Duration::from_millis(300),
            needs: Resources::default(),
            data: BTreeSet::new(),
            keeps_state: false,
            container: None,
            published: BTreeSet::new(),
            is_job: false,
            schedule: None,
            clean_exit: CleanExit::Restarts,
            after: BTreeSet::new(),
            names: BTreeSet::new(),
            failures: 1,
            start_grace: Duration::ZERO,
            has_peers: false,
            stops_first: false,
            pace: Pace::default(),
            membership: Membership::default(),
            needs_stacks: false,
        }
    }
}

/// Mistake in the section.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadOption {
    #[error("[{SECTION}] has no key `{0}`; its keys are {KEYS}")]
    Key(String),
    #[error("`{line}` in [{SECTION}] is not {wanted}")]
    Value {
        /// Key and value.
        line: String,
        wanted: &'static str,
    },
    #[error("`{line}` in [Unit] is not {wanted}")]
    Pace { line: String, wanted: &'static str },
    #[error("the section [{0}] must be written as [{SECTION}]")]
    Section(String),
    /// A key about the route, and the cause. The value may be secret.
    #[error("`{0}` in [{SECTION}] is not valid: {1}")]
    Route(String, String),
    #[error("`Instances` needs a template, such as `{0}@.service`")]
    NoTemplate(String),
    #[error("`{0}` in [{SECTION}] {1}")]
    Isolation(&'static str, &'static str),
    #[error("{0} cannot have `{1}`")]
    Exclusive(&'static str, &'static str),
}

impl ServiceOptions {
    /// Reads the section, if the file has one. Specifiers refer to the unit `name`, or to the first instance of a
    /// template.
    pub fn read(name: &UnitName, file: &UnitFile) -> Result<Option<Self>, BadOption> {
        let all = file.options().iter();
        let mut lines = all.filter(|line| line.section.eq_ignore_ascii_case(SECTION)).peekable();
        if lines.peek().is_none() {
            return Ok(None);
        }
        let name = if name.is_template() { name.with_instance(1) } else { name.clone() };
        let state = file.values("Service", "StateDirectory").last();
        let keeps_state = state.is_some_and(|list| !list.is_empty());
        let (clean_exit, pace) = (CleanExit::of(file), Pace::read(file)?);
        let mut options = Self { keeps_state, clean_exit, pace, ..Self::default() };
        for line in lines {
            if line.section != SECTION {
                return Err(BadOption::Section(line.section.clone()));
            }
            if line.name == "Instances" && name.instance().is_none() {
                return Err(BadOption::NoTemplate(name.prefix().to_owned()));
            }
            options.set(&line.name, name.expand(&line.value.replace("\\\n", " ")).trim())?;
        }
        options.check_kind(Requirements::read(&name, file).global)?;
        check_isolation(&options.membership, file)?;
        let is_stranger = file.values("Unit", STRANGER_KEY).last().and_then(flag);
        options.membership.is_stranger = is_stranger == Some(true);
        options.stops_first =
            file.values("Unit", STOP_FIRST_KEY).last().and_then(flag) == Some(true);
        routes::finish(&mut options.frontend, file)?;
        if options.is_routed() && options.port.is_none() {
            return Err(BadOption::Route("Route".to_owned(), "it needs a `Port`".to_owned()));
        }
        Ok(Some(options))
    }

    fn check_kind(&self, is_global: bool) -> Result<(), BadOption> {
        let has_cluster_port = !self.frontend.cluster_ports.is_empty();
        let clashes = [
            (self.schedule.is_some() && !self.is_job, "a unit without `Job=true`", "Schedule"),
            (is_global && self.is_job, "a global unit", "Job"),
            (is_global && !self.data.is_empty(), "a global unit", "Data"),
            (self.is_job && self.instances.is_some(), "a job", "Instances"),
            (self.is_job && self.check.is_some(), "a job", "HealthCheck"),
            (self.is_job && self.is_routed(), "a job", "Route"),
            (self.is_job && !self.names.is_empty(), "a job", "Names"),
            (self.is_job && self.has_peers, "a job", "Peers"),
            (is_global && self.has_peers, "a global unit", "Peers"),
            (self.has_peers && self.is_routed(), "a service with `Peers`", "Route"),
            (self.is_job && has_cluster_port, "a job", "ClusterPort"),
            (self.has_peers && has_cluster_port, "a service with `Peers`", "ClusterPort"),
        ];
        let found = clashes.into_iter().find(|clash| clash.0);
        found.map_or(Ok(()), |(_, kind, key)| Err(BadOption::Exclusive(kind, key)))
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), BadOption> {
        self.needs_stacks |= STACK_KEYS.contains(&key);
        let bad = |wanted| BadOption::Value { line: format!("{key}={value}"), wanted };
        let time_in = |least, most, wanted| {
            time(value).filter(|time| (least..=most).contains(time)).ok_or_else(|| bad(wanted))
        };
        let any_time = || time_in(Duration::ZERO, TIME_MAX, "a time up to an hour, such as `10s`");
        let check_time = || time_in(CHECK_TIME_MIN, TIME_MAX, "a time from `100ms` to `1h`");
        let words = |is_valid: fn(&str) -> bool, wanted| {
            let word =
                |word: &str| is_valid(word).then(|| word.to_owned()).ok_or_else(|| bad(wanted));
            value.split_whitespace().map(word).collect::<Result<Vec<_>, _>>()
        };
        let networks = || {
            let all = words(isolation::is_network, "a list of networks")?;
            if all.is_empty() { Err(bad("a list of networks")) } else { Ok(all) }
        };
        let ports = || {
            let all: Option<Vec<_>> = value.split_whitespace().map(machine_ports).collect();
            let all = all.ok_or_else(|| bad("a list such as `80 53/udp 8000-8009`"))?;
            Ok(all.into_iter().flatten())
        };
        match key {
            "Data" => {
                self.data.extend(words(data::is_name, "a list of volumes and absolute paths")?);
                self.keeps_state = false;
            }
            "Container" => {
                let name = Some(value.to_owned()).filter(|name| data::is_volume(name));
                self.container = Some(name.ok_or_else(|| bad("the name of a container"))?);
            }
            "Publish" => self.published.extend(ports()?),
            "MachinePorts" => self.membership.machine_ports.extend(ports()?),
            "Networks" => self.membership.networks.extend(networks()?),
            "Internal" => self.membership.internal.extend(networks()?),
            "Job" => self.is_job = flag(value).ok_or_else(|| bad("`true` or `false`"))?,
            "Peers" => self.has_peers = flag(value).ok_or_else(|| bad("`true` or `false`"))?,
            "Needs" => self.after.extend(words(data::is_volume, "a list of services")?),
            "Names" => {
                let names = words(is_dns_name, "a list of DNS names")?;
                self.names.extend(names.iter().map(|name| name.to_lowercase()));
            }
            "HealthFailures" => {
                let count = value.parse().ok().filter(|count| *count > 0);
                self.failures = count.ok_or_else(|| bad("a number from 1"))?;
            }
            "StartGrace" => self.start_grace = any_time()?,
            "Instances" => {
                let count = value.parse().ok().filter(|count| *count <= INSTANCES_MAX);
                self.instances = Some(count.ok_or_else(|| bad("a number up to 10000"))?);
            }
            "Port" => self.port = Some(port(value).ok_or_else(|| bad("a port from 1 to 65535"))?),
            "HealthCheck" => {
                let wanted = "`http://HOST:PORT/PATH`, `tcp:PORT` or `exec:COMMAND`";
                self.check = Some(check(value).ok_or_else(|| bad(wanted))?);
            }
            "HealthInterval" => self.interval = check_time()?,
            "HealthTimeout" => self.timeout = check_time()?,
            "HealthyAfter" => (self.healthy_after, self.has_healthy_after) = (any_time()?, true),
            "HealthyWithin" => {
                self.healthy_within =
                    time_in(CHECK_TIME_MIN, RUN_TIME_MAX, "a time from `100ms` to `24h`")?;
            }
            "Schedule" => {
                let wanted = "a schedule such as `30 3 * * *` or `Mon..Fri 03:30 Europe/Berlin`";
                self.schedule = Some(Schedule::parse(value).ok_or_else(|| bad(wanted))?);
            }
            "StopAfter" => self.stop_after = any_time()?,
            "Memory" => {
                self.needs.memory = bytes(value).ok_or_else(|| bad("a size such as `512M`"))?;
            }
            "CPUs" => {
                let millis = scaled(value, 1_000);
                self.needs.milli_cpus = millis.ok_or_else(|| bad("a number such as `0.5`"))?;
            }
            _ => {
                let set = routes::set(&mut self.frontend, key, value);
                if !set.map_err(|why| BadOption::Route(key.to_owned(), why))? {
                    return Err(BadOption::Key(key.to_owned()));
                }
            }
        }
        Ok(())
    }

    /// Returns `true` if load balancers send requests to the instances.
    pub fn is_routed(&self) -> bool {
        !self.frontend.route.is_empty()
    }

    /// Returns `true` if load balancers send requests or connections to the instances.
    pub fn is_balanced(&self) -> bool {
        self.is_routed() || !self.frontend.cluster_ports.is_empty()
    }

    /// Returns the ports at which the instances get requests.
    pub fn routed_ports(&self) -> BTreeSet<u16> {
        let serving = self.frontend.routes().filter(|(_, route)| !route.only_redirects);
        serving.filter_map(|(_, route)| route.port.or(self.port)).collect()
    }

    /// Returns all ports at which load balancers reach the instances.
    pub fn balanced_ports(&self) -> BTreeSet<MachinePort> {
        let routed = self.routed_ports().into_iter().map(MachinePort::tcp);
        let relayed = self.frontend.cluster_ports.iter();
        routed.chain(relayed.map(ClusterPort::inner)).collect()
    }

    /// Returns the ports that it has on every machine.
    pub fn cluster_ports(&self) -> impl Iterator<Item = MachinePort> {
        self.frontend.cluster_ports.iter().map(ClusterPort::outer)
    }

    /// Returns `true` if only daemons with [`Features::runs`](crate::wire::registry::Features::runs) accept it.
    pub fn needs_runs(&self) -> bool {
        self.schedule.is_some() || self.healthy_within > TIME_MAX
    }

    /// Returns the ports of the machine that an instance takes.
    pub fn machine_ports(&self) -> impl Iterator<Item = MachinePort> {
        let mut own = BTreeSet::new();
        if self.container.is_none() {
            own = self.balanced_ports();
            own.extend(self.port.map(MachinePort::tcp));
        }
        own.into_iter().chain(self.published.iter().copied())
    }

    /// Returns `true` if an instance has files on its machine, and must not leave them.
    pub fn stays(&self) -> bool {
        self.keeps_state || !self.data.is_empty()
    }

    /// Returns `true` if a new version takes the place of an instance, after that has stopped.
    pub fn is_replaced_in_place(&self) -> bool {
        self.stays() || self.has_peers || self.stops_first || !self.published.is_empty()
    }

    /// Returns `true` if an instance of a proven version gets clients from its first passed check on. An open port
    /// does not say that it is ready.
    pub fn serves_early(&self) -> bool {
        matches!(self.check, Some(Check::Http(_) | Check::Exec(_)))
            && !self.has_healthy_after
            && !self.is_replaced_in_place()
    }

    /// Returns the time in which an instance can replace another one. systemd gives a stop 90 s.
    pub fn progress_timeout(&self) -> Duration {
        let requests = if self.is_routed() { REQUESTS_TIME_MAX } else { Duration::ZERO };
        let stop = self.stop_after + requests + Duration::from_secs(100);
        let pause = self.pace.delay.max(self.pace.monitor);
        self.healthy_within.max(self.start_grace) + self.healthy_after + stop + pause
    }
}

/// Refuses keys of isolation that would have no effect.
fn check_isolation(own: &Membership, file: &UnitFile) -> Result<(), BadOption> {
    let joins = || file.values("Service", "ExecStart").any(|line| line.contains(DOCKER_NETWORK));
    let mistakes = [
        (!own.internal.is_subset(&own.networks), "Internal", "has a name that `Networks` lacks"),
        (!own.is_isolated() && !own.machine_ports.is_empty(), "MachinePorts", "needs `Networks`"),
        (own.machine_ports.len() > PORTS_MAX, "MachinePorts", "has more than 512 ports"),
        (own.networks.len() > NETWORKS_MAX, "Networks", "has more than 32 names"),
        (
            own.is_isolated() && !joins(),
            "Networks",
            "needs `docker run --network fl-${FLEET_BRIDGE}` in `ExecStart=`",
        ),
    ];

    let found = mistakes.into_iter().find(|mistake| mistake.0);
    found.map_or(Ok(()), |(_, key, why)| Err(BadOption::Isolation(key, why)))
}

/// Returns the data of a unit, or of all instances that the file of a template asks for.
pub fn all_data(name: &UnitName, file: &UnitFile) -> BTreeSet<String> {
    let read =
        |name: &UnitName| ServiceOptions::read(name, file).ok().flatten().unwrap_or_default();
    let ServiceOptions { mut data, instances, .. } = read(name);

    if name.is_template() && file.values(SECTION, "Data").any(|list| list.contains('%')) {
        let others = 2..=instances.unwrap_or(1);
        data.extend(others.flat_map(|number| read(&name.with_instance(number)).data));
    }
    data
}

/// Returns a sentence for each line of a file that is valid, but cannot be meant.
pub fn warnings(name: &UnitName, file: &UnitFile) -> Vec<String> {
    let is_key = |name: &str| keys().any(|key| key == name);
    let of_systemd = ["Unit", "Service", "Install", "X-Fleet"];
    let lines = file.options().iter();
    let misplaced = lines.filter(|line| of_systemd.contains(&&*line.section) && is_key(&line.name));
    let mut all: Vec<_> = misplaced
        .map(|line| {
            format!(
                "`{}=` has no effect in [{}]; it belongs in [{SECTION}]",
                line.name, line.section
            )
        })
        .chain(crate::wire::backups::Policy::mistakes(file))
        .collect();
    let Ok(Some(options)) = ServiceOptions::read(name, file) else { return all };
    if file.values(SECTION, "Route").nth(1).is_some() {
        all.push(
            "only the last `Route=` counts; join them by `||`, or write `Route.NAME=`".to_owned(),
        );
    }
    if let bytes @ 1..MEMORY_MIN = options.needs.memory {
        all.push(format!("`Memory=` reserves only {bytes} bytes; write a size such as `512M`"));
    }
    if options.keeps_state && name.is_template() {
        all.push(
            "the `StateDirectory=` is left behind if its machine is lost, and by `--blue-green`; \
             `Data=/var/lib/NAME` prevents that, and an empty `Data=` allows it"
                .to_owned(),
        );
    }
    all
}

pub(super) fn flag(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Returns `true` for a name that resolvers pass on. They take `_` too.
pub fn is_dns_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_label = |label: &str| (1..64).contains(&label.len()) && label.bytes().all(is_plain);
    name.len() <= 200
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.split('.').all(is_label)
}

/// Parses `80`, `53/udp` or `8000-8009/tcp`.
pub fn machine_ports(text: &str) -> Option<impl Iterator<Item = MachinePort> + use<>> {
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let range = Some(port(first)?..=port(last)?).filter(|range| !range.is_empty())?;
    let is_udp = protocol == "udp";
    (is_udp || protocol == "tcp").then(|| range.map(move |number| MachinePort { number, is_udp }))
}

pub(super) fn port(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port > 0)
}

fn check(text: &str) -> Option<Check> {
    match text.split_once(':')? {
        ("tcp", number) => port(number.trim()).map(Check::Tcp),
        ("exec", line) if !line.trim().is_empty() => Some(Check::Exec(line.trim().to_owned())),
        ("http", _) => text.parse().ok().map(Check::Http),
        _ => None,
    }
}

/// Parses a time as Go or systemd writes it.
pub(super) fn time(text: &str) -> Option<Duration> {
    let text = text.replace(' ', "").replace("min", "m").replace("sec", "s");
    go_duration::parse(&text).or_else(|| scaled(&text, 1_000).map(Duration::from_millis))
}

/// Parses a size. `K`, `M`, `G` and `T` are powers of 1024, as in systemd.
pub(super) fn bytes(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let unit = unit.to_ascii_lowercase();
    let unit = unit.trim_suffix('b');
    let power =
        ["", "k", "m", "g", "t"].iter().position(|suffix| *suffix == unit.trim_suffix('i'))?;
    scaled(number.trim(), 1 << (10 * power))
}

/// Returns a number with up to three decimals, times `factor`.
fn scaled(text: &str, factor: u64) -> Option<u64> {
    let (whole, part) = text.split_once('.').unwrap_or((text, ""));
    let is_number = part.len() <= 3 && text.bytes().any(|byte| byte.is_ascii_digit());
    let thousandths: u64 = format!("{whole}{part:0<3}").parse().ok().filter(|_| is_number)?;
    Some(thousandths.checked_mul(factor)? / 1_000)
}

pub fn keys() -> impl Iterator<Item = &'static str> {
    KEYS.split(", ").flat_map(|part| part.split(" and "))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn each_listed_key_is_known() {
        for key in keys() {
            let result = ServiceOptions::default().set(key, "1");
            assert_ne!(result, Err(BadOption::Key(key.to_owned())));
        }
    }

    fn read(name: &str, lines: &str) -> Result<ServiceOptions, String> {
        let file = UnitFile::parse(&format!("[X-Service]\n{lines}")).unwrap();
        let read = ServiceOptions::read(&name.parse().unwrap(), &file);
        read.map(Option::unwrap).map_err(|error| error.to_string())
    }

    #[test]
    fn values_have_their_usual_spellings() {
        let options =
            read("a@7.service", "Port=808%i\nHealthCheck=exec:test -e \\\n/run/%p\nCPUs=.5")
                .unwrap();
        assert_eq!((options.port, options.needs.milli_cpus), (Some(8087), 500));
        assert_eq!(options.check, Some(Check::Exec("test -e  /run/a".to_owned())));
        for size in ["512M", "512m", "512Mi", "512 MiB", "0.5G", "536870912"] {
            assert_eq!(read("a.service", &format!("Memory={size}")).unwrap().needs.memory, 1 << 29);
        }
        for time in ["90", "90s", "1.5m", "1min 30sec"] {
            let options = read("a@.service", &format!("HealthyAfter={time}\nPort=%i")).unwrap();
            assert_eq!(options.healthy_after.as_secs(), 90);
        }
    }

    #[test]
    fn only_keys_of_the_section_count_as_misplaced() {
        let file = UnitFile::parse("[Service]\n=a\nand=b\nPort=1\nStartGrace=1").unwrap();
        assert_eq!(warnings(&"a.service".parse().unwrap(), &file).len(), 2);
    }

    #[test]
    fn mistakes_are_named() {
        for (line, message) in [
            ("Replicas=3", "[X-Service] has no key `Replicas`; its keys are Instances, "),
            ("Instances=3", "`Instances` needs a template, such as `a@.service`"),
            ("Port=0", "`Port=0` in [X-Service] is not a port"),
            ("HealthCheck=https://a/", "`HealthCheck=https://a/` in [X-Service] is not `http://"),
            ("HealthInterval=0", "`HealthInterval=0` in [X-Service] is not a time from"),
            ("Port=1\nRoute=Host(shop)", "`Route` in [X-Service] is not valid: a number or a text"),
            ("Route=Host(`shop`)", "`Route` in [X-Service] is not valid: it needs a `Port`"),
            ("Port=1\nSticky=yes", "`Route` in [X-Service] is not valid: it is missing"),
            ("Login=ada:secret", "`Login` in [X-Service] is not valid: a login is `NAME:HASH`"),
            ("Allow=10.0.0.0/8 office", "`Allow` in [X-Service] is not valid: \"office\" is not"),
            (
                "RequestHeader=Content-Length: 1",
                "`RequestHeader` in [X-Service] is not valid: the header",
            ),
            ("Memory=1X", "`Memory=1X` in [X-Service] is not a size"),
            ("Data=a ../b", "`Data=a ../b` in [X-Service] is not a list of volumes"),
            ("Publish=9-8", "`Publish=9-8` in [X-Service] is not a list such as"),
            ("Networks=", "`Networks=` in [X-Service] is not a list of networks"),
            ("Networks=a", "`Networks` in [X-Service] needs `docker run --network"),
            ("Networks=a\nInternal=b", "`Internal` in [X-Service] has a name that"),
            ("MachinePorts=22", "`MachinePorts` in [X-Service] needs `Networks`"),
            ("Names=a..b", "`Names=a..b` in [X-Service] is not a list of DNS names"),
            ("Job=yes\nHealthCheck=tcp:1", "a job cannot have `HealthCheck`"),
            ("Data=a\n[X-Fleet]\nGlobal=true", "a global unit cannot have `Data`"),
            ("CPUs=", "`CPUs=` in [X-Service] is not a number"),
            ("[x-service]\nPort=1", "the section [x-service] must be written as [X-Service]"),
        ] {
            let error = read("a.service", line).unwrap_err();
            assert!(error.starts_with(message), "{error}");
        }
    }

    proptest! {
        #[test]
        fn any_value_is_read_or_refused(
            key in "Instances|Port|HealthCheck|HealthyAfter|Memory|CPUs|Publish|Data|Names",
            value in "(tcp:|exec:|http://)?[-+0-9. ]{0,24}[a-zA-Zµ%]{0,3}",
        ) {
            if let Err(error) = read("a@1.service", &format!("{key}={value}")) {
                prop_assert!(error.starts_with(&format!("`{key}=")), "{error}");
            }
        }
    }
}
