//! `corebox dns-keeper`, the program of `corebox-dns.service`, and the wait of a balancer that stops.

use std::sync::Arc;

use clap::{ArgMatches, Command};

use crate::cli::switch;
use crate::error::{CommandError, Result, invalid};
use crate::settings;
use crate::settings::zones::HOOK_VARIABLE;
use crate::store::Store;
use crate::webhook::{CLUSTER, Webhook};
use base::cli::output::Output;
use base::cli::{daemon, runtime};
use base::clock::SystemClock;
use base::exit::{Exit, chain};
use base::host::{Host as _, Linux};
use base::http::client::HttpClient;
use base::http::proxy::Proxies;
use base::net::TokioNet;
use dns::setting::KEY_VARIABLE;
use dns::{Authority, Duties, Hook, HttpProber, Keeper};
use provision::wire::kept::SettingsCopy;
use rpc::wire::settings::{BALANCER_HOOK, DNS};
use update::cli::locksmith::ClusterAccess;

pub(super) const NAME: &str = "dns-keeper";

pub(super) fn command() -> Command {
    Command::new(NAME).about("Keep the DNS records of the cluster's sites; its unit runs this").arg(
        switch(
            "wait",
            "Only wait until DNS leads no visitor to this machine, whose balancer stops",
        ),
    )
}

pub(super) fn run(_: &str, matches: &ArgMatches, output: &mut Output) -> Result<()> {
    let id = Linux::default().machine_id()?;
    let ClusterAccess { keys, members, .. } =
        ClusterAccess::of_this_machine().map_err(CommandError::Invalid)?;
    if matches.get_flag("wait") {
        let announce = || output.line("Waiting until no DNS cache names this machine");
        let waited = runtime::on_this_thread(rpc::dns::await_absence(&*keys, &id, announce));
        return waited.or_else(|why| invalid(format!("visitors may still come, since {why}")));
    }

    // A server may have closed a connection by the next call, and a probe needs a new one.
    let http = HttpClient::new(Arc::new(TokioNet::default())).with_idle_max(0);
    let prober = Arc::new(HttpProber(http.clone()));
    let keeper = Keeper { id, keys, net: http.net().clone(), prober, clock: Arc::new(SystemClock) };
    let (store, http) =
        (Store::of(members.http, members.endpoints), http.with_proxies(Proxies::of_process()));

    daemon::start_logging("info");
    daemon::run_on(1, async |stop| {
        let read = || async {
            let duties = duties(&store, &http).await;
            duties
                .inspect_err(|error| tracing::warn!(why = chain(error), "cannot read the settings"))
                .ok()
        };
        stop.run_until_cancelled(Box::pin(keeper.run(read))).await;
        keeper.resign().await;
        Exit::Ok
    });
    Ok(())
}

async fn duties(store: &Store, http: &HttpClient) -> Result<Duties> {
    let mut copy = SettingsCopy { settings: store.settings().await?, ..SettingsCopy::default() };
    // The secret of another setting may be the one that is lost.
    let fetched = settings::fetch_secrets(store, &mut copy).await;
    let variable = |secret: &str, name| copy.secrets.get(secret)?.get(name);
    let serial = |name: &str| copy.settings.0.get(name).map_or(0, |entry| entry.serial);

    let mut duties = Duties::default();
    if let Some(setting) = copy.settings.dns() {
        let Some(key) = variable(&setting.secret, KEY_VARIABLE) else {
            return fetched.and(invalid("`dns` has no key"));
        };
        let provider = dns::setting::provider(&setting, key, http.clone())?;
        duties.authority = Some(Authority { setting, serial: serial(DNS.name), provider });
    }
    if let Some(sealed) = copy.settings.balancer_hook() {
        let Some(Ok(Webhook { url, login, .. })) =
            variable(&sealed.secret, HOOK_VARIABLE).map(|url| url.parse())
        else {
            return fetched.and(invalid("`balancer-hook` has no URL"));
        };
        let http = login.map_or_else(
            || http.clone(),
            |(user, password)| http.clone().with_user(&user, &password),
        );
        let cluster = variable(&sealed.secret, CLUSTER).cloned().unwrap_or_default();
        duties.hook = Some(Hook { http, url, cluster, serial: serial(BALANCER_HOOK.name) });
    }
    Ok(duties)
}
