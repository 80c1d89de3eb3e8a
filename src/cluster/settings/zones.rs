//! The setting `dns`: its key, the trial of that, and the first result.

use std::sync::Arc;
use std::time::Duration;

use crate::error::{CommandError, Result, invalid};
use crate::store::Store;
use base::cli::environment;
use base::cli::output::Output;
use base::http::client::HttpClient;
use base::http::proxy::Proxies;
use base::net::TokioNet;
use base::wait;
use dns::setting::{self, KEY_VARIABLE};
use provision::wire::kept::SettingsCopy;
use rpc::document;
use rpc::wire::dns::{DnsSetting, RECORDS, ROSTER, Records, Roster, Verdict};
use rpc::wire::settings::{DNS, Settings};

/// Variable of the secret with the URL of `balancer-hook`.
pub(crate) const HOOK_VARIABLE: &str = "COREBOX_BALANCER_HOOK";
/// Time for a member to look at all hosts.
const RESULT_TIMEOUT: Duration = Duration::from_secs(45);

fn http() -> HttpClient {
    HttpClient::new(Arc::new(TokioNet::default())).with_proxies(Proxies::of_process())
}

/// Changes the setting at a Unix time. Without a new key, the present one stays for the same provider and server.
pub(super) fn set(copy: &mut SettingsCopy, given: Option<&str>, now: u64) -> Result<()> {
    let Some(text) = given else {
        copy.settings.set(&DNS, &DnsSetting::default(), now);
        return Ok(());
    };

    let mut new = setting::parse(text)?;
    let key = environment::variable(KEY_VARIABLE).unwrap_or_default();
    let same = copy
        .settings
        .dns()
        .filter(|old| (&old.provider, &old.server) == (&new.provider, &new.server));
    if let Some(old) = same.filter(|_| key.is_empty()) {
        new.secret = old.secret;
    } else {
        setting::provider(&new, &key, http())?;
        new.secret = format!("corebox-dns-{}", hex::encode(base::random::secret::<4>()));
        copy.secrets.insert(new.secret.clone(), [(KEY_VARIABLE.to_owned(), key)].into());
    }

    copy.settings.set(&DNS, &new, now);
    Ok(())
}

/// Shows that the key may change each zone, from this computer.
pub(crate) async fn try_key(store: &Store, after: &SettingsCopy) -> Result<()> {
    let Some(own) = after.settings.dns() else { return Ok(()) };
    let mut copy = after.clone();
    let fetched = super::fetch_secrets(store, &mut copy).await;
    let Some(key) = copy.secrets.get(&own.secret).and_then(|all| all.get(KEY_VARIABLE)) else {
        return fetched.and(invalid(format!("the key is lost; set `{KEY_VARIABLE}`")));
    };

    let provider = setting::provider(&own, key, http())?;
    for zone in &own.zones.names {
        let tried = dns::provider::check(&*provider, zone, own.ttl).await;
        tried.map_err(|source| CommandError::Zone { zone: zone.clone(), source })?;
    }
    Ok(())
}

/// Waits until a member has looked at all hosts under these settings, and tells the result.
pub(crate) async fn await_records(
    store: &Store,
    settings: &Settings,
    output: &mut Output,
) -> Result<()> {
    let Some(serial) = settings.dns().and(settings.0.get(DNS.name)).map(|entry| entry.serial)
    else {
        return Ok(());
    };
    let is_done = |found: &Option<Records>| {
        found.as_ref().is_some_and(|all| {
            let have_verdicts = all.hosts.values().all(|host| host.verdict != Verdict::Unknown);
            all.serial >= serial && all.is_settled && have_verdicts
        })
    };
    let found =
        wait::until(RESULT_TIMEOUT, || document::parsed(&store.keys, RECORDS), is_done).await?;
    let Some(records) = found.clone().filter(|all| all.serial >= serial) else {
        return invalid(
            "the setting is saved, but no member keeps the records yet; `corebox status` tells more",
        );
    };

    let roster = document::parsed::<Roster>(&store.keys, ROSTER).await?.unwrap_or_default();
    let addresses: Vec<_> = roster.addresses().iter().map(ToString::to_string).collect();
    let kept = records
        .hosts
        .iter()
        .filter(|(_, host)| host.verdict == Verdict::Kept && host.failure.is_none());
    let kept: Vec<_> = kept.map(|(name, _)| name.clone()).collect();
    if !kept.is_empty() || records.hosts.is_empty() {
        let hosts =
            if kept.is_empty() { "each host of a route".to_owned() } else { super::some_of(&kept) };
        output.line(format_args!("The records of {hosts} name {}", addresses.join(", ")));
    }
    for obstacle in records.hosts.iter().filter_map(|(name, host)| host.verdict.obstacle(name)) {
        output.complain(format_args!("warning: {obstacle}"));
    }

    match records.hosts.iter().find_map(|(name, host)| Some((name, host.failure.as_ref()?))) {
        Some((name, why)) => invalid(format!(
            "the setting is saved, but the records of {name} are not changed: {why}"
        )),
        None if !is_done(&found) => invalid(
            "the setting is saved, and the records still change; `corebox status` tells when they are done",
        ),
        None => Ok(()),
    }
}
