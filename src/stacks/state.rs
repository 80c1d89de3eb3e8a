//! Compares a stack with what the cluster has of it: the services that would restart, and the fate of all data. Pure.

use std::collections::{BTreeMap, BTreeSet};

use crate::boards;
use crate::compose::{self, Stack};
use crate::members::Member;
use crate::preflight::Place;
use base::board::Board;
use fleet_api::wire::api::Machine;
use fleet_api::wire::data::{self, CopyState, Data};
use fleet_api::wire::image::{self, Pin};
use fleet_api::wire::names::short_name;
use fleet_api::wire::registry::DRAIN;
use fleet_api::wire::service::{SECTION, all_data};
use fleet_api::wire::service_api::{Instance, Service, Trial};
use fleet_api::wire::stack::CONTAINER;
use fleet_api::wire::unit_file::FLEET_SECTION;
use fleet_api::wire::{ServiceOptions, UnitFile, UnitName};
use rpc::balancers::ClusterPort;
use rpc::wire::machines::label;

/// State of the cluster before a deploy.
#[derive(Debug, Default)]
pub struct ClusterState {
    /// Services of the stack, each before those that it needs.
    pub members: Vec<Member>,
    /// Services of other stacks whose routes it takes over.
    pub(crate) taken: Vec<Member>,
    /// All data, by name.
    pub(crate) data: BTreeMap<String, Data>,
    /// Machines by id.
    pub machines: BTreeMap<String, Machine>,
    /// New directories that must exist and that some machines lack, each with the id of a member that has it.
    pub(crate) directories: BTreeMap<String, Option<String>>,
}

pub fn data_of(unit: &str, file: &UnitFile) -> BTreeSet<String> {
    UnitName::parse(unit).map_or_default(|name| all_data(&name, file))
}

pub fn options_of(unit: &str, file: &UnitFile) -> ServiceOptions {
    let read = |name| ServiceOptions::read(&name, file).ok().flatten();
    UnitName::parse(unit).ok().and_then(read).unwrap_or_default()
}

/// Returns the name of a machine for people, also of one that is away.
pub fn place(id: &str, machines: &BTreeMap<String, Machine>) -> String {
    label(id, machines.get(id).map_or("away", |machine| &machine.primary_ip))
}

/// Returns `true` if two units have a value of a key of `[X-Service]` in common.
fn shares(one: &UnitFile, other: &UnitFile, key: &str) -> bool {
    one.values(SECTION, key).any(|value| other.values(SECTION, key).any(|own| own == value))
}

fn is_fenced(file: &UnitFile) -> bool {
    file.values(FLEET_SECTION, "Fence").next().is_some()
}

/// Returns `true` if the cluster would not let two services have their routes or their cluster ports side by side.
pub(crate) fn has_route_of(new: &compose::Service, old: &Member) -> bool {
    let [new, old] = [(&new.unit, &new.file), (&old.name, &old.file)]
        .map(|(unit, file)| options_of(unit.as_str(), file).frontend);
    let has_port = |own: &ClusterPort| old.cluster_ports.iter().any(|it| it.outer() == own.outer());
    new.clashes(&old) || new.cluster_ports.iter().any(has_port)
}

fn data_of_new(service: &compose::Service) -> BTreeSet<String> {
    data_of(service.unit.as_str(), &service.file)
}

/// Returns the sentence for data that its `users` leave behind; `None` if no machine has it.
pub fn describe_left(
    Data { name, machine, .. }: &Data,
    users: &str,
    machines: &BTreeMap<String, Machine>,
) -> Option<String> {
    (!machine.is_empty()).then(|| {
        format!("the data `{name}` is left behind on {}, by {users}", place(machine, machines))
    })
}

impl ClusterState {
    fn member(&self, service: &compose::Service) -> Option<&Member> {
        self.members.iter().find(|member| member.service.name == service.unit.as_str())
    }

    /// Returns the files of the versions that run, or are about to.
    pub(crate) fn files(&self) -> BTreeMap<String, UnitFile> {
        let deployed = self.members.iter().filter(|member| member.service.current().is_some());
        deployed.map(|member| (member.service.name.clone(), member.file.clone())).collect()
    }

    /// Returns the names of those with several instances.
    pub(crate) fn scaled(&self) -> BTreeSet<String> {
        let scaled = self.members.iter().filter(|member| member.service.wanted > 1);
        scaled.map(|member| member.service.name.clone()).collect()
    }

    /// Returns the file of one.
    pub fn file(&self, service: &compose::Service) -> Option<&UnitFile> {
        let member = self.member(service)?;
        member.service.current().map(|_| &member.file)
    }

    /// Returns the recorded image of a service's version.
    pub(crate) fn pin(&self, service: &compose::Service, file: &UnitFile) -> Option<&Pin> {
        self.member(service)?.service.images.get(&image::essence(file).to_string())
    }

    pub(crate) fn is_changed(&self, service: &compose::Service) -> bool {
        let current = self.member(service).and_then(|member| member.service.current());
        current.is_none_or(|version| version.hash != service.file.hash())
    }

    /// Returns `true` if the instances of a service need no replacement.
    pub(crate) fn has_essence(&self, service: &compose::Service) -> bool {
        self.file(service).is_some_and(|file| image::essence(file) == image::essence(&service.file))
    }

    /// Returns `true` for a service that has no instances, and gets none. Nothing could prove its version.
    pub fn is_off(&self, service: &compose::Service) -> bool {
        service.file.values(SECTION, "Instances").eq(["0"])
            && self.member(service).is_some_and(|member| member.service.wanted == 0)
    }

    /// Returns the names and the machines of a service's containers, the best first.
    pub(crate) fn containers(&self, service: &compose::Service) -> Vec<(String, &Machine)> {
        let Some(Member { service, .. }) = self.member(service) else { return Vec::new() };
        let stable = service.instances.iter().filter(|one| one.version == service.stable);
        let mut stable: Vec<_> = stable.collect();
        stable.sort_by_key(|one| one.condition);

        let container = |one: &Instance| {
            let name = UnitName::parse(&one.unit).ok()?.expand(CONTAINER);
            Some((name, self.machines.get(&one.machine_id)?))
        };
        stable.into_iter().filter_map(container).collect()
    }

    /// Returns the ids of the machines without an instance. A job and a global unit do not move, and get none.
    pub(crate) fn machines_without(&self, service: &compose::Service) -> BTreeSet<&str> {
        let instances = self.member(service).map(|member| &*member.service.instances);
        let instances = instances.filter(|all| !all.is_empty() && service.unit.is_template());
        let is_free =
            |id: &&str| instances.is_some_and(|all| all.iter().all(|it| it.machine_id != *id));
        self.machines.keys().map(String::as_str).filter(is_free).collect()
    }

    /// Returns `true` for a global service with an instance on a board. A drained machine does not count.
    pub(crate) fn runs_globally_on(&self, service: &compose::Service, board: Board) -> bool {
        let instances = self.member(service).into_iter().flat_map(|it| &it.service.instances);
        let machines = instances.filter_map(|it| self.machines.get(&it.machine_id));
        !service.unit.is_template() && boards::open(machines).contains(&board)
    }

    /// Returns the place at which a service will need its image.
    pub(crate) fn place(&self, service: &compose::Service) -> Place {
        let homes = data_of_new(service).into_iter().filter_map(|name| self.data.get(&name));
        let mut homes = homes.filter_map(|data| self.machines.get(&data.machine));
        let home = homes.next().filter(|machine| !machine.metadata.contains_key(DRAIN));
        home.map_or(Place::Any, |machine| Place::Machine(machine.id.clone()))
    }

    /// Returns the deployed services that have left the file.
    pub fn departed(&self, stack: &Stack) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|Member { service: Service { name, .. }, .. }| {
            stack.services.iter().all(|service| service.unit.as_str() != name)
                && !stack.inactive.contains(short_name(name))
        })
    }

    /// Returns the files of all services that a stack has after a deploy, with the new ones last.
    pub(crate) fn files_after<'a>(&'a self, stack: &'a Stack, prunes: bool) -> Vec<&'a UnitFile> {
        let stays = |name: &str| {
            stack.services.iter().all(|new| new.unit.as_str() != name)
                && (!prunes || stack.inactive.contains(short_name(name)))
        };
        let kept = self.members.iter().filter(|member| stays(&member.service.name));
        kept.map(|member| &member.file).chain(stack.services.iter().map(|new| &new.file)).collect()
    }

    /// Returns those whose place a new service takes, as after a change of its name.
    pub(crate) fn rivals<'a>(&'a self, stack: &'a Stack) -> impl Iterator<Item = &'a Member> {
        let running = self.departed(stack).filter(|old| old.service.current().is_some());
        running.filter(|old| stack.services.iter().any(|new| self.succeeds(new, old)))
    }

    /// Returns `true` if a service takes the place of one with another name.
    fn succeeds(&self, new: &compose::Service, old: &Member) -> bool {
        ["Names", "Route", "Publish"].into_iter().any(|key| shares(&old.file, &new.file, key))
            || (shares(&old.file, &new.file, "Data") && self.member(new).is_none())
    }

    /// Returns the deployed service that a new version follows, also under another name or in another stack.
    pub(crate) fn predecessor<'a>(
        &'a self,
        stack: &'a Stack,
        new: &compose::Service,
    ) -> Option<&'a Member> {
        let own = self.member(new).filter(|own| own.service.current().is_some());
        let renamed = || self.rivals(stack).find(|old| self.succeeds(new, old));
        own.or_else(renamed).or_else(|| self.taken.iter().find(|old| has_route_of(new, old)))
    }

    /// Returns the names of the services that a release removes: before the new ones start, and once those are healthy.
    pub fn removals(&self, stack: &Stack, prunes: bool) -> [Vec<String>; 2] {
        let cannot_overlap = |old: &Member| {
            let before = options_of(old.name.as_str(), &old.file);
            let mut successors = stack.services.iter().filter(|new| self.succeeds(new, old));
            successors.any(|new| {
                let after = options_of(new.unit.as_str(), &new.file);
                let is_alone = before.stops_first || after.stops_first || is_fenced(&old.file);
                is_alone
                    || shares(&old.file, &new.file, "Data")
                    || before
                        .machine_ports()
                        .any(|port| after.machine_ports().any(|own| own == port))
            })
        };

        // No rollback of one service returns to a version that reaches nothing.
        let (first, last): (Vec<_>, Vec<_>) = if self.switches(stack) {
            (self.members.iter().collect(), Vec::new())
        } else {
            self.departed(stack).filter(|_| prunes).partition(|old| cannot_overlap(old))
        };
        let last = last.into_iter().chain(&self.taken).collect();
        [first, last].map(|all| all.into_iter().map(|old| old.service.name.clone()).collect())
    }

    /// Returns the request that checks a deploy. It leaves out the copied files, which no refusal depends on.
    pub(crate) fn trial(&self, stack: &Stack, prunes: bool) -> Trial {
        let switches = self.switches(stack);
        let submitted = stack.services.iter().filter(|service| switches || !self.is_off(service));
        let (changed, kept): (Vec<_>, Vec<_>) =
            submitted.partition(|service| switches || self.is_changed(service));
        let lines = |service: &compose::Service| {
            service.file.without("Service", "StandardInputData").options().to_vec()
        };

        let [destroyed, replaced] = self.removals(stack, prunes);
        Trial {
            stack: Some(stack.name.clone()),
            destroyed,
            kept: kept.iter().map(|service| service.unit.to_string()).collect(),
            deployed: changed.iter().map(|it| (it.unit.to_string(), lines(it))).collect(),
            replaced,
            shared: Some(stack.services.iter().flat_map(|it| &it.shared).cloned().collect()),
            ..Trial::default()
        }
    }

    /// Returns `true` if data has a machine, or files on one.
    pub(crate) fn exists(&self, name: &str) -> bool {
        self.data.get(name).is_some_and(|data| {
            let is_found = |state| matches!(state, CopyState::Orphan | CopyState::Doubtful);
            !data.machine.is_empty() || data.copies.iter().any(|copy| is_found(copy.state))
        })
    }

    /// Returns the paths of a running container whose files become new data, each with the name of that.
    pub(crate) fn rescues<'a>(&self, service: &'a compose::Service) -> Vec<(&'a str, &'a str)> {
        let own = data_of_new(service);
        let is_new = |(_, name): &(&str, &str)| own.contains(*name) && !self.exists(name);
        let all = service.rescued.keys().map(|path| (&**path, &*service.kept[path]));
        all.filter(is_new).filter(|_| !self.containers(service).is_empty()).collect()
    }

    /// Returns the directories that a service needs, and that the cluster does not know yet.
    pub(crate) fn unknown_directories<'a>(&self, service: &'a compose::Service) -> Vec<&'a str> {
        let external = service.external.iter().map(String::as_str);
        external.filter(|name| !data::is_volume(name) && !self.exists(name)).collect()
    }

    /// Returns the external data that no machine has yet, each with a machine on which it exists; a volume has no files
    /// there. The report of a worker chooses no machine.
    pub(crate) fn unsettled<'a>(&self, stack: &'a Stack) -> Vec<(&'a str, Option<&Machine>)> {
        let external = stack.services.iter().flat_map(|service| &service.external);
        let external: BTreeSet<_> = external.filter(|name| !self.exists(name)).collect();
        let holder = |name: &String| {
            let copies = self.data.get(name)?.copies.iter();
            let mut empty = copies.filter(|it| it.state == CopyState::Empty && !it.is_unproved);
            empty.find_map(|copy| self.machines.get(&copy.machine))
        };
        let volumes = external.into_iter().filter(|name| data::is_volume(name));
        let volumes = volumes.map(|name| (&**name, holder(name)));

        let directories = stack.services.iter().flat_map(|it| self.unknown_directories(it));
        let directories = directories.collect::<BTreeSet<_>>().into_iter().filter_map(|name| {
            let holder = self.directories.get(name)?.as_ref();
            Some((name, holder.and_then(|id| self.machines.get(id))))
        });
        volumes.chain(directories).collect()
    }

    /// Returns the data that a service has now and not afterwards, each with a sentence.
    pub fn left_behind(&self, stack: &Stack, prunes: bool) -> Vec<String> {
        let all_new: BTreeSet<_> = stack.services.iter().flat_map(data_of_new).collect();
        let changed = stack.services.iter().filter(|service| !self.is_off(service));
        let changed = changed.filter_map(|new| Some((self.member(new)?, data_of_new(new))));
        let destroyed = self.departed(stack).filter(|_| prunes).chain(&self.taken);
        let destroyed = destroyed.map(|old| (old, all_new.clone()));

        let mut users = BTreeMap::<_, Vec<_>>::new();
        for (Member { service, file, .. }, kept) in changed.chain(destroyed) {
            for name in data_of(&service.name, file).difference(&kept) {
                users.entry(name.clone()).or_default().push(&*service.name);
            }
        }

        let sentence = |(name, users): (&String, &Vec<&str>)| {
            describe_left(self.data.get(name)?, &users.join(", "), &self.machines)
        };
        users.iter().filter_map(sentence).collect()
    }

    /// Returns the words for what a deploy does to a service.
    pub fn fate(&self, service: &compose::Service) -> &'static str {
        let has = |key| service.file.values(SECTION, key).next().is_some();
        match self.file(service) {
            _ if !self.is_changed(service) || self.is_off(service) => "stays as it is",
            _ if has("Schedule") => "runs at its times",
            _ if has("Job") => "runs once",
            None => "is new",
            Some(_) if self.has_essence(service) => "changes its number of instances",
            Some(_) => "restarts",
        }
    }

    /// Returns a line for each service that is not in the file, and that a deploy concerns.
    pub fn departure_lines(&self, stack: &Stack, prunes: bool) -> Vec<String> {
        let fate = if prunes { "is destroyed" } else { "is not in the file, and stays" };
        let departed = self.departed(stack).map(|old| format!("{} {fate}", old.name));
        let taken = self.taken.iter().map(|old| {
            format!("{} is destroyed once the service that takes its route is healthy", old.name)
        });
        departed.chain(taken).collect()
    }

    /// Returns a line for each data of a stack, with `true` if the stack has had it before.
    pub fn data_lines(&self, stack: &Stack) -> Vec<(String, bool)> {
        let pairs = stack.services.iter().flat_map(|service| self.rescues(service));
        let rescued: BTreeMap<_, _> = pairs.map(|(path, volume)| (volume, path)).collect();

        let required: BTreeSet<_> =
            stack.services.iter().flat_map(|it| self.unknown_directories(it)).collect();

        let line = |name: String| {
            let data = self.data.get(&name).filter(|_| self.exists(&name));
            let found =
                data.and_then(|it| it.copies.iter().find(|it| it.state == CopyState::Orphan));
            let on = |id: &str| place(id, &self.machines);
            let fate = match (data, found, rescued.get(&*name)) {
                (_, Some(copy), _) => format!("is found on {}", on(&copy.machine)),
                (Some(data), ..) => format!("is kept on {}", on(&data.machine)),
                (None, _, Some(path)) => format!("takes over `{path}` of the running container"),
                (None, _, None) if required.contains(&*name) => match self.directories.get(&name) {
                    Some(Some(id)) => format!("is found on {}", on(id)),
                    Some(None) | None => "is found on each machine".to_owned(),
                },
                (None, _, None) => "is new, and starts empty".to_owned(),
            };
            let is_kept = data.is_some_and(|data| !data.machine.is_empty());
            (format!("The data `{name}` {fate}"), is_kept)
        };
        let names: BTreeSet<_> = stack.services.iter().flat_map(data_of_new).collect();
        names.into_iter().map(line).collect()
    }
}
