//! Units, byte for byte. A changed line is a new version, and restarts a service at its next deploy.
//!
//! The files in `units/` are the output of `fleetctl deploy --dry-run` of release 0.2.0, except for
//! `every-key.txt`, which is that of the present edition. The guestbook's archive has its present files.

use super::*;

/// Names an application of the testbed with its files and its units.
macro_rules! application {
    ($name:literal, $($file:literal),+) => {
        (
            $name,
            &[$(($file, include_str!(concat!("../../../../testbed/inputs/applications/", $name, "/", $file)))),+][..],
            include_str!(concat!("units/", $name, ".txt")),
        )
    };
}

const EVERY_KEY: [(&str, &str); 5] = [
    ("compose.yaml", include_str!("every-key.yaml")),
    (".env", "TAG=1\n"),
    ("app.env", "A=1\n"),
    ("app.conf", "setting\n"),
    ("seed/rows", "row\n"),
];

fn every_key_request() -> Request {
    Request {
        variables: [("HOME".to_owned(), "/home/ada".to_owned())].into(),
        registry: Some("r.example".to_owned()),
        ..Request::default()
    }
}

/// Compares the units with a text of `--dry-run`.
fn assert_units(stack: &Stack, expected: &str) {
    assert_eq!(stack.notes.refusals, BTreeSet::new());

    let text = |service: &Service| format!("# {}\n{}", service.unit, service.file.canonical());
    let found = stack.services.iter().map(text).collect::<Vec<_>>().join("\n");
    assert!(
        found == expected,
        "{}",
        similar::TextDiff::from_lines(expected, &found).unified_diff()
    );
}

#[test]
fn applications_keep_their_units() {
    for (name, files, expected) in [
        application!("gitea", "compose.yaml"),
        application!("wordpress", "compose.yaml", "nginx.conf"),
        application!(
            "guestbook",
            "compose.yaml",
            ".env",
            "www/cgi-bin/index.cgi",
            "www/schema.sql",
            "www/style.css"
        ),
    ] {
        let variables = [("PASSWORD".to_owned(), "open-sesame".to_owned())].into();
        let request = Request { name: Some(name.to_owned()), variables, ..Request::default() };
        assert_units(&stack_of(request, files), expected);
    }
}

const OF_0_2_0: &str = include_str!("units/every-key-0.2.0.txt");

/// Returns a request for a cluster to which 0.2.0 has deployed the file with every key.
fn after_0_2_0() -> Input {
    let text = format!("\n{OF_0_2_0}");
    let units = text.split("\n# ").filter_map(|unit| unit.split_once('\n'));
    let deployed = units.map(|(name, text)| (name.to_owned(), UnitFile::parse(text).unwrap()));
    Input(every_key_request(), Known { deployed: deployed.collect(), ..Known::default() })
}

#[test]
fn every_key_keeps_its_units() {
    assert_units(&stack_of(every_key_request(), &EVERY_KEY), include_str!("units/every-key.txt"));
}

#[test]
fn unchanged_stack_of_0_2_0_keeps_its_units() {
    let stack = stack_of(after_0_2_0(), &EVERY_KEY);
    // Only the route with a login gets its guard, and with that restart its pace and its compression.
    let (others, web) = OF_0_2_0.rsplit_once("X-Stack=every\n").unwrap();
    let web = web.replace("StripPrefix=/x\n", "StripPrefix=/x\nCompress=true\n");
    assert_units(
        &stack,
        &format!("{others}X-Stack=every\nX-UpdateParallelism=1\n{web}HTTPS=auto\n"),
    );
    has_all(&said(&stack), &["services.seed: its deployed unit stays", "an exit with 0 ends it"]);
}

#[test]
fn only_a_change_that_restarts_brings_the_present_edition() {
    let seed_with = |line: &str| {
        let text = EVERY_KEY[0].1.replace("  seed:\n", &format!("  seed:\n    {line}\n"));
        let files = [&[("compose.yaml", &*text)], &EVERY_KEY[1..]].concat();
        let all = texts(&stack_of(after_0_2_0(), &files));
        all.into_iter().find(|text| text.contains("=seed of")).unwrap()
    };
    has_all(&seed_with("scale: 3"), &["Restart=always\n", "Instances=3\n"]);
    has_all(&seed_with("labels: [a=b]"), &["Restart=on-failure\n"]);
}

#[test]
fn pace_of_updates_comes_with_the_next_change() {
    let paced = |more| {
        format!("deploy: {{update_config: {{parallelism: 2, delay: 1m30s, monitor: 5s}}}}, {more}")
    };
    let deployed = one(Request::default(), "");
    assert_eq!(texts(&one(after(&deployed), &paced(""))), texts(&deployed));

    let changed = one(after(&deployed), &paced("labels: [a=b]"));
    has_all(
        &texts(&changed)[0],
        &["X-UpdateParallelism=2\n", "Delay=90000ms\n", "Monitor=5000ms\n"],
    );
    assert_eq!(said(&changed), "");
    assert_eq!(texts(&one(after(&changed), "labels: [a=b]")), texts(&changed));
}

#[test]
fn exact_times_of_a_check_come_with_the_next_change() {
    let exact =
        "healthcheck: {test: a, interval: 0s, timeout: 1900ms, retries: 0, start_period: 2h}";
    let rounded = "healthcheck: {test: a, interval: 1s, timeout: 1s, retries: 1, start_period: 1h}";
    let deployed = one(Request::default(), rounded);

    let kept = one(after(&deployed), exact);
    assert_eq!(texts(&kept), texts(&deployed));
    has_all(&said(&kept), &["its check has whole seconds"]);

    let changed = one(after(&deployed), &format!("{exact}, labels: [a=b]"));
    has_all(
        &texts(&changed)[0],
        &["Interval=30s\n", "Timeout=1900ms\n", "Within=7200s\n", "Failures=3\n"],
    );
}

#[test]
fn time_of_a_check_that_cannot_hold_is_named() {
    let with = |keys| one(Request::default(), &format!("healthcheck: {{{keys}}}"));
    has_all(&said(&with("test: a, interval: 6h")), &["it counts as `1h`"]);

    let refusals = with("interval: banana").notes.refusals;
    has_all(&format!("{refusals:?}"), &["it must be a time"]);
}

#[test]
fn automatic_update_gives_the_unit_of_the_file() {
    const WANTS: &str = "x-service: {AutoUpdate: true}";
    let with = |stamp: &str| {
        let image = Image { stamp: Some(stamp.to_owned()), ..Image::default() };
        let known = Known { images: [("a".to_owned(), image)].into(), ..Known::default() };
        one(known, WANTS).services.remove(0).file
    };

    for earlier in ["", "then"] {
        assert_eq!(crate::updates::stamped(&with(earlier), "now"), Some(with("now")));
    }
    let refusals = one(Request::default(), &format!("{WANTS}, pull_policy: never")).notes.refusals;
    has_all(&format!("{refusals:?}"), &["`AutoUpdate` needs"]);
}

#[test]
fn stamp_stays_until_another_one_is_given() {
    let pulled = one(Request { stamp: Some("then".to_owned()), ..Request::default() }, "");
    has_all(&texts(&pulled)[0], &["X-Pulled=then\n", "docker pull -q a\n"]);
    assert_eq!(texts(&one(after(&pulled), "")), texts(&pulled));

    let with = |stamp: &str| {
        let image = Image { stamp: Some(stamp.to_owned()), ..Image::default() };
        let images = [("a".to_owned(), image)].into();
        let request = Request { stamp: Some("now".to_owned()), ..Request::default() };
        texts(&one(Input(request, Known { images, ..after(&pulled) }), ""))
    };
    assert_eq!(with("then"), texts(&pulled));
    assert_eq!(with(""), texts(&one(Request::default(), "")));
}
