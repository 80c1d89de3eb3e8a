//! The keys of `x-service` for load balancers that are more than a line of `[X-Service]`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::compose::Note;
use crate::compose::draft::{Context, Draft};
use crate::compose::tree::Item;
use fleet_api::wire::routes::{DOWN_PAGE_BYTES_MAX, DOWN_PAGE_KEY, cluster_port};

/// Bytes of the page in a line. Base64 needs no padding for a multiple of three.
const LINE_BYTES: usize = 1_200;

/// Adds `Routes`, a map from names to the keys of a route.
pub(super) fn add_further(draft: &mut Draft, routes: &Item) -> Result<(), Note> {
    for (name, route) in routes.entries()? {
        let is_plain =
            |text: &str| text.chars().all(|it| it.is_ascii_alphanumeric() || "-_".contains(it));
        let entries = route.entries()?;
        if !is_plain(name) || !entries.iter().all(|(key, _)| is_plain(key)) || entries.is_empty() {
            return Err(route
                .note("a route has a name such as `admin`, and keys such as `Route` and `Port`"));
        }

        for (key, item) in entries {
            if item.list().is_empty() {
                return Err(item.note("it has no value"));
            }

            let line = format!("{key}.{}", name.to_lowercase());
            for value in item.list().iter().filter(|value| !value.is_left_empty()) {
                if key == "Route" {
                    add_rule(draft, &line, value)?;
                } else {
                    draft.set(&line, value.text()?.trim());
                }
            }
        }
    }
    Ok(())
}

/// Adds an element of `Route`. A request must match one of several.
pub(super) fn add_rule(draft: &mut Draft, key: &str, rule: &Item) -> Result<(), Note> {
    let rule = rule.text()?.trim();
    match draft.options.iter_mut().find(|(own, _)| own == key) {
        Some((_, earlier)) => *earlier = format!("{earlier} || {rule}"),
        None => draft.set(key, rule),
    }
    Ok(())
}

/// Puts the file that `DownPage` names into the unit.
pub(super) fn add_down_page(
    draft: &mut Draft,
    context: &Context<'_>,
    item: &Item,
) -> Result<(), Note> {
    let path = item.path(item.text()?.trim());
    let unfit = || item.note("it names one text file of up to 64 KiB that is not empty");
    let page = context.project.text(&path, item).map_err(|_| unfit())?;
    let page = page.ok_or_else(|| {
        item.note("there is no such file; it names one with HTML, as in `./down.html`")
    })?;
    if page.is_empty() || page.len() > DOWN_PAGE_BYTES_MAX || draft.has(DOWN_PAGE_KEY) {
        return Err(unfit());
    }

    page.as_bytes()
        .chunks(LINE_BYTES)
        .for_each(|part| draft.set(DOWN_PAGE_KEY, STANDARD.encode(part)));
    Ok(())
}

pub(super) fn add_cluster_port(draft: &mut Draft, item: &Item) -> Result<(), Note> {
    let text = item.text()?.trim();
    let port = cluster_port(text).map_err(|why| item.note(why))?;
    let own = port.outer().to_string();
    if draft.mappings.insert(own.clone(), format!("{}:{own}", port.number)).is_some() {
        return Err(item.note("the service has this port already, here or in `ports`"));
    }

    draft.set("ClusterPort", text);
    Ok(())
}
