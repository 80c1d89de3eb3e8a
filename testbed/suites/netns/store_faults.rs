//! Three real members whose network and disks fail while clients write.
//!
//! nftables drops the packets. strace changes the results of a member's system calls, which needs no
//! device mapper. Each fault hits the leader.

use std::net::SocketAddrV4;
use std::time::Duration;

use base::random::Random;
use testbed::etcd::Member;
use testbed::lab::Lab;
use testbed::net::Net;
use testbed::numbered_writes::NumberedWrites;
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::progress::{Steps, say};
use testbed::wait;
use tokio::runtime::Runtime;

const SOON: Duration = Duration::from_mins(1);
/// Writes that show a working cluster: more than the clients have under way.
const WRITES: u64 = 12;
/// System calls that sync a file.
const SYNCS: &str = "fsync,fdatasync";

#[test]
fn acknowledged_writes_survive_partitions_and_bad_disks() {
    let lab = Lab::start(Lifetime::Owned).unwrap();
    let inside = || {
        let (steps, mut store) = (Steps::default(), Store::start(&lab));
        steps.step("the leader is cut off", || store.partition(&[Lost::Incoming, Lost::Outgoing]));
        steps.step("the leader receives nothing", || store.partition(&[Lost::Incoming]));
        steps.step("the leader sends nothing", || store.partition(&[Lost::Outgoing]));
        steps.step("nobody can connect to the leader", || store.one_way());
        steps.step("its disk is slow", || store.slow_disk());
        steps.step("its syncs fail", || store.broken_disk(SYNCS, "EIO", "Input/output error"));
        steps.step("its disk is full", || store.broken_disk("pwrite64", "ENOSPC", "No space left"));
        let writes = store.runtime.block_on(store.writes.verify(&mut store.members)).unwrap();
        say(&format!("each member has all {writes} acknowledged writes"));
        Ok(())
    };
    lab.net().enter(inside).unwrap();
}

/// Packets between a member and the others that a partition drops.
#[derive(Clone, Copy)]
enum Lost {
    Incoming,
    Outgoing,
}

/// Members in a namespace each, and their clients.
struct Store<'a> {
    lab: &'a Lab,
    namespaces: Vec<String>,
    members: Vec<Member>,
    writes: NumberedWrites,
    runtime: Runtime,
}

impl<'a> Store<'a> {
    fn start(lab: &'a Lab) -> Self {
        let (namespaces, members): (Vec<_>, Vec<_>) = (1..=3).map(|it| member(lab, it)).unzip();
        let listed = members.iter().map(Member::listed).collect::<Vec<_>>().join(",");
        let mut members: Vec<_> =
            members.into_iter().map(|member| member.flag("initial-cluster", &listed)).collect();
        members.iter_mut().try_for_each(Member::start).unwrap();
        let runtime = Runtime::new().unwrap();
        let writes =
            runtime.block_on(async { NumberedWrites::start(&members, &Random::seeded(1)) });
        Self { lab, namespaces, members, writes, runtime }
    }

    /// Waits until all members serve, and returns the position of the leader.
    fn leader(&mut self) -> usize {
        self.members.iter_mut().try_for_each(Member::healthy).unwrap();
        self.writes_continue();
        let leads = |member: &Member| member.leader().is_ok_and(|name| name == member.name);
        wait::until("a leader", SOON, || self.members.iter().position(leads).ok_or("none")).unwrap()
    }

    fn writes_continue(&self) {
        self.runtime.block_on(self.writes.progress(WRITES)).unwrap();
    }

    /// Separates the leader from the other members. Clients still reach it.
    fn partition(&mut self, lost: &[Lost]) {
        let leader = self.leader();
        let nft = |rules: &str| {
            Program::new("nft").arg(rules).inside(&self.namespaces[leader]).run(SOON).unwrap();
        };
        nft("add table ip cut");
        for lost in lost {
            let (hook, address) = match lost {
                Lost::Incoming => ("input", "saddr"),
                Lost::Outgoing => ("output", "daddr"),
            };
            nft(&format!("add chain ip cut {hook} {{ type filter hook {hook} priority 0; }}"));
            nft(&format!("add rule ip cut {hook} ip {address} != {} drop", Net::host()));
        }
        let (alone, other) = (&self.members[leader], &self.members[(leader + 1) % 3]);
        wait::until("another leader", SOON, || match other.leader() {
            Ok(name) if !name.is_empty() && name != alone.name => Ok(()),
            seen => Err(format!("{seen:?}")),
        })
        .unwrap();
        self.writes_continue();
        assert_ne!(alone.get("/health").unwrap().status, 200, "a minority is not healthy");
        nft("delete table ip cut");
    }

    /// Closes the peer port of the leader. Its own connections still work, so it keeps its quorum.
    fn one_way(&mut self) {
        let leader = self.leader();
        let nft = |rules: &str| {
            Program::new("nft").arg(rules).inside(&self.namespaces[leader]).run(SOON).unwrap();
        };
        nft("add table ip cut; add chain ip cut input { type filter hook input priority 0; }");
        nft("add rule ip cut input tcp dport 2380 reject with tcp reset");
        let others = [1, 2].map(|step| &self.members[(leader + step) % 3]);
        wait::until("writes through both followers", SOON, || {
            let written = std::thread::scope(|threads| {
                others
                    .map(|other| threads.spawn(|| other.set("/one-way", "1").is_ok()))
                    .map(|set| set.join().unwrap())
            });
            if written == [true; 2] { Ok(()) } else { Err(format!("{written:?}")) }
        })
        .unwrap();
        nft("delete table ip cut");
    }

    fn slow_disk(&mut self) {
        let leader = self.leader();
        let mut strace = self.inject(leader, SYNCS, "delay_enter=300ms");
        wait::until("slow syncs", SOON, || {
            let log = std::fs::read_to_string(self.lab.dir().join("strace.log")).unwrap();
            if log.matches("DELAYED").count() >= 3 { Ok(()) } else { Err(log) }
        })
        .unwrap();
        self.writes_continue();
        strace.terminate().unwrap();
        strace.wait(SOON).unwrap();
    }

    /// Lets `calls` of the leader fail. It must end with `message`, and start again.
    fn broken_disk(&mut self, calls: &str, error: &str, message: &str) {
        let leader = self.leader();
        let _strace = self.inject(leader, calls, &format!("error={error}"));
        assert_eq!(self.members[leader].ended(SOON).unwrap().code(), Some(1));
        let output = self.members[leader].exit_messages().unwrap().join("\n");
        assert!(output.contains(message), "{output}");
        self.writes_continue();
        self.members[leader].start_healthy().unwrap();
    }

    fn inject(&self, member: usize, calls: &str, fault: &str) -> RunningProgram {
        let id = self.members[member].id().unwrap();
        Program::line(&format!("strace -f -p {id} -e trace={calls} -e inject={calls}:{fault}"))
            .start(Lifetime::Owned, &self.lab.dir().join("strace.log"))
            .unwrap()
    }
}

/// Creates a namespace, and a member for it.
fn member(lab: &Lab, number: u8) -> (String, Member) {
    let (namespace, address) = (lab.net().plug(number).unwrap(), Net::address(number));
    for line in [&format!("addr add {address}/24 dev host0"), "link set host0 up"] {
        Program::line(&format!("ip -n {namespace} {line}")).run(SOON).unwrap();
    }
    let [client, peer] = [2379, 2380].map(|port| SocketAddrV4::new(address, port));
    let member = Member::at(lab.dir(), &format!("member{number}"), client, peer)
        .within(&["ip", "netns", "exec", &namespace].map(str::to_owned));
    (namespace, member)
}
