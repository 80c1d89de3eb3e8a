//! Puts the services of a stack together: their order, their names, and the data that they share.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::compose::deployed::{self, Edition};
use crate::compose::directories::{self, Layout, is_within};
use crate::compose::draft::{Context, Draft, Finished, Kind};
use crate::compose::mounts::fence_shares;
use crate::compose::project::{PROJECT_NAME, Project, directory_of};
use crate::compose::tree::{Item, Scope, Value};
use crate::compose::{
    Files, Known, Note, Notes, Request, Service, Stack, backup, build, image_volumes, imports,
    networks, peers, restart, service, traefik,
};
use fleet_api::wire::service::is_dns_name;

/// Most services of a stack.
const SERVICES_MAX: usize = 500;

/// Services by their keys, each with its place.
/// Shortest value that is hidden in a note. Shorter ones are parts of many words.
const HIDDEN_BYTES_MIN: usize = 6;

type Drafts<'a> = BTreeMap<&'a str, (Draft, &'a Item)>;

/// Translates the files of a request. The result has no services if it has refusals.
pub fn translate(request: &Request, known: &Known, files: &dyn Files) -> Stack {
    let mut stack = Stack::default();
    let result = fill(&mut stack, request, known, files);
    stack.notes.take(result);
    if !stack.notes.refusals.is_empty() {
        stack.services.clear();
    }
    if request.is_confined {
        hide_values(&request.stored, &mut stack.notes);
    }
    stack
}

/// Replaces the values of variables by their names. A slip in a file would print them into the log of a CI job.
fn hide_values(variables: &BTreeMap<String, String>, notes: &mut Notes) {
    let mut all = Vec::from_iter(variables.iter().filter(|it| it.1.len() >= HIDDEN_BYTES_MIN));
    all.sort_by_key(|(_, value)| Reverse(value.len()));
    let hide = |text: String| {
        all.iter().fold(text, |text, (name, value)| text.replace(*value, &format!("${{{name}}}")))
    };

    for notes in [&mut notes.warnings, &mut notes.refusals] {
        let hidden = |note: Note| Note { file: hide(note.file), text: hide(note.text), ..note };
        *notes = std::mem::take(notes).into_iter().map(hidden).collect();
    }
}

fn fill(
    stack: &mut Stack,
    request: &Request,
    known: &Known,
    files: &dyn Files,
) -> Result<(), Note> {
    let first = request.paths.first().map_or("", String::as_str);
    let directory = directory_of(first).to_owned();
    let scope = Arc::new(Scope { directory, variables: Arc::new(request.variables.clone()) });
    let mut project = Project { files, scope };
    let notes = &mut stack.notes;
    project.read_variables(&request.env_files, &project.file(first), notes)?;

    // The files may use the name that they give.
    (stack.name, stack.is_name_derived) = name(request, &project)?;
    let variables = &mut Arc::make_mut(&mut project.scope).variables;
    let variables = Arc::make_mut(variables);
    variables.insert(PROJECT_NAME.to_owned(), stack.name.clone());
    for (name, stored) in &request.stored {
        if variables.entry(name.clone()).or_insert_with(|| stored.clone()) != stored {
            stack.overridden.insert(name.clone());
        }
    }

    imports::warn_of_skipped(&project, &request.paths, notes);
    let root = imports::load(&project, &request.paths, notes)?;
    let context = Context {
        request,
        known,
        project: &project,
        root: &root,
        stack: &stack.name,
        is_isolated: false,
        edition: Edition::Present,
        layout: Layout::Mixed,
    };
    let (active, inactive) = services(&context)?;
    stack.keys = active.keys().chain(&inactive).map(|&key| key.to_owned()).collect();
    if let Some(key) = request.only.iter().find(|key| !active.contains_key(key.as_str())) {
        return Err(root.note(format!("there is no service `{key}`, or its profile is not chosen")));
    }
    warn_of_profiles(&context, notes);
    for all in [&mut notes.warnings, &mut notes.refusals] {
        let is_unused =
            |key: &str| inactive.iter().any(|name| key.starts_with(&format!("services.{name}.")));
        all.retain(|note| !note.key.starts_with("x-") && !is_unused(&note.key));
    }
    stack.inactive = inactive.iter().map(|key| context.name_of(key)).collect();

    let is_asked = |key: &str| request.only.is_empty() || request.only.iter().any(|own| own == key);
    let asked = active.iter().filter(|(key, _)| is_asked(key));
    let build = |(&key, item): (&&str, &&Item)| Some((key.into(), build::of(&context, key, item)?));
    stack.builds = asked.filter_map(build).collect();

    let is_closed = || active.values().any(|service| networks::is_closed(&root, service));
    let chosen = request.isolates.or(known.isolates);
    let is_isolated = chosen.unwrap_or_else(|| request.is_confined || is_closed());
    let context = Context { is_isolated, ..context };
    let defined = root.get("networks");
    let mut all = defined.and_then(|all| all.entries().ok()).into_iter().flatten();
    stack.has_named_networks =
        all.any(|(key, it)| it.outer_name(key).is_ok_and(|name| name.is_some()));
    stack.is_isolated = context.is_isolated;
    notes.warnings.extend(defined.filter(|_| !stack.is_isolated).map(|item| {
        item.note("they separate nothing, unless `corebox deploy --isolate` isolates the stack")
    }));

    let first = Context { edition: Edition::First, ..context };
    let first = read_all(&first, &active, &inactive, &mut Notes::default()).unwrap_or_default();
    let relative: Vec<_> = first.iter().flat_map(|it| &it.directories).collect();
    let context = Context { layout: directories::layout(&context, &relative, notes), ..context };

    let mut first: BTreeMap<_, _> =
        first.into_iter().map(|it| (it.service.key, it.service.file)).collect();
    let present = read_all(&context, &active, &inactive, notes)?;
    let mut second = BTreeMap::new();
    if present
        .iter()
        .any(|it| it.lack_of_second.is_some() && context.deployed(&it.service.key).is_some())
    {
        let context = Context { edition: Edition::Second, ..context };
        let all = read_all(&context, &active, &inactive, &mut Notes::default())?;
        second.extend(all.into_iter().map(|it| (it.service.key.clone(), it)));
    }
    for finished in present {
        let earlier = (first.remove(&finished.service.key), second.remove(&finished.service.key));
        stack.services.push(deployed::choose(&context, finished, earlier, notes));
    }
    if notes.refusals.is_empty() {
        stack.backup = backup::read(&root, &stack.name, &stack.services)?;
    }

    for left in stack.services.extract_if(.., |it| !is_asked(&it.key)).collect::<Vec<_>>() {
        let has_image = |it: &&Service| it.image == left.image;
        let mut users = stack.services.iter().filter(has_image);
        if let Some(user) = users
            .clone()
            .next()
            .filter(|_| left.build.is_some() && users.all(|it| it.build.is_none()))
        {
            return Err(
                root.note(format!("`{}` builds the image of `{}`; name both", left.key, user.key))
            );
        }
        stack.inactive.insert(left.unit.prefix().to_owned());
    }
    stack.overridden.retain(|name| stack.services.iter().any(|it| it.variables.contains_key(name)));
    if request.is_confined {
        notes.refusals.extend(stack.services.iter().flat_map(|it| it.privileges.clone()));
    }
    Ok(())
}

/// Translates the active services in one edition.
fn read_all<'a>(
    context: &Context<'_>,
    active: &BTreeMap<&'a str, &'a Item>,
    inactive: &BTreeSet<&str>,
    notes: &mut Notes,
) -> Result<Vec<Finished<'a>>, Note> {
    let middlewares = traefik::middlewares(active, notes);
    let read = active
        .iter()
        .map(|(&key, &item)| (key, (service::read(context, key, item, &middlewares, notes), item)));
    let mut drafts: Drafts<'_> = read.collect();

    settle_needs(&mut drafts, inactive, notes);
    share_images(&mut drafts, context.stack);
    refuse_volumes_of_peers(&drafts, notes);
    share_data(&mut drafts);
    give_names(&mut drafts, context, notes);
    for (draft, item) in drafts.values_mut() {
        restart::settle(draft, context, item, notes);
        // These volumes are the service's own, so they change no unit that shares its other data.
        image_volumes::settle(draft, context, item, notes);
        fence_shares(draft, context);
    }

    // A deploy also waits for what an unchanged service in between needs.
    let mut needs = BTreeMap::<String, BTreeMap<String, bool>>::new();
    let mut all = Vec::new();
    for (mut draft, item) in in_order(drafts)? {
        let further: Vec<_> = draft.needs.keys().flat_map(|key| needs[key].clone()).collect();
        draft.needs.extend(further);
        needs.insert(draft.key.clone(), draft.needs.clone());
        if notes.refusals.is_empty() {
            all.extend(notes.take(draft.finish(context, item)));
        }
    }
    Ok(all)
}

/// Returns the name of the stack, with `true` if that is only the directory's.
fn name(request: &Request, project: &Project<'_>) -> Result<(String, bool), Note> {
    let mut root = project.file("");
    for path in &request.paths {
        root.merge(project.load(path, &mut Notes::default())?);
    }

    let given = request
        .name
        .as_ref()
        .or(project.scope.variables.get(PROJECT_NAME))
        .filter(|name| !name.is_empty());
    let directory = project.scope.directory.rsplit('/').next().unwrap_or_default();
    let given = given.map(String::as_str).or(root.text_of("name")?);
    let name = given.unwrap_or(directory).to_lowercase();
    let name = name.replace(|it: char| !it.is_ascii_alphanumeric() && !"-_".contains(it), "");
    let name = Some(name.trim_start_matches(['-', '_'])).filter(|name| is_dns_name(name));
    let why =
        "the stack needs a name of up to 63 letters, digits, `-` and `_`; give one by `--name`";
    name.map(|name| (name.to_owned(), given.is_none())).ok_or_else(|| root.note(why))
}

/// Returns the services of the active profiles, and the keys of the others.
fn services<'a>(
    context: &Context<'a>,
) -> Result<(BTreeMap<&'a str, &'a Item>, BTreeSet<&'a str>), Note> {
    let Context { request, project, root, .. } = context;
    let listed =
        project.scope.variables.get("COMPOSE_PROFILES").filter(|_| request.profiles.is_empty());
    let listed = listed.into_iter().flat_map(|list| list.split(',')).map(str::trim);
    let chosen: Vec<_> = request.profiles.iter().map(String::as_str).chain(listed).collect();
    let all: Vec<_> = match root.get("services").map(|all| &all.value) {
        Some(Value::Map(all)) => all.iter().map(|(key, item)| (key.as_str(), item)).collect(),
        Some(_) | None => Vec::new(),
    };
    if all.len() > SERVICES_MAX {
        return Err(root.note(format!("a stack has at most {SERVICES_MAX} services")));
    }
    let (active, inactive): (BTreeMap<_, _>, _) = all.into_iter().partition(|(_, service)| {
        let own = service.get("profiles").map_or_default(Item::list);
        let is_chosen = |profile: &Item| profile.text().is_ok_and(|name| chosen.contains(&name));
        own.is_empty() || chosen.contains(&"*") || own.iter().any(is_chosen)
    });
    if active.is_empty() {
        let hint = if inactive.is_empty() {
            "below `services`"
        } else {
            "outside of profiles; choose one by `--profile`"
        };
        return Err(root.note(format!("there is no service {hint}")));
    }
    Ok((active, inactive.into_keys().collect()))
}

/// Warns of a `--profile` that no service has.
fn warn_of_profiles(Context { request, root, .. }: &Context<'_>, notes: &mut Notes) {
    let services = root.get("services").and_then(|all| all.entries().ok()).unwrap_or_default();
    let lists = services.iter().filter_map(|(_, service)| service.get("profiles"));
    let known: Vec<_> = lists.flat_map(Item::list).filter_map(|it| it.text().ok()).collect();

    for name in request.profiles.iter().filter(|it| *it != "*" && !known.contains(&it.as_str())) {
        notes.warn(root.note(format!("no service has the profile `{name}`")));
    }
}

/// Checks that the needed services exist, and finds the jobs.
fn settle_needs(drafts: &mut Drafts<'_>, inactive: &BTreeSet<&str>, notes: &mut Notes) {
    let keys: BTreeSet<_> = drafts.keys().copied().collect();
    let mut awaited = BTreeSet::new();
    for (draft, item) in drafts.values_mut() {
        let place = item.get("depends_on").unwrap_or(item);
        draft.needs.retain(|name, has_to_end| {
            let is_optional = || {
                place
                    .get(name)
                    .and_then(|own| own.get("required"))
                    .is_some_and(|it| it.flag() == Ok(false))
            };
            if !keys.contains(&**name) && !is_optional() {
                let why = if inactive.contains(&**name) {
                    "is in a profile that is not chosen"
                } else {
                    "does not exist"
                };
                notes.refusals.insert(place.note(format!("the service `{name}` {why}")));
            }
            awaited.extend(has_to_end.then(|| name.clone()));
            keys.contains(&**name)
        });
    }
    for (draft, item) in drafts.values_mut() {
        let runs_once = draft.kind == Kind::Replicated && restart::runs_once(draft, item);
        if runs_once && !awaited.contains(&draft.key) {
            notes.warn(item.note(
                "it runs once, as a job that must end; `x-service: {Job: false}` makes it a server",
            ));
        }
        if awaited.contains(&draft.key) || runs_once {
            draft.kind = Kind::Job;
        }
        // Anchors give a job the settings of the server that it prepares.
        let unfit: &[&str] = match draft.kind {
            Kind::Job => {
                &["Instances", "HealthCheck", "HealthInterval", "HealthTimeout", "HealthFailures"]
            }
            Kind::Global => &["Instances"],
            Kind::Replicated => &[],
        };
        draft.options.retain(|(key, _)| !unfit.contains(&&**key));
        if draft.kind == Kind::Job {
            draft.names.clear();
        }
    }
}

/// Gives a service that names the image of one that is built that image. Compose calls it `STACK-SERVICE` by default.
fn share_images(drafts: &mut Drafts<'_>, stack: &str) {
    let named = |item: &Item| {
        item.text_of("image").ok().flatten().map(|name| name.trim_end_matches(":latest").to_owned())
    };
    let built = drafts.values().filter(|(draft, _)| draft.build.is_some());
    let name =
        |draft: &Draft, item| named(item).unwrap_or_else(|| format!("{stack}-{}", draft.key));
    let built: BTreeMap<_, _> =
        built.map(|(draft, item)| (name(draft, item), draft.image.clone())).collect();
    for (draft, item) in drafts.values_mut().filter(|(draft, _)| draft.build.is_none()) {
        if let Some(image) = named(item).and_then(|name| built.get(&name)) {
            draft.image.clone_from(image);
            draft.is_built_by_other = true;
        }
    }
}

/// Refuses a service that would get an empty volume beside those of some peers.
fn refuse_volumes_of_peers(drafts: &Drafts<'_>, notes: &mut Notes) {
    for (other, _) in drafts.values().filter(|(other, _)| other.has_peers) {
        for (draft, item) in drafts.values() {
            notes.refusals.extend(peers::unshared_volume(draft, other).map(|name| {
                item.note(format!(
                    "each instance of `{}` has a volume `{name}` of its own",
                    other.key
                ))
            }));
        }
    }
}

/// Gives each service all data of those with which it shares some, so that the first of them settles it on one machine.
fn share_data(drafts: &mut Drafts<'_>) {
    let touches = |one: &BTreeSet<String>, other: &BTreeSet<String>| {
        one.iter().any(|a| other.iter().any(|b| is_within(a, b) || is_within(b, a)))
    };
    let mut groups = Vec::<BTreeSet<String>>::new();
    for (draft, _) in drafts.values_mut() {
        // Each machine has its own.
        if draft.kind == Kind::Global {
            draft.data.clear();
        }
        let mut joined = draft.data.clone();
        joined.extend(groups.extract_if(.., |group| touches(group, &draft.data)).flatten());
        groups.push(joined);
    }
    for (draft, _) in drafts.values_mut() {
        if let Some(group) = groups.iter().find(|group| !group.is_disjoint(&draft.data)) {
            draft.data.clone_from(group);
        }
    }
}

/// Gives each service its own name, and the aliases that no other one has.
fn give_names(drafts: &mut Drafts<'_>, context: &Context<'_>, notes: &mut Notes) {
    let links = drafts.values().flat_map(|(_, item)| item.get("links").map_or_default(Item::list));
    for (key, alias) in
        links.filter_map(|link| link.text().ok()?.split_once(':')).collect::<Vec<_>>()
    {
        if let Some((draft, _)) = drafts.get_mut(key) {
            draft.names.insert(context.name_of(alias));
        }
    }
    let mut taken = BTreeSet::new();
    for (key, (_, item)) in &*drafts {
        if !is_dns_name(&context.name_of(key)) || !taken.insert(context.name_of(key)) {
            notes.refusals.insert(item.note("the name of a service has letters, digits, `-`, `_` and `.`, and is unique in any case"));
        }
    }
    for (key, (draft, item)) in drafts {
        let own = context.name_of(key);
        draft.names.retain(|name| {
            let is_free = *name == own || (is_dns_name(name) && taken.insert(name.clone()));
            if !is_free {
                notes.warn(item.note(format!(
                    "`{name}` is taken, or is no name for DNS, and does not lead here"
                )));
            }
            is_free
        });
        draft.names.insert(own);
    }
}

/// Returns each service after those that it needs, and otherwise by name.
fn in_order(mut drafts: Drafts<'_>) -> Result<Vec<(Draft, &Item)>, Note> {
    let mut all = Vec::new();
    while let Some(first) = drafts.keys().next().copied() {
        let waits = |key: &str| {
            drafts[key]
                .0
                .needs
                .keys()
                .find_map(|name| drafts.get_key_value(&**name))
                .map(|found| *found.0)
        };
        if let Some(free) = drafts.keys().copied().find(|key| waits(key).is_none()) {
            all.extend(drafts.remove(free));
            continue;
        }
        // After so many steps, the way has entered the circle.
        let start =
            std::iter::successors(Some(first), |key| waits(key)).nth(drafts.len()).unwrap_or(first);
        let others =
            std::iter::successors(waits(start), |key| waits(key)).take_while(|key| *key != start);
        let circle: Vec<_> = [start].into_iter().chain(others).chain([start]).collect();
        let item = drafts[start].1;
        return Err(item
            .get("depends_on")
            .unwrap_or(item)
            .note(format!("the services wait in a cycle: {}", circle.join(", "))));
    }
    Ok(all)
}
