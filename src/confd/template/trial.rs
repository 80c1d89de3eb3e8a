//! Runs templates in a world of fixed values, for tests and for `cargo xtask fuzz template`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::ZonedDateTime;
use jiff::tz::{self, TimeZone};

use super::{Input, KeyValues, SrvRecord, Template, World, WorldError};

/// World with these variables, and with the names and the year of the recording.
#[derive(Debug, Default)]
pub(crate) struct TestWorld(pub(crate) BTreeMap<String, String>);

impl World for TestWorld {
    fn variable(&self, name: &str) -> Option<String> {
        self.0.get(name).cloned()
    }

    fn has_file(&self, path: &str) -> Result<bool, WorldError> {
        Ok(path == "/etc/passwd")
    }

    fn now(&self) -> ZonedDateTime {
        let zone = TimeZone::fixed(tz::offset(2));
        jiff::civil::date(2026, 1, 31)
            .at(15, 4, 5, 120_000_000)
            .to_zoned_datetime(zone)
            .expect("it exists")
    }

    fn addresses(&self, host: &str) -> Result<Vec<IpAddr>, WorldError> {
        let found = match host {
            "localhost" => "127.0.0.1",
            "db.example.test" => "2001:db8::1 192.0.2.4 192.0.2.30",
            "silent.example.test" => {
                let source = std::io::Error::other("no answer");
                return Err(WorldError::Lookup { name: host.to_owned(), source });
            }
            _ => "",
        };
        Ok(found.split_whitespace().flat_map(str::parse).collect())
    }

    fn services(&self, name: &str) -> Result<Vec<SrvRecord>, WorldError> {
        let record = |host| SrvRecord {
            target: format!("{host}.example.test."),
            port: 2379,
            priority: 10,
            weight: 5,
        };
        Ok(if name == "_etcd._tcp.example.test" {
            vec![record("b"), record("a")]
        } else {
            Vec::new()
        })
    }

    fn check_deadline(&self) -> Result<(), WorldError> {
        if self.0.contains_key("STOPPED") { Err(WorldError::Stopped) } else { Ok(()) }
    }
}

pub(super) fn run_in(
    world: &TestWorld,
    source: &[u8],
    steps_max: usize,
) -> Result<Vec<u8>, String> {
    let keys = ["/a/x", "/a/x-1/k", "/a/x/k", "/a/y/k", "/a/é", "/top"]
        .map(|key| (key.into(), key[1..].into()));
    let keys = &KeyValues::new(keys.into(), "/");
    let template = Template::parse("t", source.to_vec().into());
    let output = template
        .and_then(|template| template.render(Input { keys, world, fields: &[], steps_max }));
    output.map_err(|error| error.to_string())
}

/// Panics if a template panics, or its error has no place.
#[cfg(fuzzing)]
pub fn fuzz(source: &[u8]) {
    if let Err(error) = run_in(&TestWorld::default(), source, 10_000) {
        assert!(error.contains("t:"), "{error}");
    }
}
