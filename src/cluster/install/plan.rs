//! Decides what becomes of a server: its role, its disks, and the files that it begins with.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::timeout;

use crate::admin::founding::{Folder, MemberFile};
use crate::error::{CommandError, Result, invalid};
use crate::install::disks::{self, DiskMark};
use crate::install::survey::{Refusal, Survey};
use crate::install::{Request, network};
use base::board::Board;
use base::cli::context::{Members, member_url};
use base::interfaces::is_public;
use base::net::{Net as _, TokioNet};
use provision::wire::cloud_config::hostname::to_valid_hostname;
use provision::wire::trust::Membership;
use rpc::wire::report::sentence;
use rpc::wire::settings::SSH_KEYS;
use update::wire::boot_files::{KernelOptions, NO_SERIAL_PORTS};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Names that all servers of a provider may have.
const COMMON_HOSTNAMES: [&str; 5] =
    ["localhost", "rescue", "debian", "ubuntu", "rescue-customer-eu"];

/// Name or address of a host, with the addresses that it stands for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) addresses: Vec<IpAddr>,
}

impl Host {
    /// A name that only the servers can resolve has no addresses.
    pub(super) async fn resolve(name: &str) -> Self {
        let net = TokioNet::default();
        let found = timeout(LOOKUP_TIMEOUT, net.resolve(name.trim_matches(['[', ']']))).await;
        Self { name: name.to_owned(), addresses: found.into_iter().flatten().flatten().collect() }
    }

    pub(super) fn ipv4(&self) -> Option<IpAddr> {
        self.addresses.iter().copied().find(IpAddr::is_ipv4)
    }
}

/// Facts from the directory of the cluster.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    /// Members that its configs list.
    pub(super) listed: Vec<Host>,
    /// Member that `--member` names.
    named: Option<Host>,
    /// Fingerprints of its secrets.
    pub(super) authorities: BTreeSet<String>,
    pub(super) ssh_keys: Vec<String>,
    /// `true` if its machines find their own addresses among the members.
    finds_addresses: bool,
}

impl Cluster {
    pub(super) async fn read(folder: &Folder, request: &Request) -> Result<Self> {
        if !folder.member().exists() {
            return invalid(format!(
                "there is no `{}`; name the cluster's directory with `--directory`",
                folder.member().display()
            ));
        }
        let file = MemberFile::read(&folder.member())?;
        let Membership::Member(Members { hosts, .. }) = &file.config.coreos.membership else {
            return invalid(format!(
                "`{}` has no valid section `cluster`",
                folder.member().display()
            ));
        };
        if let Some(typed) = request.member.as_ref().filter(|typed| member_url(typed).is_none()) {
            return invalid(format!("`{typed}` is not an address or a name"));
        }

        let seed = file.seed();
        let added = seed.settings.items(&SSH_KEYS).into_iter().filter_map(|(_, key)| key);
        let mut ssh_keys = file.config.ssh_authorized_keys.clone();
        ssh_keys.extend(added.filter(|key| key.expires.is_none()).map(|key| key.line));
        if ssh_keys.is_empty() {
            return Err(CommandError::NoSshKey);
        }

        let mut listed = Vec::new();
        for name in hosts.iter().chain(&request.member) {
            listed.push(Host::resolve(name).await);
        }
        let named = listed.pop_if(|_| request.member.is_some());
        let finds_addresses = file.config.coreos.address == "auto";
        Ok(Self { listed, named, authorities: folder.authorities()?, ssh_keys, finds_addresses })
    }

    /// Returns the signs of a slip in `--member`, for a server that is known by these addresses.
    fn notes_on_named(&self, known: &[IpAddr]) -> Vec<String> {
        let Some(Host { name, addresses }) = &self.named else { return Vec::new() };
        let mut notes = Vec::new();
        if self.listed.iter().all(|it| it.name != *name) {
            notes.push(format!("{name} is not listed, so it is a spare until a member is missing"));
        }
        if !addresses.is_empty() && !addresses.iter().any(|ip| known.contains(ip)) {
            notes.push(format!("{name} is none of its addresses, so a NAT must lead from there"));
        }
        notes
    }

    /// Returns the entry of a server with these addresses, which `ssh` reaches as `reached`.
    fn entry_of(&self, reached: &Host, own: &[IpAddr]) -> Option<&Host> {
        let has = |entry: &Host, addresses: &[IpAddr]| {
            entry.addresses.iter().any(|ip| addresses.contains(ip))
        };
        let by_name = || {
            self.listed.iter().find(|it| {
                it.name.eq_ignore_ascii_case(&reached.name) || has(it, &reached.addresses)
            })
        };
        self.named
            .as_ref()
            .or_else(|| self.listed.iter().find(|entry| has(entry, own)))
            .or_else(by_name)
    }
}

/// All that the steps after the switch need. A second run reads it from the cluster's directory.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Plan {
    /// Its name among the members; `None` for a worker.
    pub(super) entry: Option<String>,
    /// Host to which `ssh` connects.
    pub(super) reached: Host,
    pub(super) addresses: Vec<IpAddr>,
    /// The disk for the image, then the others that are erased.
    pub(super) disks: Vec<DiskMark>,
    pub(super) kernel_options: String,
    /// Flags that have led to it.
    pub(super) choices: String,
    /// Lines for the owner.
    pub(super) lines: Vec<String>,
    /// Files of the OEM partition by their paths, without the host key.
    #[serde(skip)]
    pub(super) files: BTreeMap<String, String>,
    /// Present names of the disks.
    #[serde(skip)]
    pub(super) disk_names: Vec<String>,
}

impl Plan {
    /// Pure.
    pub(super) fn of(
        survey: &Survey,
        reached: Host,
        cluster: &Cluster,
        request: &Request,
    ) -> std::result::Result<Self, Refusal> {
        let choice = disks::choose(survey, request)?;
        let network = network::read(survey)?;
        let entry = cluster.entry_of(&reached, &network.addresses);

        let mut files: BTreeMap<_, _> = network
            .files
            .into_iter()
            .map(|(name, text)| (format!("etc/systemd/network/{name}"), text))
            .collect();
        files.extend(
            own_addresses(entry, &reached, &network.addresses, cluster)
                .map(|text| ("network.conf".to_owned(), text)),
        );
        let others = [
            ("cloud-config.yml", first_config(survey.fact("hostname"), &cluster.ssh_keys)),
            ("etc/ssh/sshd_config.d/05-install.conf", sshd_config(survey.fact("connection"))),
            ("no-user-data", "The provider's user-data was written for another system.\n".into()),
        ];
        files.extend(others.map(|(path, text)| (path.to_owned(), text)));

        let role =
            entry.map_or("a worker".to_owned(), |entry| format!("the member {}", entry.name));
        let firmware = if survey.fact("uefi").is_empty() { "BIOS" } else { "UEFI" };
        let mut lines = vec![format!(
            "becomes {role}; it runs {}, and boots by {firmware}",
            sentence(survey.fact("system"))
        )];
        lines.extend(choice.erased.iter().map(|disk| format!("ERASES   {}", disk.description())));
        lines.extend(choice.kept.iter().map(|disk| format!("keeps    {}", disk.description())));
        lines.extend(network.lines.iter().map(|line| format!("network  {line}")));
        lines.extend(choice.notes.iter().map(|note| format!("note     {note}")));
        let known = [&*network.addresses, &reached.addresses].concat();
        lines.extend(cluster.notes_on_named(&known).iter().map(|note| format!("note     {note}")));
        if let Some(ip) =
            reached.ipv4().filter(|ip| is_public(*ip) && !network.addresses.contains(ip))
        {
            lines.push(format!("note     it is behind NAT; reserve {ip} for it, since the machine will not notice a change"));
        }

        Ok(Self {
            entry: entry.map(|entry| entry.name.clone()),
            kernel_options: kernel_options(survey, &request.kernel_options)?,
            disk_names: choice.erased.iter().map(disks::Device::name).collect(),
            disks: choice.marks,
            choices: request.choices(),
            addresses: network.addresses,
            reached,
            lines,
            files,
        })
    }
}

/// Returns `network.conf` for a server that cannot find its addresses by itself, as behind NAT.
fn own_addresses(
    entry: Option<&Host>,
    reached: &Host,
    own: &[IpAddr],
    cluster: &Cluster,
) -> Option<String> {
    let is_found =
        |ip: &IpAddr| cluster.finds_addresses && cluster.named.is_none() && own.contains(ip);
    let address = entry.and_then(Host::ipv4).filter(|ip| !is_found(ip));
    let count = own.iter().filter(|ip| ip.is_ipv4() && is_public(**ip)).count();
    let public = reached.ipv4().filter(|ip| is_public(*ip) && (count == 0 || own.contains(ip)));

    // An address of its own needs no line if it is the only public one.
    let lines = [("address", address), ("public-address", public.filter(|_| count != 1))];
    let text: String =
        lines.into_iter().filter_map(|(key, ip)| Some(format!("{key}={}\n", ip?))).collect();
    (!text.is_empty()).then_some(text)
}

/// Returns the cloud-config that lets the owner in, also without the cluster's config.
fn first_config(hostname: &str, ssh_keys: &[String]) -> String {
    let hostname = to_valid_hostname(hostname);
    let is_own = !hostname.is_empty()
        && !COMMON_HOSTNAMES.contains(&hostname.split('.').next().unwrap_or_default());
    let hostname = if is_own { format!("hostname: {}\n", json!(hostname)) } else { String::new() };
    format!("#cloud-config\n{hostname}ssh_authorized_keys: {}\n", json!(ssh_keys))
}

/// Returns sshd's settings. It keeps the port of the owner's `connection`, since a firewall may allow no other.
fn sshd_config(connection: &str) -> String {
    let port = connection
        .split(' ')
        .nth(3)
        .and_then(|port| port.parse::<u16>().ok())
        .filter(|port| *port != 22);
    let ports = port.map_or_default(|port| format!("Port 22\nPort {port}\n"));
    format!("PasswordAuthentication no\nKbdInteractiveAuthentication no\n{ports}")
}

/// Returns the consoles of the old system, and the owner's options. A serial port that is off can hang a boot.
fn kernel_options(survey: &Survey, own: &KernelOptions) -> std::result::Result<String, Refusal> {
    let mut consoles: Vec<_> = survey
        .options()
        .filter(|option| option.starts_with("console=") || *option == NO_SERIAL_PORTS)
        .collect();
    let is_of_port =
        |option: &&str| option.starts_with("console=ttyS") || *option == NO_SERIAL_PORTS;
    // The image for arm64 names no console, and takes that of the firmware.
    if survey.board() == Board::Amd64 && !consoles.iter().any(is_of_port) {
        consoles.push(NO_SERIAL_PORTS);
    }
    let options = KernelOptions::parse(&consoles.join(" ")).and_then(|consoles| consoles.with(own));
    options.map(|options| options.to_string()).map_err(|why| why.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::install::survey::tests::with;

    fn host(ip: &str) -> Host {
        Host { name: ip.to_owned(), addresses: vec![ip.parse().unwrap()] }
    }

    #[test]
    fn server_is_the_member_with_one_of_its_addresses() {
        let behind_nat =
            r#"[{"ifname": "eth0", "address": "02:00", "addr_info": [{"local": "172.31.0.5"}]}]"#;
        let behind_nat = with(&[("links", behind_nat), ("card-drivers", "eth0 ena")]);
        for (survey, listed, entry, conf) in [
            (&with(&[]), "203.0.113.11", Some("203.0.113.11"), None),
            (&with(&[]), "10.99.0.11", Some("10.99.0.11"), None),
            (&with(&[]), "10.99.0.12", None, None),
            (
                &behind_nat,
                "203.0.113.11",
                Some("203.0.113.11"),
                Some("address=203.0.113.11\npublic-address=203.0.113.11\n"),
            ),
            (&behind_nat, "203.0.113.12", None, Some("public-address=203.0.113.11\n")),
        ] {
            let cluster =
                Cluster { listed: vec![host(listed)], finds_addresses: true, ..Cluster::default() };
            let plan =
                Plan::of(survey, host("203.0.113.11"), &cluster, &Request::default()).unwrap();
            assert_eq!(
                (plan.entry.as_deref(), plan.files.get("network.conf").map(String::as_str)),
                (entry, conf)
            );
        }
    }

    #[test]
    fn plan_names_a_member_address_that_is_neither_listed_nor_its_own() {
        let notes = |named| {
            let (listed, named) = (vec![host("203.0.113.11")], Some(host(named)));
            let cluster = Cluster { listed, named, ..Cluster::default() };
            let plan = Plan::of(&with(&[]), host("203.0.113.11"), &cluster, &Request::default());
            plan.unwrap().lines.iter().filter(|line| line.starts_with("note")).count()
        };
        assert_eq!(["203.0.113.11", "10.99.0.11", "203.0.113.41"].map(notes), [0, 1, 2]);
    }

    #[test]
    fn only_the_old_consoles_stay() {
        let options = |old: &str| {
            kernel_options(&with(&[("facts", old)]), &KernelOptions::parse("a=1").unwrap()).unwrap()
        };
        assert_eq!(
            options("options=ro console=tty0 console=ttyS0,9600 quiet"),
            "console=tty0 console=ttyS0,9600 a=1"
        );
        assert_eq!(options("options=ro quiet"), "8250.nr_uarts=0 a=1");
        assert_eq!(options("options=ro quiet\narch=aarch64"), "a=1");
    }
}
