//! The name servers of a lab like a hoster: Debian's `bind9` as a primary that takes signed updates, and as a secondary.

use std::fs;
use std::net::Ipv4Addr;
use std::time::Duration;

use crate::error::LabError;
use crate::hoster;
use crate::lab::Lab;
use crate::operator::Operator;
use crate::process::{Lifetime, Program, RunningProgram};

pub const PRIMARY: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 53);
/// The CA and the visitors ask this one.
pub const SECONDARY: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 54);
/// Zone of which the secondary gets no notice. It asks for changes from time to time.
pub const LAGGING: &str = "late.example";
const LAG_SECONDS: u32 = 15;
const ZONES: [&str; 3] = ["shop.example", "git.example", LAGGING];
/// TTL of the records that a cluster makes, in seconds.
pub const TTL: u32 = 10;
/// File in the operator's home with the key for updates.
pub const KEY_FILE: &str = "dns.key";
const START: Duration = Duration::from_mins(1);

/// Both servers. They end with this value.
#[derive(Debug)]
pub struct NameServers {
    _running: [RunningProgram; 2],
}

impl NameServers {
    /// Returns when the secondary has all zones.
    pub fn start(lab: &Lab, operator: &Operator) -> Result<Self, LabError> {
        operator.run(&format!("/usr/sbin/tsig-keygen cluster > {KEY_FILE}"))?;
        let key = operator.home.join(KEY_FILE);
        let primary = serve(
            lab,
            PRIMARY,
            |zone| {
                let notify = if zone == LAGGING { "no" } else { "yes" };
                format!("type primary; notify {notify}; allow-update {{ key cluster; }};")
            },
            &format!("include \"{}\";", key.display()),
        )?;
        await_zones(operator, PRIMARY)?;

        let secondary = serve(
            lab,
            SECONDARY,
            |_| {
                format!(
                    "type secondary; primaries {{ {PRIMARY}; }}; notify no; min-refresh-time 1;"
                )
            },
            "",
        )?;
        await_zones(operator, SECONDARY)?;
        Ok(Self { _running: [primary, secondary] })
    }
}

fn serve(
    lab: &Lab,
    address: Ipv4Addr,
    role: impl Fn(&str) -> String,
    keys: &str,
) -> Result<RunningProgram, LabError> {
    let directory = lab.folder(&format!("named-{address}"))?;
    let write = |name: &str, text: String| {
        let path = directory.join(name);
        fs::write(&path, text).map_err(LabError::file("write", &path))
    };

    let zones = ZONES.map(|zone| format!("zone {zone} {{ file \"{zone}\"; {} }};", role(zone)));
    write("named.conf", format!(
        "options {{ directory \"{}\"; pid-file none; session-keyfile none; listen-on {{ {address}; }}; listen-on-v6 {{ none; }};
            recursion no; dnssec-validation no; notify-source {address}; notify-delay 0; allow-transfer {{ any; }}; }};
        controls {{ }}; {keys} {}",
        directory.display(),
        zones.concat()
    ))?;
    for zone in ZONES.into_iter().filter(|_| address == PRIMARY) {
        write(
            zone,
            format!(
                "$TTL {TTL}\n@ SOA ns1 owner 1 {LAG_SECONDS} {LAG_SECONDS} 1d {TTL}\n@ NS ns1\n@ NS ns2\nns1 A {PRIMARY}\nns2 A {SECONDARY}\n"
            ),
        )?;
    }

    // In the lab's own namespace, dnsmasq has the port.
    let outside = hoster::outside(lab.net());
    Program::line(&format!("ip -n {outside} address add {address}/24 dev host0")).run(START)?;
    let named = Program::line("/usr/sbin/named -g -4 -n 1 -c").arg(directory.join("named.conf"));
    named.inside(&outside).start(Lifetime::Owned, &directory.join("named.log"))
}

fn await_zones(operator: &Operator, server: Ipv4Addr) -> Result<(), LabError> {
    let zones = ZONES.join(" ");
    let script =
        format!("for zone in {zones}; do dig +short @{server} SOA $zone | grep owner; done");
    operator.until(&script, START).map(drop)
}

/// Returns the command that lets the cluster keep the records of some zones.
#[must_use]
pub fn setting(zones: &str) -> String {
    format!(
        "COREBOX_DNS_KEY=$(cat {KEY_FILE}) corebox cluster set 'dns=rfc2136://{PRIMARY}/{zones},ttl={TTL}'"
    )
}

/// Returns the shell function `address_of HOST NUMBER`, which prints one address of a host, as a visitor would choose it.
/// Its cache uses up the whole TTL.
#[must_use]
pub fn lookup() -> String {
    format!(
        r"address_of() {{
            local now=${{EPOCHREALTIME/./}} until=0 addresses=
            [ ! -e cache.$1 ] || read -r until addresses < cache.$1
            if [ $now -ge $until ]; then
                addresses=$(dig +short @{SECONDARY} A $1 | xargs)
                echo $((now + {TTL}000000)) $addresses > cache.$1
            fi
            addresses=($addresses)
            echo ${{addresses[$2 % ${{#addresses[@]}}]}}
        }}"
    )
}
