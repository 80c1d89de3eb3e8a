//! The product and a real etcd return the same responses to the same random requests.

use testbed::differential::{Api, compare};

/// Number of requests for each seed.
const REQUESTS: usize = 2000;
/// Number of seeds; `cargo xtask differential` runs others.
const SEEDS: u64 = 2;

fn tell_all(api: Api) {
    // Each request of a user needs a login.
    let requests = if api == Api::Users { REQUESTS / 4 } else { REQUESTS };
    let peers = testbed::peers();
    for seed in 0..SEEDS {
        let test_env = super::test_env(&format!("differential-{}-{seed}", api.name()));
        let found = compare(api, &peers, &test_env, seed, requests).unwrap();
        assert!(found.is_none(), "{}", found.unwrap_or_default());
    }
}

#[test]
fn v3_answers_are_those_of_etcd_3_5() {
    tell_all(Api::V3);
}

#[test]
fn answers_to_users_are_those_of_etcd_3_5() {
    tell_all(Api::Users);
}

#[test]
fn v2_answers_are_those_of_etcd_3_4() {
    tell_all(Api::V2);
}
