//! The key `healthcheck`, and the check of a service that has a port instead.

use std::time::Duration;

use crate::compose::deployed::{Edition, STAMP_KEY};
use crate::compose::draft::{Context, Draft, Network};
use crate::compose::tree::{Item, Value};
use crate::compose::{Note, Notes};
use fleet_api::wire::container_check::{IMAGE_FAILS, in_container, with_image};
use fleet_api::wire::service::{CHECK_TIME_MIN, RUN_TIME_MAX, SECTION, TIME_MAX};
use fleet_api::wire::stack::CONTAINER;
use fleet_api::wire::words::{check_word, word};

/// Interval of [`with_image`], for which an older daemon starts two programs.
const WITH_IMAGE_INTERVAL: &str = "5s";

/// Docker's defaults for `interval` and `timeout`, and for `retries`.
const CHECK_TIME: Duration = Duration::from_secs(30);
const RETRIES: u32 = 3;
/// Least timeout. Unlike Docker's, it includes the start of the command.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Least time in which a started container must begin to pass.
const WITHIN_MIN: Duration = Duration::from_mins(5);

/// Adds `healthcheck`.
pub(super) fn add(
    draft: &mut Draft,
    context: &Context<'_>,
    check: &Item,
    notes: &mut Notes,
) -> Result<(), Note> {
    check.only(&[
        "test",
        "interval",
        "timeout",
        "retries",
        "start_period",
        "start_interval",
        "disable",
    ])?;
    let words = match check.get("test") {
        Some(Item { value: Value::Text(line), .. }) => vec!["CMD-SHELL", line],
        test => test.map_or_default(Item::list).iter().map(Item::text).collect::<Result<_, _>>()?,
    };
    let command = match words[..] {
        _ if check.is_on("disable")? => Vec::new(),
        ["NONE", ..] => Vec::new(),
        ["CMD", _, ..] => words[1..].to_vec(),
        ["CMD-SHELL", _, ..] => [&["/bin/sh", "-c"], &words[1..]].concat(),
        // The image has the test.
        [] => {
            for (key, item) in
                check.entries()?.into_iter().filter(|(key, _)| !["disable", "test"].contains(key))
            {
                if key == "retries" { retries(check).map(drop) } else { item.time().map(drop) }?;
                draft.flag(&format!("--health-{}", key.replace('_', "-")), item.text()?);
            }
            return Ok(());
        }
        _ => return Err(check.note("`test` begins with `CMD`, `CMD-SHELL` or `NONE`")),
    };
    draft.flags.push("--no-healthcheck".to_owned());
    if command.is_empty() {
        return Ok(());
    }

    let sources = check.get("test").map_or_default(Item::list);
    let is_private = |text| sources.iter().any(|it| it.is_private && it.text() == Ok(text));
    let word = |text| {
        if is_private(text) { draft.private_check_word(context, text) } else { check_word(text) }
    };
    let command: Vec<_> = command.into_iter().map(word).collect();
    draft.set("HealthCheck", format_args!("exec:{}", in_container(CONTAINER, &command)));

    let exact = times(check, Edition::Present)?;
    let rounded = times(check, Edition::Second)?;
    if exact != rounded {
        draft.lack_of_second = Some("its check has whole seconds, and takes a zero for one,");
    }
    for (key, value) in if context.edition == Edition::Present { exact } else { rounded } {
        draft.set(key, value);
    }

    let too_long = |key| check.get(key).filter(|item| item.time().is_ok_and(|it| it > TIME_MAX));
    for item in ["interval", "timeout"].into_iter().filter_map(too_long) {
        notes.warn(item.note("it counts as `1h`, which is the limit"));
    }
    Ok(())
}

fn retries(check: &Item) -> Result<u32, Note> {
    let text = check.text_of("retries")?;
    text.map_or(Ok(RETRIES), str::parse).map_err(|_| check.note("`retries` is a number"))
}

/// Returns the keys of `[X-Service]` that time a check. Zero stands for the default, as in Docker. The earlier editions
/// take it for one, and round down to seconds.
fn times(check: &Item, edition: Edition) -> Result<[(&'static str, String); 4], Note> {
    let is_exact = edition == Edition::Present;
    let of = |key, default| {
        let time = check.get(key).map_or(Ok(default), Item::time)?;
        Ok::<_, Note>(if is_exact && time.is_zero() { default } else { time })
    };
    let text = |time: Duration| match time.max(CHECK_TIME_MIN) {
        time if is_exact && time.subsec_millis() > 0 => format!("{}ms", time.as_millis()),
        time => format!("{}s", time.as_secs().max(1)),
    };

    let interval = of("interval", CHECK_TIME)?;
    let timeout = of("timeout", CHECK_TIME)?;
    let retries = match retries(check)? {
        0 if is_exact => RETRIES,
        count => count.max(1),
    };
    let start = of("start_period", Duration::ZERO)?;
    let within_max = if is_exact { start.clamp(TIME_MAX, RUN_TIME_MAX) } else { TIME_MAX };
    let within = start.saturating_add(interval.saturating_mul(retries));

    Ok([
        ("HealthInterval", text(interval.min(TIME_MAX))),
        ("HealthTimeout", text(timeout.clamp(TIMEOUT_MIN, TIME_MAX))),
        ("HealthyWithin", text(within.clamp(WITHIN_MIN, within_max))),
        ("HealthFailures", retries.to_string()),
    ])
}

/// Gives a service with a port and without a check that of the port, beside that of its image.
pub(super) fn add_default(
    draft: &mut Draft,
    context: &Context<'_>,
    service: &Item,
    notes: &mut Notes,
) {
    let port = draft.options.iter().rfind(|(key, _)| key == "Port").map(|(_, port)| port.clone());
    let Some(port) = port.filter(|_| !draft.has("HealthCheck")) else { return };

    let deployed = context.deployed(&draft.key);
    let old =
        deployed.and_then(|file| file.values(SECTION, "HealthCheck").next()).unwrap_or_default();
    let image = context.known.images.get(&draft.key);
    let counts = image.map_or(old.contains(IMAGE_FAILS), |image| image.has_check)
        && context.edition != Edition::First
        && port.parse::<u16>().is_ok()
        && !draft.flags.iter().any(|flag| flag == "--no-healthcheck");
    // The check may never have passed, and must not stop an image that serves.
    let is_serving = old.starts_with("tcp:")
        && context.deployed_words(&draft.key).contains(&&*word(&draft.image))
        && deployed.and_then(|file| file.values("Unit", STAMP_KEY).next())
            == context.stamp(&draft.key);

    if counts && !is_serving {
        // fleetd asks for Docker's verdict only without a `HealthCheck=`.
        let address = (draft.network != Network::Bridge).then_some("127.0.0.1");
        draft.set("HealthCheck", format_args!("exec:{}", with_image(CONTAINER, address, &port)));
        if !draft.has("HealthInterval") {
            draft.set("HealthInterval", WITH_IMAGE_INTERVAL);
        }
        return;
    }
    draft.set("HealthCheck", format_args!("tcp:{port}"));
    if counts {
        notes.warn(service.note(
            "only its port is checked; from its next image on, the image's `HEALTHCHECK` must pass too, unless `healthcheck` has `disable: true`",
        ));
    }
}
