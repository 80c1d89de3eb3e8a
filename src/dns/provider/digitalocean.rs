//! DigitalOcean's API v2, which has one object for each record.

use http::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::provider::rest::{Api, escaped, whole};
use crate::provider::{Call, Edit, Kind, Place, Provider, Record};

const PAGE_SIZE: usize = 200;

#[derive(Debug)]
pub(crate) struct DigitalOcean(pub(crate) Api);

#[derive(Deserialize)]
struct Listing {
    domain_records: Vec<Listed>,
}

#[derive(Deserialize)]
struct Listed {
    id: u64,
    name: String,
    r#type: String,
    data: String,
    ttl: u32,
}

impl Provider for DigitalOcean {
    fn list<'a>(&'a self, place: Place<'a>, _: &'a [Kind]) -> Call<'a, Vec<Record>> {
        Box::pin(async move {
            // The filter takes the whole name, and the records have the relative one.
            let Place { zone, name } = place;
            let target =
                format!("/v2/domains/{zone}/records?name={}&per_page={PAGE_SIZE}", escaped(name));
            let all: Listing = self.0.get(zone, target).await?;

            let record = |Listed { id, r#type, data, ttl, .. }| {
                let value = if data == "@" { zone } else { &data };
                Record {
                    handle: id.to_string(),
                    ..Record::new(Kind::of(&r#type), value, Some(ttl))
                }
            };
            let all = whole(all.domain_records, PAGE_SIZE)?.into_iter();
            Ok(all
                .filter(|it| it.name.eq_ignore_ascii_case(place.relative()))
                .map(record)
                .collect())
        })
    }

    fn apply<'a>(&'a self, place: Place<'a>, edit: &'a Edit) -> Call<'a, ()> {
        Box::pin(async move {
            let records = format!("/v2/domains/{}/records", place.zone);
            let one = |record: &Record| format!("{records}/{}", record.handle);
            let kind = edit.kind.name();
            let ttl = edit.ttl;

            let mut calls = Vec::new();
            for value in edit.added() {
                let record =
                    json!({"type": kind, "name": place.relative(), "data": value, "ttl": ttl});
                calls.push((Method::POST, records.clone(), record));
            }
            calls.extend(edit.removed().map(|it| (Method::DELETE, one(it), Value::Null)));
            calls.extend(
                edit.retimed()
                    .map(|it| (Method::PATCH, one(it), json!({"type": kind, "ttl": ttl}))),
            );

            for (method, target, body) in calls {
                self.0.send::<IgnoredAny>(method, target, body).await?;
            }
            Ok(())
        })
    }
}
