//! The deployed services of a stack: their description for a manifest, their removal, and their return.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::{BackupError, Result, refused};
use crate::leader::handover;
use crate::leader::work::Work;
use crate::manifest::{Manifest, SavedService};
use fleet_api::client::FleetError;
use fleet_api::client::holdings::{data_of, stack_of};
use fleet_api::wire::image::{PinRequest, essence};
use fleet_api::wire::service::SECTION;
use fleet_api::wire::service_api::{Deploy, Phase, Trial};
use fleet_api::wire::stack::is_helper;
use fleet_api::wire::stack_record::StackRecord;
use fleet_api::wire::{Key, RegistryPaths, Requirements, UnitFile, UnitName, UnitOption, lock};
use rpc::wire::prefixes::FLEET;
use rpc::wire::trust::{COMPOSE_SALT, SECRETS};
use stacks::apply::{Observer, apply, removals};
use stacks::cluster::{Cluster, Vault};
use stacks::compose;
use stacks::compose::Secret;
use stacks::error::StackError;
use stacks::members::{Member, POLL_INTERVAL, in_groups, in_order};
use stacks::plan::Step;
use stacks::progress::{Progress, Report, Warning};

/// Status of fleet's refusals.
const CONFLICT: u16 = 409;

/// Returns the services of the stack, each after those that it needs.
async fn deployed(work: &Work<'_>) -> Result<Vec<Member>> {
    let mut files: BTreeMap<_, _> = work.fleet.files().await?.into_iter().collect();
    let own = work.fleet.services().await?.unwrap_or_default().into_iter().filter_map(|service| {
        let (name, file) = files.remove_entry(&UnitName::parse(&service.name).ok()?)?;
        let is_own = stack_of(&name, &file) == work.stack && !is_helper(&name);
        is_own.then_some(Member { name, service, file })
    });
    Ok(in_order(own.rev()).into_iter().rev().collect())
}

pub(super) async fn is_deploying(work: &Work<'_>) -> Result<bool> {
    let lock = format!("{FLEET}/locks/{}", lock::of_stack(work.stack));
    Ok(rpc::document::read(&*work.store.keys, &lock).await?.is_some()
        || release_under_way(work).await?.is_some()
        || deployed(work).await?.iter().any(|it| it.service.phase == Phase::Deploying))
}

/// Returns the number of the release that the engine rolls out. Its command may have ended, and freed the stack's lock.
pub(super) async fn release_under_way(work: &Work<'_>) -> Result<Option<u32>> {
    let path = RegistryPaths::default().path(&Key::Stack(work.stack.to_owned()));
    let record = rpc::document::parsed::<StackRecord>(&*work.store.keys, &path).await?;
    Ok(record.and_then(|record| Some(record.next()?.number)))
}

/// Returns `true` if the stack is isolated, and these services are from before that.
pub(super) async fn would_end_isolation(work: &Work<'_>, saved: &[SavedService]) -> Result<bool> {
    let has_networks = |lines: &[UnitOption]| lines.iter().any(|line| line.name == "Networks");
    let is_isolated = deployed(work).await?.iter().any(|it| has_networks(it.file.options()));
    Ok(is_isolated && !saved.iter().any(|service| has_networks(&service.options)))
}

/// Returns the services that have a version that was healthy.
pub(super) async fn describe(work: &Work<'_>) -> Result<Vec<SavedService>> {
    let all = deployed(work).await?.into_iter().filter(|it| it.service.stable.is_some());
    let saved = |Member { name, file, mut service }| SavedService {
        image: service.images.remove(&essence(&file).to_string()),
        instances: u32::try_from(service.wanted)
            .ok()
            .filter(|_| name.is_template() && !service.is_job),
        name: service.name,
        options: file.options().to_vec(),
    };
    Ok(all.map(saved).collect())
}

impl SavedService {
    pub(super) fn unit(&self) -> Result<(UnitName, UnitFile)> {
        let unit =
            UnitName::parse(&self.name).ok().zip(UnitFile::from_options(self.options.clone()).ok());
        unit.map_or_else(|| refused(format!("the saved unit {} cannot be read", self.name)), Ok)
    }

    /// Returns `true` if it uses some of this data.
    pub(super) fn has_data(&self, names: &BTreeSet<String>) -> bool {
        self.unit().is_ok_and(|(unit, file)| data_of(&unit, &file).any(|own| names.contains(&own)))
    }

    /// Returns its lines with one instance, which fits a cluster that has lost machines.
    fn single(&self) -> Vec<UnitOption> {
        let mut options = self.options.clone();
        for option in
            options.iter_mut().filter(|it| it.section == SECTION && it.name == "Instances")
        {
            "1".clone_into(&mut option.value);
        }
        options
    }
}

/// Returns the values of the services' secrets, and the stack's variables.
pub(super) async fn secrets(
    work: &Work<'_>,
    services: &[SavedService],
) -> Result<BTreeMap<String, String>> {
    let mut names = BTreeSet::new();
    for service in services {
        let (name, file) = service.unit()?;
        for number in 1..=service.instances.unwrap_or(1).max(1) {
            let instance =
                if name.is_template() { name.with_instance(number) } else { name.clone() };
            names.extend(Requirements::read(&instance, &file).secrets);
        }
    }
    // With another salt, the next deploy would give each secret a new name.
    names.extend((!names.is_empty()).then(|| COMPOSE_SALT.to_owned()));

    names.insert(stacks::variables::secret_name(work.stack));

    let (mut values, known) =
        (BTreeMap::new(), rpc::document::list(&*work.store.keys, SECRETS).await?);
    for name in names.into_iter().filter(|name| known.contains_key(name)) {
        let value = work.store.trust.secret(&name).await?;
        values.insert(name, hex::encode(value));
    }
    Ok(values)
}

/// Returns the images of the services that have some of this data.
pub(super) fn images(services: &[SavedService], names: &BTreeSet<String>) -> BTreeSet<String> {
    let pins = services.iter().filter(|it| it.has_data(names)).filter_map(|it| it.image.as_ref());
    pins.map(|pin| pin.reference.clone()).filter(|reference| !reference.is_empty()).collect()
}

/// Returns the instances on some data that should run all the time.
pub(super) async fn lasting_units(
    work: &Work<'_>,
    names: &BTreeSet<String>,
) -> Result<BTreeSet<String>> {
    let units = handover::units_of(work, names).await?;
    let services = work.fleet.services().await?.unwrap_or_default().into_iter();
    let lasting = services.filter(|it| !it.is_job && !it.is_stopped && it.schedule.is_empty());
    let instances = lasting.flat_map(|service| service.instances).map(|instance| instance.unit);
    Ok(instances.filter(|unit| units.contains(unit)).collect())
}

/// Returns saved services whose images have been tried on each CPU of this cluster.
pub(super) async fn for_this_cluster(
    work: &Work<'_>,
    saved: &[SavedService],
) -> Result<Vec<SavedService>> {
    let service =
        |it: &SavedService| it.unit().map(|(unit, file)| compose::Service::deployed(unit, file));
    let services = saved.iter().map(service).collect::<Result<Vec<_>>>()?;
    let (mut saved, machines) = (saved.to_vec(), work.machines.lock().clone());

    let mut images = Vec::new();
    for (service, own) in services.iter().zip(&mut saved) {
        images.extend(own.image.as_mut().map(|pin| (service, pin)));
    }
    // The login of a registry may come only with the restore. The cluster then tries again.
    let tried = cluster(work).try_boards(images, &machines).await;
    match tried {
        Ok(failures) => failures.iter().for_each(|it| Restorer(work).warn(it.warning())),
        Err(why) => work.warn(format!("its images are untried: {}", base::exit::chain(&why))),
    }
    Ok(saved)
}

/// Asks fleet if the saved services can replace the present ones, with their data on these machines. Returns its refusal.
pub(super) async fn obstacle(
    work: &Work<'_>,
    saved: Option<&[SavedService]>,
    homes: &BTreeMap<String, String>,
) -> Result<Option<String>> {
    let mut trial = Trial { homes: homes.clone(), ..Trial::default() };
    if let Some(saved) = saved {
        trial.destroyed = deployed(work).await?.into_iter().map(|it| it.service.name).collect();
        let lines = |service: &SavedService| {
            let mut options = service.single();
            options.retain(|option| option.name != "StandardInputData");
            (service.name.clone(), options)
        };
        trial.deployed = saved.iter().map(lines).collect();
        let variants =
            |it: &SavedService| Some((it.name.clone(), it.image.as_ref()?.variants.clone()));
        trial.variants = saved.iter().filter_map(variants).collect();
    }

    match work.fleet.check(&trial).await {
        Err(FleetError::Refused { code: CONFLICT, message }) => Ok(Some(message)),
        checked => Ok(checked.map(|()| None)?),
    }
}

/// Removes the services of the stack.
pub(super) async fn destroy(work: &Work<'_>) -> Result<()> {
    let groups = in_groups(deployed(work).await?.into_iter().rev());
    apply(&cluster(work), &removals(&groups), &mut Restorer(work)).await
}

/// Removes the stack as `corebox destroy` does.
pub(super) async fn destroy_stack(work: &Work<'_>) -> Result<()> {
    stacks::apply::destroy(&cluster(work), work.stack, &mut Restorer(work)).await.map(drop)
}

/// Deploys the services of a manifest, with its jobs as done, and waits for them. It can be repeated.
pub(super) async fn deploy(work: &Work<'_>, manifest: &Manifest) -> Result<()> {
    let (keys, mut steps) = (&*work.store.keys, Vec::new());
    // The name of a stack's secret follows from its value. Any other stays as its owner has set it.
    let known = rpc::document::list(keys, SECRETS).await?;
    for (name, value) in manifest.secrets.iter().filter(|(name, _)| !known.contains_key(*name)) {
        let value = hex::decode(value)
            .or_else(|_| refused(format!("the saved secret `{name}` cannot be read")))?;
        steps.push(Step::SetSecret { name, value: Secret(value) });
    }
    if manifest.policy.is_some() && rpc::document::read(keys, &work.policy_path()).await?.is_none()
    {
        steps.push(Step::SetPolicy { stack: work.stack, policy: manifest.policy.as_ref() });
    }

    let present = work.fleet.services().await?.unwrap_or_default();
    let services = Box::pin(for_this_cluster(work, &manifest.services)).await?;
    for saved in &services {
        let (unit, file) = saved.unit()?;
        let request = saved.image.clone().map(|pin| PinRequest { essence: essence(&file), pin });
        steps.extend(request.map(|request| Step::RecordImage { unit, request }));

        if present.iter().all(|service| service.name != saved.name) {
            let of = |options| Deploy { options, is_done: true, ..Deploy::default() };
            let (deploy, smaller) = (of(saved.options.clone()), Some(of(saved.single())));
            steps.push(Step::Deploy { unit: &saved.name, deploy, smaller });
        }
    }
    for SavedService { name: unit, instances, .. } in &manifest.services {
        steps.push(Step::Follow(unit));
        steps.extend(instances.map(|count| Step::Scale { unit, count }));
    }
    apply(&cluster(work), &steps, &mut Restorer(work)).await
}

fn cluster(work: &Work<'_>) -> Cluster {
    let vault = Vault { keys: work.store.keys.clone(), trust: work.store.trust.clone() };
    Cluster { fleet: work.fleet.clone(), vault: Some(vault) }
}

/// Shows the steps of a deploy as those of a job.
struct Restorer<'a>(&'a Work<'a>);

impl Report for Restorer<'_> {
    fn progress(&mut self, progress: Progress<'_>) {
        match progress {
            Progress::Removing(unit) => self.0.step(format!("Stopping {unit}")),
            Progress::Deploying(unit) => self.0.step(format!("Starting {unit}")),
            Progress::Getting(_) | Progress::Removed(_) => {}
        }
    }

    fn warn(&mut self, warning: Warning<'_>) {
        self.0.warn(warning.to_string());
    }
}

impl Observer for Restorer<'_> {
    type Error = BackupError;

    async fn follow(&mut self, name: &str) -> Result<()> {
        self.0.step(format!("Waiting for {name}"));
        settle(self.0, name).await
    }

    fn fail(&mut self, error: StackError) -> BackupError {
        if let StackError::Fleet { source, .. } = error {
            source.into()
        } else {
            Box::new(error).into()
        }
    }
}

async fn settle(work: &Work<'_>, name: &str) -> Result<()> {
    let began = Instant::now();
    loop {
        let Some(service) = work.fleet.service(name).await? else {
            return refused(format!("{name} is destroyed"));
        };
        let patience =
            Duration::from_secs(service.patience.saturating_mul(service.wanted.max(1) as u64));
        if service.next.is_none() && service.stable.is_some() {
            return Ok(());
        }
        if service.next.is_none() || began.elapsed() > patience {
            return refused(format!("{name} is not healthy: {}", service.problem));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns `true` if fleet would refuse the same request again.
pub(super) const fn is_refusal(error: &BackupError) -> bool {
    matches!(
        error,
        BackupError::Fleet(FleetError::Refused { code: 400..500, .. }) | BackupError::Refused(_)
    )
}
