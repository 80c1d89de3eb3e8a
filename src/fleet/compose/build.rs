//! The keys `image` and `build`.

use crate::compose::draft::{Context, Draft};
use crate::compose::flags::{self, Shape};
use crate::compose::tree::{Item, Value};
use crate::compose::{Build, Note, Notes, Request};
use crate::wire::built::REGISTRY;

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

/// Sets the image of a service, and the way to build it.
pub(super) fn add_image(
    draft: &mut Draft,
    context: &Context<'_>,
    service: &Item,
    notes: &mut Notes,
) -> Result<(), Note> {
    let named = service.text_of("image")?;
    let Request { registry, builds_all, built, .. } = context.request;
    match service.get("build") {
        Some(build) if named.is_none() || registry.is_some() || *builds_all => {
            let registry = registry.as_deref().unwrap_or(REGISTRY).trim_end_matches('/');
            let repository = format!("{registry}/{}-{}", context.stack, draft.key.to_lowercase());
            draft.image = built.get(&draft.key).unwrap_or(&repository).clone();
            draft.build = Some(Build { repository, arguments: arguments(service, build, notes)? });
            return Ok(());
        }
        Some(build) => notes.warn(build.note("`image` is used as it is; `--build` builds it")),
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

fn arguments(service: &Item, build: &Item, notes: &mut Notes) -> Result<Vec<String>, Note> {
    let directory = context_of(service)?.unwrap_or_default();
    // The machine that builds may have another CPU than the cluster.
    let platform = service.text_of("platform")?.unwrap_or("linux/amd64");
    let mut all = vec!["--platform".to_owned(), platform.to_owned()];
    let entries =
        if matches!(build.value, Value::Text(_)) { Vec::new() } else { build.entries()? };
    for (key, item) in entries {
        match key {
            "context" => {}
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
