//! Tells the owner what the [guards](fleet_api::wire::guards) of a deploy change for the clients of a service.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::session::{CommandResult, Session};
use base::cli::consent::Consent;
use base::clock::{Clock as _, SystemClock};
use base::route::options::is_public;
use base::route::{Rule, wildcard_of};
use fleet_api::client::FleetError;
use fleet_api::wire::UnitFile;
use fleet_api::wire::guards::{Circumstances, guarded};
use fleet_api::wire::names::short_name;
use rpc::balancers::{Frontend, Https};
use rpc::document;
use rpc::keys::{Keys, KeysFailure};
use rpc::wire::dns::Zones;
use rpc::wire::prefixes::{CERTIFICATES, HOSTS, ISSUERS};
use rpc::wire::settings::{SETTINGS, Settings};
use stacks::state::options_of;

/// A unit's name, its deployed file, and its new one.
pub(crate) type Replacement<'a> = (&'a str, Option<&'a UnitFile>, &'a UnitFile);

/// News about the route of a service.
#[derive(Debug, PartialEq, Eq)]
enum RouteNews {
    Warning(String),
    /// A site that works now is closed.
    Loss(String),
}

/// Returns the file of a unit with its guards.
pub(crate) fn guarded_unit(
    unit: &str,
    (deployed, file): (Option<&UnitFile>, UnitFile),
    has_old_machines: bool,
) -> UnitFile {
    let options = options_of(unit, &file);
    guarded(file, &options, Circumstances { wants_tls: false, has_old_machines, deployed })
}

/// State of HTTPS in a cluster.
#[derive(Debug, Default)]
struct Certified {
    has_acme: bool,
    /// Names with a certificate, also wildcards.
    names: BTreeSet<String>,
    zones: Zones,
}

impl Certified {
    async fn read(keys: &dyn Keys) -> Result<Self, KeysFailure> {
        let mut ordered = document::all_parsed::<Value>(keys, CERTIFICATES).await?;
        ordered.retain(|_, it| it["NotAfter"].as_u64() > Some(SystemClock.now().as_secs()));
        let own = document::list(keys, HOSTS).await?;

        let names = ordered.into_keys().chain(own.into_keys()).map(|it| it.to_ascii_lowercase());
        let has_acme = !document::list(keys, ISSUERS).await?.is_empty();
        let settings = document::parsed::<Settings>(keys, SETTINGS).await?.unwrap_or_default();
        Ok(Self {
            has_acme,
            names: names.collect(),
            zones: settings.dns().unwrap_or_default().zones,
        })
    }

    fn covers(&self, host: &str) -> bool {
        self.names.contains(host) || wildcard_of(host).is_some_and(|it| self.names.contains(&it))
    }
}

/// Returns the host of each rule of a route; `None` for a rule that no certificate would cover.
fn hosts(frontend: &Frontend) -> BTreeSet<Option<String>> {
    frontend.rules().iter().map(Rule::name).collect()
}

fn route_news((unit, old, new): Replacement<'_>, certified: &Certified) -> Vec<RouteNews> {
    let (before, none) =
        (old.map_or_default(|old| options_of(unit, old).frontend), Frontend::default());
    let news = |(route, own): (&str, &Frontend)| {
        let earlier =
            before.routes().find(|(name, _)| *name == route).map_or(&none, |(_, earlier)| earlier);
        let name = if route.is_empty() {
            short_name(unit).to_owned()
        } else {
            format!("the route {route} of {}", short_name(unit))
        };
        news_of(&name, (earlier, own), certified)
    };
    options_of(unit, new).frontend.routes().filter_map(news).collect()
}

fn news_of(
    name: &str,
    (before, frontend): (&Frontend, &Frontend),
    certified: &Certified,
) -> Option<RouteNews> {
    let is_closed = |it: &Frontend| it.https.is_some_and(|it| it.is_required(certified.has_acme));
    if !is_closed(frontend) {
        return plain_text(name, frontend).map(RouteNews::Warning);
    }

    let known = hosts(before);
    let mut bare = hosts(frontend);
    bare.retain(|host| !host.as_ref().is_some_and(|host| certified.covers(host)));
    let text = |host: &Option<String>| {
        let lack = match host {
            Some(host) => format!("{host} has no certificate"),
            None => "so only under the names that have a certificate".to_owned(),
        };
        format!("{name} is served only by HTTPS, and {lack}; `HTTPS=optional` accepts plain text")
    };
    if let Some(host) = bare.intersection(&known).next().filter(|_| !is_closed(before)) {
        return Some(RouteNews::Loss(text(host)));
    }

    let gets_one = |host: &&Option<String>| {
        let can_prove = |host: &str| !host.starts_with('*') || certified.zones.of(host).is_some();
        certified.has_acme
            && host
                .as_ref()
                .is_some_and(|host| is_public(host.trim_prefix("*.")) && can_prove(host))
    };
    bare.difference(&known).find(|host| !gets_one(host)).map(|host| RouteNews::Warning(text(host)))
}

/// Returns the warning for a route that is served in plain text, unless it asks for that.
fn plain_text(name: &str, frontend: &Frontend) -> Option<String> {
    match frontend.https {
        Some(Https::Auto) => Some(format!(
            "{name} is served in plain text, also any login, unless ACME is on; `HTTPS=required` \
             prevents that, and `HTTPS=optional` accepts it"
        )),
        None if !frontend.logins.is_empty() => Some(format!(
            "{name} may take its login in plain text, since a machine is too old; deploy it again after the update"
        )),
        Some(Https::Required | Https::Optional) | None => None,
    }
}

impl Session {
    /// Returns [`guarded_unit`] for the machines of this cluster.
    pub(crate) async fn with_guards(
        &self,
        unit: &str,
        files: (Option<&UnitFile>, UnitFile),
    ) -> Result<UnitFile, FleetError> {
        let has_old_machines =
            options_of(unit, &files.1).frontend.routes().any(|(_, it)| !it.logins.is_empty())
                && self.client.machines().await?.iter().any(|machine| !machine.knows_sites);
        Ok(guarded_unit(unit, files, has_old_machines))
    }

    /// Warns of the routes that stay in plain text or get no certificate, and asks before it closes a site.
    pub(crate) async fn check_routes(
        &mut self,
        all: &[Replacement<'_>],
        consent: Consent,
    ) -> CommandResult {
        if all.iter().all(|it| route_news(*it, &Certified::default()).is_empty()) {
            return Ok(());
        }
        let certified = match self.vault.clone() {
            Some(vault) => Certified::read(&*vault.keys).await,
            None => Ok(Certified::default()),
        };
        let certified = certified
            .map_err(|why| self.refuse(format_args!("Error reading the certificates: {why}")))?;

        let mut losses = Vec::new();
        for news in all.iter().flat_map(|replacement| route_news(*replacement, &certified)) {
            match news {
                RouteNews::Warning(text) => {
                    self.output.complain(format_args!("WARNING: {text}"));
                }
                RouteNews::Loss(text) => losses.push(text),
            }
        }
        if losses.is_empty() {
            return Ok(());
        }
        self.get_consent_to(consent, &losses, "End its plain HTTP?").await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_end_of_a_working_site_is_a_loss() {
        let file = |route: &str, https: &str| {
            let text = format!("[X-Service]\nPort=80\nRoute={route}\nHTTPS={https}");
            UnitFile::parse(&text).unwrap()
        };
        let names = ["own.internal", "*.wide.internal"].map(str::to_owned);
        for (route, old, new, has_acme, expected) in [
            ("Host(`a.internal`)", "optional", "auto", true, "Some(Loss"),
            ("Host(`a.corp`)", "optional", "auto", true, "Some(Loss"),
            ("PathPrefix(`/a`)", "optional", "auto", true, "Some(Loss"),
            ("Host(`a.example`)", "auto", "required", false, "Some(Loss"),
            ("Host(`a.internal`)", "optional", "auto", false, "Some(Warning"),
            ("Host(`a.internal`)", "", "auto", true, "Some(Warning"),
            ("Host(`a.example`)", "", "required", false, "Some(Warning"),
            ("Host(`a.example`)", "", "auto", true, "None"),
            ("Host(`a.internal`)", "auto", "required", true, "None"),
            ("Host(`a.internal`)", "auto", "optional", true, "None"),
            ("Host(`own.internal`)", "optional", "auto", true, "None"),
            ("Host(`a.wide.internal`)", "optional", "required", false, "None"),
        ] {
            let certified =
                Certified { has_acme, names: names.clone().into(), zones: Zones::default() };
            let before = (!old.is_empty()).then(|| file(route, old));
            let news =
                route_news(("a@.service", before.as_ref(), &file(route, new)), &certified).pop();
            assert!(format!("{news:?}").starts_with(expected), "{route} {old} {new}: {news:?}");
        }
    }
}
