//! Units, byte for byte. A changed line is a new version, and restarts a service at its next deploy.
//!
//! The files in `units/` are the output of `fleetctl deploy --dry-run` of release 0.2.0.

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

#[test]
fn every_key_keeps_the_units_of_0_2_0() {
    assert_units(
        &stack_of(every_key_request(), &EVERY_KEY),
        include_str!("units/every-key-0.2.0.txt"),
    );
}
