//! The keys `image` and `build`.

use std::collections::BTreeMap;

use crate::compose::draft::{Context, Draft};
use crate::compose::flags::{self, Shape};
use crate::compose::placement;
use crate::compose::tree::{Item, Value};
use crate::compose::{Build, Note, Notes, Request, Secret};
use base::board::Board;
use fleet_api::wire::built::{REGISTRY, is_own};
use fleet_api::wire::image;

const FLAGS: [(&str, &str, Shape); 9] = [
    ("cache_from", "--cache-from", Shape::Texts),
    ("extra_hosts", "--add-host", Shape::Pairs),
    ("labels", "--label", Shape::Pairs),
    ("network", "--network", Shape::Texts),
    ("no_cache", "--no-cache", Shape::Switch),
    ("pull", "--pull", Shape::Switch),
    ("shm_size", "--shm-size", Shape::Texts),
    ("ssh", "--ssh", Shape::Texts),
    ("target", "--target", Shape::Texts),
];

/// Returns the directory, or else the URL, from which a service is built.
pub(super) fn context_of(service: &Item) -> Result<Option<String>, Note> {
    let Some(build) = service.get("build") else { return Ok(None) };
    let text = if let Value::Text(text) = &build.value {
        Some(&**text)
    } else {
        build.text_of("context")?
    };
    let text = text.unwrap_or(".");
    let is_remote = text.contains("://") || text.starts_with("git@");
    Ok(Some(if is_remote {
        text.to_owned()
    } else {
        build.get("context").unwrap_or(build).path(text)
    }))
}

/// Returns the way to build a service, if it is built.
pub(super) fn of(context: &Context<'_>, key: &str, service: &Item) -> Option<Build> {
    let mut draft = Draft { key: key.to_owned(), ..Draft::default() };
    add_image(&mut draft, context, service, &mut Notes::default()).ok()?;
    draft.build
}

/// Sets the image of a service, and the way to build it.
pub(super) fn add_image(
    draft: &mut Draft,
    context: &Context<'_>,
    service: &Item,
    notes: &mut Notes,
) -> Result<(), Note> {
    let (named, platform) = (service.text_of("image")?, platform(service)?);
    let Request { registry, builds_all, .. } = context.request;
    match service.get("build") {
        Some(build) if named.is_none() || registry.is_some() || *builds_all => {
            let name = format!("{}-{}", context.stack, draft.key.to_lowercase());
            let repository = if let Some(registry) = registry {
                format!("{}/{name}", registry.trim_end_matches('/'))
            } else {
                // Docker refuses a name with two separators in a row, or with one at its end.
                let words = name.split(['-', '_', '.']).filter(|word| !word.is_empty());
                format!("{REGISTRY}/{}", words.collect::<Vec<_>>().join("-"))
            };
            draft.image = context.known.built.get(&draft.key).unwrap_or(&repository).clone();

            let mut all = Build {
                repository,
                platform,
                arguments: arguments(service, build, notes)?,
                variables: BTreeMap::new(),
            };
            for item in build.get("secrets").map_or_default(Item::list) {
                add_secret(&mut all, context, item)?;
            }
            draft.build = Some(all);
            return Ok(());
        }
        Some(build)
            if context.deployed(&draft.key).and_then(image::named_in).is_some_and(is_own) =>
        {
            return Err(build.note("the deployed image is built; give `--build` again, or remove `build` to run `image`"));
        }
        Some(build) => {
            let note = build.note("`image` is used as it is; `--build` builds it");
            draft.unbuilt = Some(note.clone());
            notes.warn(note);
        }
        None => {}
    }
    let image = named.ok_or_else(|| service.note("it needs `image` or `build`"))?;
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "._-:/@[]".contains(it);
    if !image.chars().all(is_plain)
        || image.starts_with(['-', '/', ':'])
        || image.ends_with([':', '/', '@'])
    {
        return Err(service
            .get("image")
            .unwrap_or(service)
            .note(format!("`{image}` is not the name of an image")));
    }
    image.clone_into(&mut draft.image);
    Ok(())
}

/// Returns the `platform` of a service, or else the only one that its constraints allow.
fn platform(service: &Item) -> Result<Option<String>, Note> {
    let named = service.text_of("platform")?.filter(|text| !text.eq_ignore_ascii_case("linux"));
    if let Some((item, text)) = service.get("platform").zip(named) {
        Board::of_platform(text)
            .ok_or_else(|| item.note("each machine is linux/amd64 or linux/arm64"))?;
        return Ok(Some(text.to_owned()));
    }
    let boards = placement::boards(service)?;
    Ok(boards.first().filter(|_| boards.len() == 1).map(|board| format!("linux/{board}")))
}

/// Gives a build a secret for `RUN --mount=type=secret`.
fn add_secret(build: &mut Build, context: &Context<'_>, item: &Item) -> Result<(), Note> {
    let key = item.text_of("source")?.map_or_else(|| item.text(), Ok)?;
    let own = context.root.get("secrets").and_then(|all| all.get(key));
    let own = own.ok_or_else(|| item.note(format!("`secrets` at the top has no `{key}`")))?;

    let source = match (own.get("file"), own.text_of("environment")?) {
        (Some(file), _) => format!("src={}", file.path(file.text()?)),
        (None, Some(name)) => {
            let value = own
                .variable(name)
                .ok_or_else(|| own.note(format!("the variable `{name}` is not set")))?;
            build.variables.insert(name.to_owned(), Secret(value.into()));
            format!("env={name}")
        }
        (None, None) => return Err(own.note("a secret of a build needs `file` or `environment`")),
    };
    let id = item.text_of("target")?.unwrap_or(key);
    if id.contains([',', '"']) || source.contains([',', '"']) {
        return Err(
            own.note("Docker takes no comma and no quote in the name or the path of a secret")
        );
    }
    build.arguments.splice(..0, ["--secret".to_owned(), format!("id={id},{source}")]);
    Ok(())
}

fn arguments(service: &Item, build: &Item, notes: &mut Notes) -> Result<Vec<String>, Note> {
    let directory = context_of(service)?.unwrap_or_default();
    let mut all = Vec::new();
    let entries =
        if matches!(build.value, Value::Text(_)) { Vec::new() } else { build.entries()? };
    for (key, item) in entries {
        match key {
            "context" | "secrets" => {}
            "tags" | "platforms" | "cache_to" => notes.warn(item.note("it has no effect here")),
            "dockerfile" => {
                let file = item.text()?;
                let is_inside = directory.starts_with('/') && !file.starts_with('/');
                all.extend([
                    "-f".to_owned(),
                    if is_inside { format!("{directory}/{file}") } else { file.to_owned() },
                ]);
            }
            "args" => {
                for (name, value) in item.pairs()? {
                    let own = value.variable(&name);
                    let value =
                        if matches!(value.value, Value::Null) { own } else { Some(value.text()?) };
                    all.extend(
                        value.into_iter().flat_map(|value| {
                            ["--build-arg".to_owned(), format!("{name}={value}")]
                        }),
                    );
                }
            }
            "additional_contexts" => {
                for (name, value) in item.pairs()? {
                    let text = value.text()?;
                    let text =
                        if text.contains([':', '@']) { text.to_owned() } else { value.path(text) };
                    all.extend(["--build-context".to_owned(), format!("{name}={text}")]);
                }
            }
            _ => {
                let (_, flag, shape) =
                    FLAGS.iter().find(|row| row.0 == key).ok_or_else(|| item.unsupported())?;
                all.extend(flags::of(flag, *shape, item)?);
            }
        }
    }
    all.push(directory);
    Ok(all)
}
