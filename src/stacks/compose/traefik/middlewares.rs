//! Traefik's middlewares. One that can keep a client from a page is applied or refused, and never dropped.

use crate::compose::traefik::{Objects, Router, Settings, line_of, list, unsupported};
use crate::compose::tree::Item;
use crate::compose::{Note, Notes};
use fleet_api::wire::redirects;

/// Most middlewares of a router, with those of its chains. It also ends a cycle of chains.
const COUNT_MAX: usize = 100;

/// Settings of `headers` whose value is that of a response's header.
const HEADERS: [(&str, &str); 7] = [
    ("contentsecuritypolicy", "Content-Security-Policy"),
    ("contentsecuritypolicyreportonly", "Content-Security-Policy-Report-Only"),
    ("custombrowserxssvalue", "X-XSS-Protection"),
    ("customframeoptionsvalue", "X-Frame-Options"),
    ("featurepolicy", "Feature-Policy"),
    ("permissionspolicy", "Permissions-Policy"),
    ("referrerpolicy", "Referrer-Policy"),
];
/// Those that turn a header on, each with the setting that replaces it.
const SWITCHES: [(&str, &str, &str); 3] = [
    ("browserxssfilter", "X-XSS-Protection: 1; mode=block", "headers.custombrowserxssvalue"),
    ("contenttypenosniff", "X-Content-Type-Options: nosniff", ""),
    ("framedeny", "X-Frame-Options: DENY", "headers.customframeoptionsvalue"),
];
/// Starts of the settings of `headers` that can be dropped. Without those for CORS, browsers allow less.
const HARMLESS_HEADERS: [&str; 5] =
    ["accesscontrol", "addvaryheader", "ssl", "hostsproxyheaders", "isdevelopment"];

/// Returns `true` if the `middlewares` of a router redirect to HTTPS.
///
/// An unknown one is judged by its name. That is safe, because such a router is left out and serves nothing.
pub(super) fn leads_to_https(names: &Item, all: &Objects) -> Result<bool, Note> {
    let redirects = |name: &String| match find(name, all) {
        Some(own) => own.contains_key("redirectscheme.scheme"),
        None => ["redirect", "https"].iter().all(|part| name.to_lowercase().contains(part)),
    };
    Ok(list(names)?.iter().any(redirects))
}

/// Adds the `middlewares` of a router.
pub(super) fn add_all(
    names: &Item,
    all: &Objects,
    router: &mut Router,
    notes: &mut Notes,
) -> Result<(), Note> {
    let (mut lists, mut count) = (vec![names], 0);
    while let Some(names) = lists.pop() {
        for name in list(names)? {
            let why = || {
                format!("no label of this stack defines the middleware `{}`", name.to_lowercase())
            };
            let own = find(&name, all).ok_or_else(|| names.note(why()))?;
            count += 1;
            if count > COUNT_MAX {
                return Err(names.note(format!(
                    "a router has at most {COUNT_MAX} middlewares, with those of its chains"
                )));
            }

            lists.extend(own.get("chain.middlewares"));
            if !add_redirect(own, router)? {
                add(own, router, notes)?;
            }
        }
    }
    Ok(())
}

fn find<'a>(name: &str, all: &'a Objects) -> Option<&'a Settings> {
    all.get(name.to_lowercase().trim_end_matches("@docker").trim_end_matches("@swarm"))
}

/// Returns `false` for a middleware that is no `redirectregex`, or a harmless one that vulcand cannot use.
fn add_redirect(settings: &Settings, router: &mut Router) -> Result<bool, Note> {
    let [pattern, replacement, permanent] = ["regex", "replacement", "permanent"]
        .map(|name| settings.get(&format!("redirectregex.{name}")));
    let is_alone = settings.len() == 2 + usize::from(permanent.is_some());
    let Some((pattern, replacement)) = pattern.zip(replacement).filter(|_| is_alone) else {
        return Ok(false);
    };

    let is_extra = is_harmless(&["redirectregex", "regex"], settings);
    let value = || {
        let end = if permanent.map_or(Ok(false), Item::flag)? { "" } else { " temporary" };
        let value = format!("{} {}{end}", line_of(pattern)?, line_of(replacement)?);
        redirects::of_regex(&value)
            .map_err(|why| pattern.note(format!("vulcand cannot use it: {why}")))?;
        Ok(value)
    };
    match value() {
        Ok(value) => router.redirects.push((value, is_extra)),
        Err(_) if is_extra => return Ok(false),
        Err(refusal) => return Err(refusal),
    }
    Ok(true)
}

fn add(
    settings: &Settings,
    Router { lines, extras, .. }: &mut Router,
    notes: &mut Notes,
) -> Result<(), Note> {
    for (setting, item) in settings {
        let parts: Vec<_> = setting.splitn(3, '.').collect();
        let (key, values) = match parts[..] {
            ["chain", "middlewares"] => continue,
            ["headers", "customrequestheaders", name] => {
                ("RequestHeader", vec![format!("{name}: {}", line_of(item)?)])
            }
            ["headers", "customresponseheaders", name] => {
                ("ResponseHeader", vec![format!("{name}: {}", line_of(item)?)])
            }
            ["stripprefix", "prefixes"] => ("StripPrefix", list(item)?),
            ["ipallowlist" | "ipwhitelist", "sourcerange"] => ("Allow", list(item)?),
            ["basicauth", "users"] => ("Login", list(item)?),
            // A label without a value turns it on.
            ["compress"] if item.text().is_ok_and(str::is_empty) || item.flag().is_ok() => {
                extras.extend(
                    (item.flag() != Ok(false) || item.text()?.is_empty())
                        .then(|| ("Compress", "true".to_owned())),
                );
                continue;
            }
            ["buffering", "maxrequestbodybytes"]
                if let Ok(bytes @ 1..) = item.text()?.parse::<u64>() =>
            {
                extras.insert(("MaxBodySize", bytes.to_string()));
                continue;
            }
            ["errors", ..] => {
                notes.warn(item.note("Traefik's `errors` has no effect here; `DownPage` in `x-service` names a page for a site that is down"));
                continue;
            }
            _ if is_harmless(&parts, settings) => {
                notes.warn(item.note(format!("Traefik's `{setting}` has no effect here")));
                continue;
            }
            ["headers", name] => {
                lines.extend(header(name, item, settings)?.map(|line| ("ResponseHeader", line)));
                continue;
            }
            _ => return Err(unsupported(item, setting)),
        };

        // An empty list would let everybody in, and a second one more than Traefik does.
        let is_second = !key.ends_with("Header") && lines.iter().any(|(known, _)| *known == key);
        if values.is_empty() || is_second || (key == "StripPrefix" && values.len() > 1) {
            return Err(item.note(format!("a route takes one `{setting}`, which is not empty")));
        }
        lines.extend(values.into_iter().map(|value| (key, value.trim_end().to_owned())));
    }
    Ok(())
}

/// Returns `true` if no client gets more without a setting.
fn is_harmless(parts: &[&str], settings: &Settings) -> bool {
    match parts {
        ["compress" | "retry" | "redirectscheme" | "buffering" | "contenttype", ..]
        | ["basicauth", "realm" | "removeheader"]
        | ["stripprefix", "forceslash"] => true,
        ["headers", name, ..] => HARMLESS_HEADERS.iter().any(|start| name.starts_with(start)),
        // Any other redirect may hide a page.
        [kind @ ("redirectregex" | "replacepathregex"), _] => {
            let pattern = settings.get(&format!("{kind}.regex")).and_then(|item| item.text().ok());
            pattern.is_some_and(|text| text.contains(".well-known"))
        }
        _ => false,
    }
}

/// Returns the header of a response for a setting of `headers`, if it has one of its own.
fn header(name: &str, item: &Item, settings: &Settings) -> Result<Option<String>, Note> {
    if let Some((_, header)) = HEADERS.iter().find(|row| row.0 == name) {
        let value = Some(line_of(item)?).filter(|value| !value.is_empty());
        return Ok(value.map(|value| format!("{header}: {value}")));
    }
    if let Some((_, line, other)) = SWITCHES.iter().find(|row| row.0 == name) {
        return Ok((item.flag()? && !settings.contains_key(*other)).then(|| (*line).to_owned()));
    }

    match name {
        "stsseconds" => {
            let seconds: u64 =
                item.text()?.parse().map_err(|_| item.note("it must be a number"))?;
            let mut line = format!("Strict-Transport-Security: max-age={seconds}");
            for (setting, end) in [
                ("headers.stsincludesubdomains", "; includeSubDomains"),
                ("headers.stspreload", "; preload"),
            ] {
                line.extend(settings.get(setting).map_or(Ok(false), Item::flag)?.then_some(end));
            }
            Ok((seconds > 0).then_some(line))
        }
        "stsincludesubdomains" | "stspreload" | "forcestsheader" => Ok(None),
        _ => Err(unsupported(item, &format!("headers.{name}"))),
    }
}
