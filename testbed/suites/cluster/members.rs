//! A cluster of three whose members stop, are killed and return.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base::http::client::HttpClient;
use base::net::TokioNet;
use base::tasks::Tasks;
use rpc::keys::Keys as _;
use rpc::keys_contract::{contract, without_directories};
use rpc::keys_http::KeysClient;
use rpc::keys_v3::KeysV3;
use rpc::v3;
use testbed::etcd::{ANSWER, Member, START};
use testbed::wait;

/// Timeout for the next write after the loss of a member.
const SOON: Duration = Duration::from_secs(5);
const NAMES: &[&str] = &["a", "b", "c"];

/// Waits until all members but `away` agree on a leader, and returns its position. A new leader has
/// no name until it has published it.
pub(super) fn leader(members: &[Member], away: Option<usize>) -> usize {
    let at = |name: &str| members.iter().position(|member| member.name == name);
    wait::until("the members to agree on a leader", START, || {
        let running = members.iter().enumerate().filter(|(at, _)| Some(*at) != away);
        let leaders = running.map(|(_, member)| member.leader()).collect::<Result<Vec<_>, _>>();
        match leaders {
            Ok(leaders) if leaders.iter().all(|name| *name == leaders[0]) => {
                at(&leaders[0]).ok_or_else(|| "the leader has no name yet".to_owned())
            }
            Ok(leaders) => Err(leaders.join(" ")),
            Err(error) => Err(error.to_string()),
        }
    })
    .unwrap()
}

/// Writes the keys `/w/{from}` to `/w/{to - 1}`.
fn write(member: &Member, from: usize, to: usize) {
    for number in from..to {
        member.set(&format!("/w/{number}"), &number.to_string()).unwrap();
    }
}

/// Checks by a quorum read that exactly the keys `/w/0` to `/w/{count - 1}` exist.
fn check(member: &Member, count: usize) {
    let read = member.json("/v2/keys/w?quorum=true").unwrap();
    let mut found: Vec<usize> = read["node"]["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| node["value"].as_str().unwrap().parse().unwrap())
        .collect();
    found.sort_unstable();
    assert_eq!(found, (0..count).collect::<Vec<_>>(), "through {}", member.name);
}

/// Waits until a member itself has the last write.
fn wait_until_caught_up(member: &Member, last: usize) {
    wait::until("the member to catch up", START, || {
        let answer =
            member.get(&format!("/v2/keys/w/{last}")).map_err(|error| error.to_string())?;
        if answer.status == 200 { Ok(()) } else { Err(answer.body) }
    })
    .unwrap();
}

#[test]
fn write_through_each_member_is_read_through_the_others() {
    let members = super::three_members("each");
    for writer in &members {
        writer.set("/from", &writer.name).unwrap();
        for reader in &members {
            assert_eq!(reader.value("/from").unwrap(), writer.name, "through {}", reader.name);
        }
    }
}

#[test]
fn member_serves_its_own_writes_without_a_quorum_read() {
    let members = super::three_members("own");
    for number in 0..50 {
        for member in &members {
            let value = format!("{}{number}", member.name);
            member.set("/own", &value).unwrap();
            let plain = member.get("/v2/keys/own").unwrap().json().unwrap();
            assert_eq!(plain["node"]["value"], value, "through {}", member.name);
        }
    }
}

#[test]
fn timed_two_members_serve_and_the_third_catches_up() {
    let mut members = super::three_members("third");
    write(&members[0], 0, 10);
    let follower = (leader(&members, None) + 1) % 3;
    let other = (follower + 1) % 3;
    let mut count = 10;
    for gone in [Some(follower), None] {
        let gone = gone.unwrap_or_else(|| leader(&members, None));
        let rest = if gone == other { (gone + 1) % 3 } else { other };
        members[gone].kill();
        let start = Instant::now();
        write(&members[rest], count, count + 1);
        let took = start.elapsed();
        assert!(took < SOON, "{} was gone for {took:?}", members[gone].name);
        write(&members[rest], count + 1, count + 10);
        count += 10;
        check(&members[rest], count);
        members[gone].start_healthy().unwrap();
        wait_until_caught_up(&members[gone], count - 1);
        check(&members[gone], count);
    }
}

#[test]
fn acknowledged_writes_survive_a_crash_of_all_members() {
    let mut members = super::three_members("whole");
    for (at, member) in members.iter().enumerate() {
        write(member, at * 20, at * 20 + 20);
    }
    members.iter_mut().for_each(Member::kill);
    for member in &mut members {
        member.start().unwrap();
    }
    for member in &mut members {
        member.healthy().unwrap();
        check(member, 60);
    }
}

#[test]
fn stopping_leader_hands_over_at_once() {
    let mut members = super::three_members("handover");
    let leads = leader(&members, None);
    let other = (leads + 1) % 3;
    members[leads].terminate().unwrap();
    let status = members[leads].ended(wait::GENEROUS).unwrap();
    members[other].set("/after", "1").unwrap();
    assert_eq!(status.code(), Some(0));
    assert_ne!(leader(&members, Some(leads)), leads);
    let log = members[leads].log().unwrap();
    assert!(log.contains("leadership transferred"), "{log}");
    assert_eq!(members[leads].exit_messages().unwrap(), Vec::<String>::new());
}

#[test]
fn timed_minority_refuses_writes_and_answers_reads() {
    let mut members = super::started_quick(&super::test_env("minority"), NAMES);
    members[0].set("/here", "1").unwrap();
    members[1].kill();
    members[2].kill();
    let start = Instant::now();
    let answer = members[0].put("/here", "value=2").unwrap();
    let took = start.elapsed();
    assert_eq!(answer.status, 500, "{}", answer.body);
    assert!(answer.body.starts_with(r#"{"errorCode":300,"#), "{}", answer.body);
    // The limit is 5 s and two election timeouts; the rest is for a loaded machine.
    assert!(took < Duration::from_millis(7_500), "{took:?}");
    let read = members[0].json("/v2/keys/here").unwrap();
    assert_eq!(read["node"]["value"], "1");
}

fn keys_client(member: &Member) -> KeysClient {
    let endpoint = format!("http://{}", member.client).parse().unwrap();
    KeysClient::new(HttpClient::new(Arc::new(TokioNet::default())), vec![endpoint])
        .with_deadline(ANSWER)
}

#[test]
fn real_store_keeps_the_keys_contract() {
    let member = super::one_member("contract");
    let client = keys_client(&member);
    testbed::etcd_v3::run(contract(&client, "/contract")).unwrap();
}

#[test]
fn watch_gets_changes_in_a_batch_and_no_renewals() {
    let member = super::one_member("batch");
    let client = keys_client(&member);
    let events = testbed::etcd_v3::run(async {
        let before = client.renew("/other", "0", wait::GENEROUS).await.unwrap().index;
        for (value, seconds) in [("1", 100), ("1", 200), ("2", 300), ("2", 400)] {
            let answer = client.renew("/a/b", value, Duration::from_secs(seconds)).await.unwrap();
            let node = answer.event.node.unwrap();
            assert_eq!((node.value.as_deref(), node.ttl.unsigned_abs()), (Some(value), seconds));
        }
        client.watch_batch("/a", before).await.unwrap()
    });
    let values: Vec<_> =
        events.unwrap().into_iter().filter_map(|event| event.node?.value).collect();
    assert_eq!(values, ["1", "2"]);
}

#[test]
fn v3_keys_keep_the_contract_without_directories() {
    let member = super::one_member("contract-v3");
    let endpoint = format!("http://{}", member.client).parse().unwrap();
    testbed::etcd_v3::run(async {
        let net = Arc::new(TokioNet::default());
        let client = v3::Client::new(net, Tasks::default(), v3::Settings::of(vec![endpoint]));
        let keys = KeysV3::new(client, member.client.to_string());
        without_directories(&keys, "/contract").await;
    })
    .unwrap();
}

#[test]
fn member_logs_once_why_it_cannot_reach_another() {
    let test_env = super::test_env("unreachable");
    let mut members = test_env.cluster(&["a", "b", "absent"]).unwrap();
    super::start_all(&mut members[..2]);
    let log = members[0].log().unwrap();
    let about_absent = log.lines().filter(|line| line.contains("member=absent="));
    let [line] = about_absent.collect::<Vec<_>>()[..] else { panic!("{log}") };
    assert!(line.contains("cannot connect to a member") && line.contains("refused"), "{line}");
}
