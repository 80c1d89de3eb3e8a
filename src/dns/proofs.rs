//! Publishes the TXT records by which balancers prove names to a CA (DNS-01), and removes them again.
//!
//! Balancers face the internet. So they never get the provider's key, and a proof only for the host of a route.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::goal::Goal;
use crate::keeper::Term;
use crate::name_servers::{NameServers, Spread};
use crate::provider::{self, CHALLENGE, Kind, Place, ProviderError};
use crate::records::Authority;
use crate::saved::Saved;
use crate::sources::{Followed, parsed};
use crate::survey::Survey;
use rpc::keys::{Expect, KeysFailure, Write};
use rpc::wire::dns::{PROOFS, Proof, ProofState, TEXTS, ZONES, Zones};
use rpc::wire::prefixes::VULCAND;

const TICK: Duration = Duration::from_secs(1);
/// Time before a failed addition is repeated, and the same for a removal.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const REMOVAL_DELAY: Duration = Duration::from_mins(1);
/// Time after which a record counts as published if no name server answers this member.
const BLIND_TIME: Duration = Duration::from_mins(1);
/// Time for the route of a proof to arrive.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(10);
const KEY_TTL: Duration = Duration::from_mins(10);
/// Most records at a time. Each balancer needs one.
const TEXTS_MAX: usize = 32;
/// Length of a SHA-256 in Base64.
const TEXT_BYTES: usize = 43;

/// Name of a TXT record, and its text.
type Text = (String, String);

fn text_of(Proof { name, text, .. }: &Proof) -> Text {
    (format!("{CHALLENGE}.{}", name.trim_prefix("*.")), text.clone())
}

/// Way of one record.
#[derive(Debug, Clone, Copy)]
struct Progress {
    seen_at: Instant,
    added_at: Option<Instant>,
    next_try: Instant,
}

struct Publisher<'a> {
    authority: &'a Authority,
    servers: &'a NameServers,
    /// Records that may exist.
    saved: Saved<'a, BTreeSet<Text>>,
}

/// Returns only if the store fails.
pub(crate) async fn run(
    term: &Term<'_>,
    authority: &Authority,
    servers: &NameServers,
) -> Result<!, KeysFailure> {
    let keys = &term.keeper.keys;
    let path = format!("{VULCAND}/{ZONES}");
    Saved::<Zones>::read(&**keys, &path).await?.set(authority.setting.zones.clone()).await?;

    let mut asked =
        Followed::new(keys, &format!("{VULCAND}/{PROOFS}"), parsed::<Proof>, &term.tasks);
    let mut publisher = Publisher { authority, servers, saved: Saved::read(&**keys, TEXTS).await? };
    let mut ways = BTreeMap::new();
    let mut remove_at = Instant::now();
    loop {
        let is_idle = asked.by_path.is_empty() && publisher.saved.value.is_empty();
        timeout(if is_idle { Duration::MAX } else { TICK }, asked.changed()).await.ok();
        if !asked.is_current {
            continue;
        }

        let wanted: BTreeSet<_> = asked.by_path.values().map(text_of).collect();
        ways.retain(|text, _| wanted.contains(text));
        if Instant::now() >= remove_at && !publisher.remove_all_but(&wanted).await? {
            remove_at = Instant::now() + REMOVAL_DELAY;
        }

        let open = asked
            .by_path
            .iter_mut()
            .filter(|(_, it)| matches!(it.state, ProofState::Asked | ProofState::Waiting(_)));
        for (path, proof) in open {
            let now = Instant::now();
            let way = ways.entry(text_of(proof)).or_insert(Progress {
                seen_at: now,
                added_at: None,
                next_try: now,
            });
            let goal = term.goals().current().await;
            let Some(state) =
                publisher.advance(proof, &goal, way).await?.filter(|it| *it != proof.state)
            else {
                continue;
            };

            proof.state = state;
            match keys
                .put(path, Write::json(proof).with_ttl(KEY_TTL).expecting(Expect::Present))
                .await
            {
                Err(failure) if !failure.is_conflict() => return Err(failure),
                Ok(_) | Err(_) => {}
            }
        }
    }
}

impl Publisher<'_> {
    /// Takes the next step for a proof. Returns its state, if there is news.
    async fn advance(
        &mut self,
        proof: &Proof,
        goal: &Goal,
        way: &mut Progress,
    ) -> Result<Option<ProofState>, KeysFailure> {
        let refused = |why: String| Ok(Some(ProofState::Refused(why)));
        let is_digest = proof.text.len() == TEXT_BYTES
            && proof.text.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it));
        let Some(host @ Place { zone, .. }) = self
            .authority
            .place(&proof.name)
            .filter(|_| goal.names.contains(&proof.name) && is_digest)
        else {
            let is_late = way.seen_at.elapsed() >= ROUTE_TIMEOUT;
            return if is_late {
                refused("it is no host of a route in the cluster's zones".to_owned())
            } else {
                Ok(None)
            };
        };
        let (name, text) = text_of(proof);
        let place = Place { zone, name: &name };

        let Some(added_at) = way.added_at else {
            let mut all = self.saved.value.clone();
            all.insert((name.clone(), text.clone()));
            if all.len() > TEXTS_MAX || Instant::now() < way.next_try {
                return Ok(None);
            }
            self.saved.set(all).await?;

            let Authority { provider, setting, .. } = self.authority;
            let names = &self.authority.own_names(&goal.names);
            let added = match (Survey { authority: self.authority, names, own: &goal.own })
                .of(host)
                .await
            {
                // A TXT record below the name would take it away from that wildcard (RFC 4592).
                Ok((found, verdict))
                    if found.is_empty()
                        && let Some(why) = verdict.obstacle(host.name) =>
                {
                    return refused(why);
                }
                Ok(_) => provider::set_text(&**provider, place, &text, Some(setting.ttl)).await,
                Err(error) => Err(error),
            };
            return match added {
                Ok(true) => {
                    way.added_at = Some(Instant::now());
                    Ok(Some(ProofState::Waiting("the name servers lack the TXT record".to_owned())))
                }
                Ok(false) => refused(format!("a CNAME or a delegation is in the way at {name}")),
                Err(error @ (ProviderError::Denied(_) | ProviderError::NoZone(_))) => {
                    refused(error.to_string())
                }
                Err(error) => {
                    way.next_try = Instant::now()
                        + if let ProviderError::Limited(pause) = error {
                            pause
                        } else {
                            RETRY_DELAY
                        };
                    Ok(Some(ProofState::Waiting(error.to_string())))
                }
            };
        };

        Ok(match self.servers.spread(place, Kind::Txt, |values| values.contains(&text)).await {
            Spread::Complete => Some(ProofState::Published),
            Spread::Lagging(server) => {
                Some(ProofState::Waiting(format!("the name server {server} lacks the TXT record")))
            }
            Spread::Unknown => (added_at.elapsed() >= BLIND_TIME).then_some(ProofState::Published),
        })
    }

    /// Returns `false` if the provider has failed.
    async fn remove_all_but(&mut self, wanted: &BTreeSet<Text>) -> Result<bool, KeysFailure> {
        let mut left = self.saved.value.clone();
        let mut is_complete = true;
        for own @ (name, text) in self.saved.value.difference(wanted) {
            if let Some(zone) = self.authority.setting.zones.around(name)
                && let Err(error) =
                    provider::set_text(&*self.authority.provider, Place { zone, name }, text, None)
                        .await
            {
                tracing::warn!(name, why = %error, "TXT record not removed");
                is_complete = false;
            } else {
                left.remove(own);
            }
        }

        self.saved.set(left).await.map(|()| is_complete)
    }
}
