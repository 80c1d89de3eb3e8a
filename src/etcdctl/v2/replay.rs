//! Replays a recording of `etcdctl` 3.4.23 on a new `etcd` 3.4.23. Each line must have the same
//! output here. Everything runs in one process.

use std::time::Duration;

use crate::test_store::{ENDPOINT, Store, endpoint, similar};
use crate::v2::session::Session;
use crate::v2::{Settings, words};
use base::cli::output::Output;
use rpc::keys_contract;
use rpc::keys_http::KeysClient;

const RECORDED: &str = include_str!("../../../testbed/golden/etcdctl-v2.txt");
const USERS: &str = include_str!("../../../testbed/golden/etcdctl-v2-users.txt");

/// Runs a line and returns its output, errors first, and the exit code.
async fn typed(store: &Store, line: &str) -> String {
    let matches = words::command().try_get_matches_from(line.split(' ')).unwrap();
    let operation = match words::operation(&matches, || Ok(String::new())) {
        Ok(operation) => operation,
        Err(refusal) => return format!("{refusal}\n[1]\n"),
    };
    let settings = Settings::read(&matches, Some(ENDPOINT)).unwrap();
    let (output, kept) = Output::kept();
    let user = matches.get_one::<String>("username").and_then(|user| user.split_once(':'));
    let http = user.map_or_else(|| store.http(), |(name, word)| store.http().with_user(name, word));
    let exit = Session::new(http, settings, output).run(operation).await;
    // The original has no warnings.
    let errors = Some(kept.err()).filter(|text| !text.starts_with("Warning: "));
    let seen = errors.unwrap_or_default() + &kept.out();
    let seen = seen.trim_end_matches('\n');
    let end = if seen.is_empty() { "" } else { "\n" };
    format!("{seen}{end}[{}]\n", exit.code())
}

async fn replay(recorded: &str) {
    let store = Store::start().await;
    let mut replayed = String::new();
    for line in recorded.lines().filter_map(|line| line.strip_prefix("$ ")) {
        replayed.extend(["$ ", line, "\n", &typed(&store, line).await]);
    }
    similar(&replayed, recorded);
    store.tasks.drain(Duration::from_secs(10)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn every_line_of_the_recording_comes_out_the_same() {
    replay(RECORDED).await;
}

#[tokio::test(start_paused = true)]
async fn users_and_roles_come_out_as_recorded() {
    // By mistake, the original prints an empty name for each role too.
    replay(&USERS.replace("Roles:  ", "Roles: ")).await;
}

#[tokio::test(start_paused = true)]
async fn the_stores_keys_over_http_keep_the_contract() {
    let store = Store::start().await;
    let keys = KeysClient::new(store.http(), vec![endpoint()]);
    keys_contract::contract(&keys, "/contract").await;
    store.tasks.drain(Duration::from_secs(10)).await.unwrap();
}
