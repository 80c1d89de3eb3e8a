//! `docs/operate/postgresql.md`: no commit is lost, whatever happens to the primary's machine.

use testbed::error::LabError;
use testbed::net::Net;
use testbed::patroni::{MEMBERS, Patroni};
use testbed::progress::{Steps, say};

use super::manual;

const PAGE: &str = "postgresql.md";

fn follow(set: &Patroni, place: &str, variables: &str) {
    for block in manual::blocks(PAGE, place) {
        let printed = set.0.show(&format!("{variables}; {}", block.script)).unwrap();
        block.check(PAGE, &printed).unwrap();
    }
}

/// Clients on its own machine could still reach the primary.
fn cut_off(set: &mut Patroni) -> Result<(), LabError> {
    let primary = set.primary()?;
    let others = MEMBERS.into_iter().filter(|number| *number != primary);
    let others =
        others.map(|number| Net::address(number).to_string()).collect::<Vec<_>>().join(",");
    set.0.root(primary, &format!(
        "nft 'add table ip cut; add chain ip cut in {{ type filter hook input priority 0; }}; add rule ip cut in ip saddr {{{others}}} drop'"
    ))?;

    set.until_served()?;
    set.0.root(primary, "nft delete table ip cut")?;
    set.until_whole()
}

fn drain_two(set: &mut Patroni) -> Result<(), LabError> {
    let primary = set.primary()?;
    let other = primary % 3 + 1;
    let said = set.0.show(&format!(
        "fleetctl drain node{primary}; if fleetctl drain node{other}; then false; fi; fleetctl undrain node{primary}"
    ))?;
    assert!(said.contains("needs the instance here while its peer"), "{said}");
    set.until_whole()
}

fn lose_disk(set: &mut Patroni) -> Result<(), LabError> {
    let primary = set.primary()?;
    let number = set.0.root(primary, "docker ps --format '{{.Names}}' | sed -n 's/^db.pg-//p'")?;
    let election =
        set.0.root(primary, "docker ps --format '{{.Names}}' | sed -n 's/^election.pg-//p'")?;
    set.0.cluster.wipe(primary);
    set.until_served()?;

    set.0.install(primary, "shop/member.yml")?;
    set.0.start_docker(primary)?;
    set.0.until("{ corebox status || true; } | grep 'pg_db-'")?;
    let (number, election) = (number.trim(), election.trim());
    set.0.show(&format!(
        "fleetctl data forget --yes pg_db-{number}; fleetctl data forget --yes pg_election-{election}"
    ))?;
    set.until_whole()
}

#[test]
fn soak_patroni_loses_no_commit() {
    type Work = fn(&mut Patroni) -> Result<(), LabError>;
    let steps = Steps::default();
    let mut set = steps.step("three members boot", || Patroni::boot().unwrap());
    steps.step("the page deploys the stack", || {
        follow(&set, "patroni", "IMAGE=patroni");
        set.start_client().unwrap();
    });

    let deploy = "sed -i 's/^      PATRONI_SUPERUSER_USERNAME/      NEW: 1\\n&/; s/1h$/2h/' patroni/compose.yaml; fleetctl deploy patroni/compose.yaml";
    let works: [(&str, Work); 5] = [
        ("the primary loses power", Patroni::lose_power),
        ("it is cut off from the others", cut_off),
        ("it reboots", Patroni::reboot),
        ("a second drain is refused", drain_two),
        ("its disk is lost", lose_disk),
    ];
    for (name, work) in works {
        let outage = steps.step(name, || set.outage(work).unwrap());
        say(&format!("  no commit for {outage:.1?}"));
    }
    steps.step("a deploy replaces one at a time", || {
        let outage = set.outage(|set| set.0.show(deploy).map(drop)).unwrap();
        say(&format!("  no commit for {outage:.1?}"));
    });

    steps.step("a backup is restored", || {
        let before = set.commits().unwrap();
        set.0.show("fleetctl data backup pg; fleetctl data restore pg --yes").unwrap();
        set.until_served().unwrap();
        set.has(&before).unwrap();
    });
}
