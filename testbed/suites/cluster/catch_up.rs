//! A member that lags behind the start of the other members' logs.

use testbed::etcd::{Member, START};
use testbed::wait;

use super::members::leader;

/// Number of writes: more than the 5000 entries that a member keeps behind a checkpoint.
const WRITES: usize = 5_250;
/// Length of a value: 64 MiB of log, when a checkpoint is due, then hold more than 5000 entries.
const VALUE_BYTES: usize = 13_000;
const KEYS: usize = 50;

/// Waits until a member itself has the last value of every key.
fn wait_for_last_values(member: &Member, value: impl Fn(usize) -> String) {
    wait::until("the member to catch up", START, || {
        for number in WRITES - KEYS..WRITES {
            let path = format!("/v2/keys/w/{}", number % KEYS);
            let node = member.json(&path).map_err(|error| error.to_string())?;
            if node["node"]["value"] != value(number) {
                return Err(format!("{path} is old"));
            }
        }
        Ok(())
    })
    .unwrap();
}

#[test]
fn lagging_member_catches_up_by_a_checkpoint() {
    const INSTALLED: &str = "a checkpoint of the leader installed";
    const SHORTENED: &str = "log shortened";
    let mut members = super::three_members("catch-up");
    let leads = leader(&members, None);
    let away = (leads + 1) % 3;
    members[away].kill();
    let padding = "x".repeat(VALUE_BYTES);
    let value = |number: usize| format!("{number}{padding}");
    for number in 0..WRITES {
        members[leads].set(&format!("/w/{}", number % KEYS), &value(number)).unwrap();
    }
    super::wait_for_log(&members[leads], SHORTENED, START);
    assert!(!members[away].log().unwrap().contains(INSTALLED));
    members[away].start_healthy().unwrap();
    wait_for_last_values(&members[away], value);
    let text = members[away].log().unwrap();
    assert!(text.contains(INSTALLED), "{text}");

    members[away].kill();
    members[away].start_healthy().unwrap();
    wait_for_last_values(&members[away], value);
    let again = members[away].log().unwrap().matches(INSTALLED).count();
    assert_eq!(again, text.matches(INSTALLED).count(), "what it installed is on its disk");
    members[away].set("/through", "it").unwrap();
    assert_eq!(members[leads].value("/through").unwrap(), "it");
}
