//! Backups that 0.3.0 has made, while the members update one after the other.

use testbed::hosting::Hosting;
use testbed::machine::Machine as _;
use testbed::net::Net;
use testbed::nodes::Node;
use testbed::operator::with_agent;
use testbed::progress::Steps;
use testbed::{bucket, registry};

use super::pairs::STACK;
use super::{BOOT, MEMBERS, SHUTDOWN};

const INSIDE: &str = "fleetctl exec -T db.notes --";

#[test]
fn soak_backups_on_the_disk_of_00fe681e_work_through_the_update() {
    let steps = Steps::default();
    let released = testbed::from_xtask("COREBOX_RELEASED").unwrap().join("00fe681e");
    let (old, new) = (released.join("image"), testbed::vm::image_folder().unwrap());
    let earlier = format!("'{}/corebox'", released.display());
    let Hosting { cluster, operator } = Hosting::empty().unwrap();
    let _server = bucket::start(&operator).unwrap();
    std::fs::write(operator.home.join("notes.yaml"), STACK).unwrap();

    let run = |script: &str| operator.run(&with_agent(&format!("exec 2>&1; {script}"))).unwrap();
    let until = |script: &str| operator.until(&with_agent(script), BOOT).unwrap();
    let has_note = |note: &str| until(&format!("{INSIDE} busybox grep -x {note} /data/note"));
    // The check waits until each destination has answered, and fills it.
    let save_and_restore = |client: &str, note: &str| {
        until(&format!("{INSIDE} sh -c 'echo {note} > /data/note'"));
        until(&format!("{client} data backup notes && {client} data check notes"));
        run(&format!("{INSIDE} sh -c 'echo wrong > /data/note'"));
        run(&format!("{client} data restore notes --yes"));
        has_note(note);
    };
    let switch = |node: &mut Node, image| {
        node.restart_into(image, SHUTDOWN).unwrap();
        node.ssh().start_docker(BOOT).unwrap();
        until("etcdctl cluster-health");
    };

    let mut nodes =
        steps.step("0.3.0 founds a cluster with a bucket, and restores a stack", || {
            let members = MEMBERS.map(|number| Net::address(number).to_string()).join(",");
            run(&format!(
                "{} {earlier} cluster new shop --members {members} --backup s3://backups/shop",
                bucket::variables()
            ));
            let config = operator.config("member").unwrap() + &registry::write_files();
            let create = |number| Node::create(cluster.lab(), number, &config)?.with_docker();
            let mut nodes = MEMBERS.map(|number| create(number).unwrap());
            for node in &mut nodes {
                node.switch_to(&old).unwrap();
                node.power_on().unwrap();
            }
            for node in &nodes {
                node.ssh().start_docker(BOOT).unwrap();
            }

            until("fleetctl list-machines --no-legend | wc -l | grep -x 3");
            run(&format!("VERSION=0 {earlier} deploy notes.yaml"));
            save_and_restore(&earlier, "first");
            nodes
        });
    let first = run("date -u +%FT%TZ");

    steps.step("today's client says what these members cannot do", || {
        for words in ["restore notes --only notes_data", "drop notes"] {
            run(&format!("{{ corebox data {words} --yes 2>&1 || true; }} | grep 'update the members first'"));
        }
        run("{ corebox data restore notes 2>&1 || true; } | grep 'does not back up the present data'");
    });
    for (node, number) in nodes.iter_mut().zip(MEMBERS) {
        steps.step(&format!("both clients work after the update of member {number}"), || {
            switch(node, &new);
            save_and_restore(&earlier, &format!("earlier-{number}"));
            save_and_restore("corebox", &format!("present-{number}"));
        });
    }
    steps.step("all is well, and the backup and the files that 0.3.0 has left are there", || {
        until("corebox status >&2");
        let aside = run("corebox data check notes; corebox data list --all | grep -c 'put aside'");
        assert_eq!(aside.lines().last(), Some("7"), "{aside}");
        run(&format!("corebox data restore notes --at {} --yes", first.trim()));
        has_note("first");
    });
    steps.step("0.3.0 restores a later backup after a rollback of all members", || {
        until(&format!("{INSIDE} sh -c 'echo last > /data/note'"));
        until("corebox data backup notes");
        for node in &mut nodes {
            switch(node, &old);
        }

        until(&format!("{INSIDE} busybox rm /data/note"));
        until(&format!("{earlier} data check notes"));
        run(&format!("{earlier} data restore notes --yes"));
        has_note("last");
    });
}
