//! Finds the keys of a service that reach beyond its container, and so are refused for the role `deploy`.
//!
//! The lists have what is harmless, so a new key is a privilege until it is added here. `mounts`, `ports` and
//! `image_volumes` note their own.
//!
//! **Not here:** the names that belong to other stacks ([`crate::confinement`]).

use crate::compose::draft::{Draft, Kind, Network};
use crate::compose::tree::{Item, Value};
use base::docker::image_name::registry_of;
use base::docker::run_line::is_plain;
use base::url::Url;
use fleet_api::wire::built;

/// Keys that are harmless with any value, or whose values are checked where they are read.
const KEYS: &str = "attach build cap_drop command configs container_name cpu_count cpu_period cpu_quota cpu_shares \
    cpus cpuset depends_on deploy develop dns dns_opt dns_search domainname entrypoint env_file environment expose \
    extra_hosts group_add healthcheck hostname image init labels links logging mem_limit mem_reservation \
    mem_swappiness memswap_limit networks oom_kill_disable pids_limit platform ports profiles read_only restart \
    scale secrets shm_size stdin_open stop_grace_period stop_signal sysctls tmpfs tty user volumes working_dir";
/// The same for `x-service`.
const OPTIONS: &str = "Allow AllowErrors AutoUpdate CPUs Compress DownPage HTTPS HealthFailures HealthInterval \
    HealthTimeout HealthyAfter HealthyWithin Instances Job Login MaxBodySize Memory Peers Port Protocol Redirect RedirectRegex RequestHeader \
    ResponseHeader ResponseTimeout Route RoutePriority Routes Schedule StartGrace Sticky StopAfter StripPrefix";
/// Capabilities that Docker gives each container. Files add them after `cap_drop: [ALL]`.
const CAPABILITIES: &str = "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD NET_BIND_SERVICE NET_RAW \
    SETFCAP SETGID SETPCAP SETUID SYS_CHROOT";
/// Limits that give a process no precedence over others.
const ULIMITS: &str = "as core fsize memlock nofile nproc stack";

fn is_among(list: &str, word: &str) -> bool {
    list.split_whitespace().any(|own| own == word)
}

/// Adds the privileges of a service whose keys are all read.
pub(super) fn add(draft: &mut Draft, service: &Item) {
    for (key, item) in service.entries().unwrap_or_default() {
        if !is_harmless(key, item) {
            draft.needs_admin(&item.note(""), "use this key, or this value of it");
        }
    }
    let options = service.get("x-service").and_then(|own| own.entries().ok());
    for (key, item) in options.unwrap_or_default() {
        let is_own_check = key == "HealthCheck" && all_texts(item, is_of_container);
        if !is_among(OPTIONS, key) && !is_own_check {
            draft.needs_admin(&item.note(""), "use this key, or this value of it");
        }
    }

    let has_address = draft.network == Network::Bridge && draft.kind != Kind::Job;
    let probes =
        draft.options.iter().any(|(key, it)| key == "HealthCheck" && !it.starts_with("exec:"));
    let further = [
        (
            draft.network == Network::Bridge && !draft.membership.is_isolated(),
            "deploy a stack that is not isolated; `corebox deploy --isolate` isolates it",
        ),
        // That would be one of the machine.
        (
            !has_address && (draft.has("Port") || probes),
            "give a port to a job, or without a network",
        ),
        // The cluster does not know them, and so not the links in them.
        (
            draft.kind == Kind::Global && !draft.directories.is_empty(),
            "give directories to a global service; use a named volume",
        ),
        // A backslash would join the next line of the unit.
        (
            draft.options.iter().any(|(_, it)| it.ends_with('\\') || it.contains(char::is_control)),
            "break a value of `x-service` into lines",
        ),
        (!is_own_image(draft), "name an image by its id, or one that the cluster keeps for others"),
    ];
    for (_, what) in further.into_iter().filter(|(applies, _)| *applies) {
        draft.needs_admin(&service.note(""), what);
    }
}

fn all_texts(item: &Item, is_harmless: impl Fn(&str) -> bool) -> bool {
    item.list().iter().all(|it| it.text().is_ok_and(|text| text.is_empty() || is_harmless(text)))
}

fn is_harmless(key: &str, item: &Item) -> bool {
    let is_one_of = |list| all_texts(item, |text| is_among(list, text));
    match key {
        _ if is_among(KEYS, key) || matches!(item.value, Value::Null) => true,
        "cap_add" => {
            all_texts(item, |name| is_among(CAPABILITIES, name.to_uppercase().trim_prefix("CAP_")))
        }
        "cgroup" => is_one_of("private"),
        "ipc" => is_one_of("none private shareable"),
        "network_mode" => is_one_of("bridge default none"),
        "oom_score_adj" => all_texts(item, |score| score.parse::<u16>().is_ok()),
        "privileged" => item.flag() == Ok(false),
        // It would run whatever a machine has under that name.
        "pull_policy" => all_texts(item, |policy| policy != "never"),
        "security_opt" => {
            is_one_of("no-new-privileges no-new-privileges:true no-new-privileges=true")
        }
        "ulimits" => {
            item.entries().is_ok_and(|all| all.iter().all(|(it, _)| is_among(ULIMITS, it)))
        }
        _ => is_one_of(""),
    }
}

/// Returns `true` for a value of `HealthCheck=` that asks the container itself. A command would run on the machine.
fn is_of_container(check: &str) -> bool {
    let is_loopback = |url: Url| url.origin.is_loopback();
    check.starts_with("tcp:")
        || (check.starts_with("http:") && check.parse().is_ok_and(is_loopback))
}

/// Returns `false` if Docker could take the name for a flag or for the start of an id, or for the build of another stack.
fn is_own_image(Draft { image, build, is_built_by_other, .. }: &Draft) -> bool {
    let is_id = image.trim_prefix("sha256:").bytes().all(|digit| digit.is_ascii_hexdigit());
    let is_built = build.is_some() || *is_built_by_other;
    // Loopback has many names.
    let port = |registry: &str| registry.rsplit_once(':')?.1.parse::<u16>().ok();

    image.chars().all(is_plain)
        && image.starts_with(|first: char| first.is_ascii_alphanumeric())
        && !is_id
        && (is_built || port(&registry_of(image)) != port(built::REGISTRY))
}
