//! Finds the image of each service of a stack, brings it to the machines, and records it beside the unit.
//!
//! ```text
//!   recorded, or running ─▶ the same digest
//!   new, changed, --pull ─▶ a machine asks the registry ─▶ another digest of the same text: X-Pulled= tells them apart
//! ```

use std::collections::{BTreeMap, BTreeSet};

use crate::boards::{self, Untried};
use crate::cluster::Cluster;
use crate::compose::{self, Image, Stack};
use crate::error::{Result, StackError};
use crate::gather::Facts;
use crate::preflight::{Answer, Failure, Place, Preflight};
use crate::progress::{Progress, Report, Warning};
use crate::state::ClusterState;
use base::board::Board;
use base::docker::image_name::repository_of;
use fleet_api::wire::boards::{Variants, usable};
use fleet_api::wire::image::{self, Pin, PinRequest};
use fleet_api::wire::service::SECTION;
use fleet_api::wire::{UnitName, built};

/// Digits of a digest in `X-Pulled=`.
pub(crate) const STAMP_DIGITS: usize = 12;
/// Machines that are asked for an image which its registry does not give.
const ASKED_MAX: usize = 32;

/// Images of a stack's services, by their keys.
#[derive(Debug, Default)]
pub(crate) struct Images {
    /// Those of the deployed versions.
    old: BTreeMap<String, Pin>,
    new: BTreeMap<String, Pin>,
    /// Images that this deploy has brought to a place.
    brought: BTreeSet<(String, Place)>,
    /// Time of `--pull`, which marks the versions whose digests are unknown.
    pulled_at: Option<String>,
}

/// Returns a repository as Docker prints it.
fn familiar(image: &str) -> &str {
    let repository = repository_of(image);
    let hub = ["docker.io/", "index.docker.io/"].iter().find_map(|it| repository.strip_prefix(it));
    let repository = hub.unwrap_or(repository);
    repository.trim_prefix("library/")
}

/// Reads what a machine says about an image. The same bytes may have several digests, of which `known` comes first.
pub(crate) fn pin_of(answer: &Answer, name: &str, known: Option<&Pin>) -> Option<Pin> {
    let digests: Option<Vec<String>> = serde_json::from_str(answer.values.get("digests")?).ok()?;
    let volumes: Option<BTreeMap<String, serde_json::Value>> =
        serde_json::from_str(answer.values.get("volumes")?).ok()?;

    let own = digests.iter().flatten().filter(|other| familiar(other) == familiar(name));
    let mut own: Vec<_> = own.filter_map(|reference| image::digest_of(reference)).collect();
    let known = known.and_then(|pin| image::digest_of(&pin.reference));
    let pulled = answer.values.get("pulled").and_then(|digest| digest.strip_prefix("sha256:"));
    own.sort_by_key(|digits| (Some(*digits) != known, Some(*digits) != pulled));

    let is_path = |path: &String| path.starts_with('/') && !path.contains(char::is_control);
    let digits = image::digest_of(name).or(own.first().copied());
    Some(Pin {
        reference: digits.and_then(|digits| image::with_digest(name, digits)).unwrap_or_default(),
        alias: pulled
            .filter(|it| Some(*it) != digits && own.contains(it))
            .unwrap_or_default()
            .to_owned(),
        volumes: volumes.into_iter().flat_map(BTreeMap::into_keys).filter(is_path).collect(),
        has_check: answer.values.get("check").is_some_and(|kind| kind.starts_with("CMD")),
        variants: boards::variants_in(answer),
        ..Pin::default()
    })
}

pub(crate) fn is_local(service: &compose::Service) -> bool {
    service.pull_policy == "never" && !built::is_own(&service.image)
}

/// Returns the pin of a service. An image that is never pulled may differ among the machines, and runs by its tag.
fn pin_for(service: &compose::Service, mut pin: Pin) -> Pin {
    if is_local(service) {
        pin.reference.clear();
    }
    pin
}

impl Images {
    /// Returns the images of an earlier release, by the keys of its services.
    pub(crate) fn released(new: BTreeMap<String, Pin>) -> Self {
        Self { new, ..Self::default() }
    }

    /// Returns the digests of a service's deployed and new images, if they differ.
    pub(crate) fn change(&self, key: &str) -> Option<[&str; 2]> {
        let [old, new] =
            [&self.old, &self.new].map(|all| image::digest_of(&all.get(key)?.reference));
        Some([old?, new?]).filter(|[old, new]| old != new)
    }

    /// Returns `true` if the registry decides about a service's image.
    fn asks(&self, service: &compose::Service) -> bool {
        let is_wanted = self.pulled_at.is_some() || service.pull_policy == "always";
        is_wanted && !is_local(service) && !service.image.contains('@')
    }

    /// Returns the image that a service of the stack runs under this name, by preference the service itself.
    fn deployed(
        &self,
        service: &compose::Service,
        stack: &Stack,
        state: &ClusterState,
    ) -> Option<Pin> {
        let of = |other: &compose::Service| {
            let name = image::named_in(state.file(other)?)?;
            self.old.get(&other.key).filter(|_| name == service.image)
        };
        let mut siblings = stack.services.iter().filter_map(of);
        let shared = siblings.find(|pin| !pin.reference.is_empty());
        of(service).or(shared).cloned()
    }

    /// Returns the name by which machines get the image of a service.
    pub(crate) fn name<'a>(&'a self, service: &'a compose::Service) -> &'a str {
        let reference = self.new.get(&service.key).map(|pin| &*pin.reference);
        reference.filter(|reference| !reference.is_empty()).unwrap_or(&service.image)
    }

    /// Returns the boards on which a service can run with its new image.
    pub(crate) fn boards(&self, service: &compose::Service) -> BTreeSet<Board> {
        usable(&service.file, self.new.get(&service.key).map(|pin| &pin.variants))
    }

    /// Returns the boards of the new images, by the names of their units.
    pub(crate) fn variants(&self, stack: &Stack) -> BTreeMap<String, Variants> {
        let of = |it: &compose::Service| {
            Some((it.unit.to_string(), self.new.get(&it.key)?.variants.clone()))
        };
        stack.services.iter().filter_map(of).collect()
    }

    /// Tries the new images on the boards on which they are untried. Returns the pulls that have failed.
    pub(crate) async fn try_boards<'a>(
        &mut self,
        cluster: &Cluster,
        (stack, state): (&'a Stack, &ClusterState),
    ) -> Result<Vec<Untried<'a>>> {
        let service = |key: &str| stack.services.iter().find(|service| service.key == key);
        let images = self.new.iter_mut().filter_map(|(key, pin)| Some((service(key)?, pin)));
        cluster.try_boards(images.collect(), &state.machines).await
    }

    /// Names the boards that each service leaves, or stays off after some failed pulls.
    pub(crate) fn warn_of_boards(
        &self,
        (stack, state): (&Stack, &ClusterState),
        failures: &[Untried<'_>],
        report: &mut impl Report,
    ) {
        for failure in failures {
            report.warn(failure.warning());
        }

        for service in &stack.services {
            let key = &*service.key;
            for (board, is_for_it) in self.former_boards(service, state) {
                let has_failed =
                    failures.iter().any(|it| (&*it.service.key, it.board) == (key, board));
                match is_for_it {
                    None if !has_failed => report.warn(Warning::Away { key, board }),
                    Some(false) => report.warn(Warning::Dropped { key, board }),
                    None | Some(true) => {}
                }
            }
        }
    }

    /// Returns the boards on which a service can run with its deployed image, and what is known there of its new one.
    pub(crate) fn former_boards(
        &self,
        service: &compose::Service,
        state: &ClusterState,
    ) -> Vec<(Board, Option<bool>)> {
        let old = state.file(service).and_then(|file| state.pin(service, file));
        old.zip(self.new.get(&service.key)).map_or_default(|(old, new)| {
            let had = usable(&service.file, Some(&old.variants));
            had.into_iter().map(|board| (board, new.variants.has(board))).collect()
        })
    }

    /// Returns the images for a translation.
    pub(crate) fn facts(&self) -> BTreeMap<String, Image> {
        let image = |pin: &Pin| Image {
            volumes: pin.volumes.clone(),
            has_check: pin.has_check,
            stamp: None,
        };
        self.new.iter().map(|(key, pin)| (key.clone(), image(pin))).collect()
    }

    /// Returns the stamp of a service whose text stands for another image already.
    pub(crate) fn stamp(&self, service: &compose::Service, state: &ClusterState) -> Option<String> {
        let new = self.new.get(&service.key).and_then(|pin| image::digest_of(&pin.reference));
        let Some(digits) = new else {
            return self.pulled_at.clone().filter(|_| self.asks(service));
        };

        let is_deployed = state.has_essence(service);
        let old = self.old.get(&service.key).filter(|_| is_deployed);
        let old = old.or_else(|| state.pin(service, &service.file));
        let is_other = match old.and_then(|pin| image::digest_of(&pin.reference)) {
            Some(old) => old != digits,
            None => is_deployed && self.pulled_at.is_some() && self.asks(service),
        };
        is_other.then(|| format!("{digits:.STAMP_DIGITS$}"))
    }

    /// Returns the images of the deployed and of the new versions that the cluster has not recorded so.
    pub(crate) fn records<'a>(
        &self,
        stack: &'a Stack,
        state: &ClusterState,
    ) -> Vec<(&'a UnitName, PinRequest)> {
        let mut records = Vec::new();
        for service in &stack.services {
            let old = state.file(service).zip(self.old.get(&service.key));
            let fallback = service.fallback.as_ref().zip(self.old.get(&service.key));
            let new = self.new.get(&service.key).map(|pin| (&service.file, pin));
            for (file, pin) in [old, fallback.filter(|_| new.is_some()), new].into_iter().flatten()
            {
                let recorded = state.pin(service, file);
                let spare = recorded.map_or_default(|pin| pin.spare.clone());
                let is_own = image::essence(file) == image::essence(&service.file);
                let entry_words = if is_own {
                    service.entry_words
                } else {
                    recorded.and_then(|it| it.entry_words)
                };
                let pin = Pin { spare, entry_words, ..pin.clone() };
                if recorded != Some(&pin) {
                    records
                        .push((&service.unit, PinRequest { essence: image::essence(file), pin }));
                }
            }
        }
        records
    }
}

/// Finds the images. With `pulled_at`, all tags are looked up again. Services in `unbuilt` have none yet.
pub(crate) async fn find(
    cluster: &Cluster,
    (stack, state): (&Stack, &ClusterState),
    pulled_at: Option<String>,
    unbuilt: &BTreeSet<&str>,
    report: &mut impl Report,
) -> Result<Images> {
    let old = of_deployed(cluster, stack, state).await?;
    let mut images = Images { old, pulled_at, ..Images::default() };

    let mut wanted = BTreeMap::<_, Vec<_>>::new();
    for service in stack.services.iter().filter(|it| !unbuilt.contains(&*it.image)) {
        let known = images.deployed(service, stack, state);
        let mode = match known {
            _ if images.asks(service) => "always",
            Some(pin) => {
                images.new.insert(service.key.clone(), pin_for(service, pin));
                continue;
            }
            None if !state.is_changed(service) => continue,
            None if is_local(service) => "never",
            None if service.image.contains('@') => "missing",
            None => "fresh",
        };
        wanted.entry((&*service.image, mode)).or_default().push(service);
    }

    let mut jobs = Vec::new();
    for ((name, mode), services) in &wanted {
        let with_data = services.iter().find(|service| state.place(service) != Place::Any);
        let service = with_data.unwrap_or(&services[0]);
        let place = state.place(service);
        jobs.push(Preflight::new(service, place, &["get", name, mode]));
    }
    announce(&jobs, report);

    if !jobs.is_empty() {
        // A pull moves the machine's tag, by which a version that 0.2.0 has deployed would start the next time.
        let deployed = Images { old: images.old.clone(), ..Images::default() };
        for (unit, request) in deployed.records(stack, state) {
            record(cluster, unit, &request).await?;
        }
    }
    let outcomes = cluster.run_on_any_board(&jobs, &state.machines).await?;
    for ((job, outcome), services) in jobs.iter().zip(outcomes).zip(wanted.values()) {
        let answer = match outcome {
            Err(_) if is_local(job.service) => continue,
            outcome => outcome.map_err(|why| not_pulled(job, why))?,
        };
        for service in services {
            let known = images.deployed(service, stack, state);
            let Some(mut pin) = pin_of(&answer, &service.image, known.as_ref()) else { continue };
            pin.learn_boards(known.as_ref());
            images.new.insert(service.key.clone(), pin_for(service, pin));
        }
        let name = images.name(job.service).to_owned();
        let places = [Place::Any, Place::Machine(answer.machine)];
        images.brought.extend(places.map(|place| (name.clone(), place)));
    }

    let failures = images.try_boards(cluster, (stack, state)).await?;
    images.warn_of_boards((stack, state), &failures, report);

    match failures.into_iter().find(|it| state.runs_globally_on(it.service, it.board)) {
        Some(Untried { service, board, why }) => {
            let (image, key) = (images.name(service).to_owned(), service.key.clone());
            Err(StackError::NotTried { image, key, board, why })
        }
        None => Ok(images),
    }
}

/// Returns the images of the deployed versions. For one without a recorded digest, a machine says what it runs.
async fn of_deployed(
    cluster: &Cluster,
    stack: &Stack,
    state: &ClusterState,
) -> Result<BTreeMap<String, Pin>> {
    let mut pins = BTreeMap::new();
    let mut jobs = Vec::new();
    for service in &stack.services {
        let Some(file) = state.file(service) else { continue };
        let recorded = state.pin(service, file);
        pins.extend(recorded.map(|pin| (service.key.clone(), pin.clone())));

        if recorded.is_none_or(|pin| pin.reference.is_empty())
            && let Some((container, machine)) = state.containers(service).into_iter().next()
            && let Some(name) = image::named_in(file)
        {
            let place = Place::Instance(machine.id.clone());
            jobs.push(Preflight::new(service, place, &["running", &container, name]));
        }
    }

    let outcomes = cluster.run(&jobs).await?;
    for (Preflight { service, words, .. }, outcome) in jobs.iter().zip(outcomes) {
        let pin = outcome.ok().and_then(|answer| pin_of(&answer, &words[2], None));
        pins.extend(pin.map(|pin| (service.key.clone(), pin_for(service, pin))));
    }
    Ok(pins)
}

/// Brings the images of changed services to the machine of their data, or else to any, to see that they exist.
pub(crate) async fn pull(cluster: &Cluster, facts: &Facts, report: &mut impl Report) -> Result<()> {
    let Facts { state, images, .. } = facts;
    let mut brought = images.brought.clone();
    let mut jobs = Vec::new();
    for service in facts.changed().filter(|service| !is_local(service)) {
        let (name, place) = (images.name(service), state.place(service));
        if brought.insert((name.to_owned(), place.clone())) {
            let job = Preflight::new(service, place, &["get", name, "missing"]);
            jobs.push(job.only_on(&images.boards(service)));
        }
    }
    announce(&jobs, report);

    let outcomes = cluster.run(&jobs).await?;
    for (job, outcome) in jobs.iter().zip(outcomes) {
        let Err(why) = outcome else { continue };
        // A rollback does not wait for a registry that is down.
        let is_enough = facts.returns_to.is_some() && job.place == Place::Any;
        if !is_enough || !is_on_a_machine(cluster, state, job).await? {
            return Err(not_pulled(job, why));
        }
    }
    Ok(())
}

/// Returns `true` if the image that a job could not get is on one of the machines that are asked.
async fn is_on_a_machine(
    cluster: &Cluster,
    state: &ClusterState,
    job: &Preflight<'_>,
) -> Result<bool> {
    let words = ["get", &job.words[1], "never"];
    let asked = state.machines.keys().take(ASKED_MAX);
    let jobs = asked.map(|id| {
        Preflight::new(job.service, Place::Machine(id.clone()), &words).only_on(&job.boards)
    });
    Ok(cluster.run(&jobs.collect::<Vec<_>>()).await?.iter().any(std::result::Result::is_ok))
}

fn announce(jobs: &[Preflight<'_>], report: &mut impl Report) {
    let pulled = jobs.iter().filter(|job| !is_local(job.service));
    for name in pulled.map(|job| built::label(&job.service.image)).collect::<BTreeSet<_>>() {
        report.progress(Progress::Getting(&name));
    }
}

pub(crate) fn not_pulled(
    Preflight { service, words, .. }: &Preflight<'_>,
    why: Failure,
) -> StackError {
    match why {
        Failure::Unplaced(_) => StackError::Unplaced { unit: service.unit.clone(), why },
        Failure::Failed(_) => StackError::NotPulled {
            image: words[1].clone(),
            key: service.key.clone(),
            why,
            unbuilt: service.unbuilt.clone().map(Box::new),
            is_pinned: words[1] != service.image,
        },
    }
}

pub(crate) async fn record(cluster: &Cluster, unit: &UnitName, request: &PinRequest) -> Result<()> {
    let recorded = cluster.fleet.pin_image(unit.as_str(), request).await;
    recorded.map_err(StackError::fleet(format!("Error deploying {unit}")))
}

/// Brings the image of each service that can move to a machine without an instance, for a failover.
pub(crate) async fn supply_spares(
    cluster: &Cluster,
    Facts { stack, images, .. }: &Facts,
    report: &mut impl Report,
) -> Result<()> {
    let state = cluster.state(&stack.name).await?;
    let mut jobs = Vec::new();
    for service in &stack.services {
        let has_data = service.file.values(SECTION, "Data").next().is_some();
        let recorded = state.pin(service, &service.file).filter(|_| !has_data);
        let Some(pin) = recorded.filter(|pin| !pin.reference.is_empty()) else { continue };

        let free = state.machines_without(service);
        if !free.is_empty() && !free.contains(&*pin.spare) {
            let words = ["get", images.name(service), "missing"];
            jobs.push(
                Preflight::new(service, Place::Spare, &words).only_on(&pin.variants.boards()),
            );
        }
    }

    let outcomes = cluster.run(&jobs).await?;
    for (Preflight { service, .. }, outcome) in jobs.iter().zip(outcomes) {
        match (outcome, state.pin(service, &service.file)) {
            (Ok(Answer { machine: spare, .. }), Some(pin)) => {
                let pin = Pin { spare, ..pin.clone() };
                let request = PinRequest { essence: image::essence(&service.file), pin };
                record(cluster, &service.unit, &request).await?;
            }
            (Err(Failure::Failed(why)), _) => {
                report.warn(Warning::NoSpare { key: &service.key, why });
            }
            (Ok(_) | Err(Failure::Unplaced(_)), _) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_is_one_of_the_same_repository() {
        let [a, b, c] = ["a", "b", "c"].map(|digit| format!("sha256:{}", digit.repeat(64)));
        let values = [
            ("digests", format!(r#"["mirror/db@{a}","db@{b}","db@{c}"]"#)),
            ("volumes", r#"{"/data":{},"/\u001b[2J":{},"..":{}}"#.to_owned()),
            ("check", "NONE".to_owned()),
            ("pulled", c.clone()),
        ];
        let values = values.map(|(key, value)| (key.to_owned(), value)).into();
        let answer = Answer { values, ..Answer::default() };

        let pin = pin_of(&answer, "library/db:17", None).unwrap();
        assert_eq!(pin.reference, format!("library/db@{c}"));
        assert_eq!(
            (Vec::from_iter(&pin.volumes), pin.has_check),
            (vec![&"/data".to_owned()], false)
        );

        let known = Pin { reference: format!("db@{b}"), ..Pin::default() };
        assert_eq!(pin_of(&answer, "db", Some(&known)).unwrap().reference, known.reference);
        assert_eq!(pin_of(&answer, "loaded", None).unwrap().reference, "");
        assert_eq!(pin_of(&Answer::default(), "db", None), None);
    }
}
