//! The zones of Hetzner's Cloud API, which has one object for each set of records, and changes it by actions.

use std::time::Duration;

use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::provider::rest::{Api, escaped, whole};
use crate::provider::{Action, Call, Edit, Kind, Place, Provider, ProviderError, Record};
use rpc::wire::report::sentence;

const PAGE_SIZE: usize = 50;
/// Interval between two looks at an action. Each counts against 3,600 requests in an hour.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const ACTION_TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Debug)]
pub(crate) struct Hetzner(pub(crate) Api);

#[derive(Deserialize)]
struct Listing {
    rrsets: Vec<Set>,
}

#[derive(Deserialize)]
struct Set {
    name: String,
    r#type: String,
    ttl: Option<u32>,
    records: Vec<Listed>,
}

#[derive(Deserialize)]
struct Listed {
    value: String,
}

#[derive(Deserialize)]
struct Answer {
    action: Progress,
}

#[derive(Deserialize)]
struct Progress {
    id: u64,
    status: String,
    #[serde(default)]
    error: Value,
}

/// TTL that stands for the default of a zone. It is no TTL of ours, so such records get their own.
const OF_ZONE: u32 = u32::MAX;

impl Hetzner {
    async fn finish(&self, zone: &str, mut action: Progress) -> Result<(), ProviderError> {
        while action.status == "running" {
            sleep(POLL_INTERVAL).await;
            action = self
                .0
                .get::<Answer>(zone, format!("/v1/zones/actions/{}", action.id))
                .await?
                .action;
        }

        let why = action.error["message"].as_str().unwrap_or("its action has failed");
        if action.status == "success" { Ok(()) } else { Err(ProviderError::Refused(sentence(why))) }
    }
}

impl Provider for Hetzner {
    fn list<'a>(&'a self, place: Place<'a>, _: &'a [Kind]) -> Call<'a, Vec<Record>> {
        Box::pin(async move {
            let zone = place.zone;
            let name = place.relative();
            let target =
                format!("/v1/zones/{zone}/rrsets?name={}&per_page={PAGE_SIZE}", escaped(name));
            let all: Listing = self.0.get(zone, target).await?;

            let mut records = Vec::new();
            for set in whole(all.rrsets, PAGE_SIZE)?.into_iter().filter(|set| set.name == name) {
                let kind = Kind::of(&set.r#type);
                let ttl = set.ttl.unwrap_or(OF_ZONE);
                for Listed { value } in set.records {
                    let is_relative =
                        matches!(kind, Kind::Cname | Kind::Ns) && !value.ends_with('.');
                    let value = if is_relative { format!("{value}.{zone}") } else { value };
                    records.push(Record::new(kind, value.trim_prefix("@."), Some(ttl)));
                }
            }
            Ok(records)
        })
    }

    fn apply<'a>(&'a self, place: Place<'a>, edit: &'a Edit) -> Call<'a, ()> {
        Box::pin(async move {
            let Edit { kind, before, action, ttl, .. } = edit;
            let added: Vec<_> = edit.added().map(|it| json!({"value": kind.written(it)})).collect();
            let removed: Vec<_> = edit.removed().map(|it| json!({"value": it.handle})).collect();

            let sets = format!("/v1/zones/{}/rrsets", place.zone);
            let act = |verb| format!("{sets}/{}/{}/actions/{verb}", place.relative(), kind.name());
            let (target, body) = match action {
                // This fails if somebody else has been faster.
                Action::Add(_) if before.is_empty() => (
                    sets.clone(),
                    json!({"name": place.relative(), "type": kind.name(), "ttl": ttl, "records": added}),
                ),
                Action::Add(_) => (act("add_records"), json!({"records": added})),
                Action::Remove(_) => (act("remove_records"), json!({"records": removed})),
                Action::Retime => (act("change_ttl"), json!({"ttl": ttl})),
            };

            let begun: Answer = self.0.send(Method::POST, target, body).await?;
            let ended = timeout(ACTION_TIMEOUT, self.finish(place.zone, begun.action)).await;
            ended.unwrap_or_else(|_| {
                Err(ProviderError::Refused("its action does not end".to_owned()))
            })
        })
    }
}
