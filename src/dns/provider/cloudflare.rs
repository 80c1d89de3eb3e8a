//! Cloudflare's API v4, which has one object for each record.

use http::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::provider::rest::{Api, KnownZones, escaped, whole};
use crate::provider::{Call, Edit, Kind, Place, Provider, ProviderError, Record};

const ZONES: &str = "/client/v4/zones";
const PAGE_SIZE: usize = 500;

#[derive(Debug)]
pub(crate) struct Cloudflare {
    api: Api,
    zones: KnownZones<Zone>,
}

#[derive(Deserialize)]
struct Listing<T> {
    result: Vec<T>,
}

#[derive(Debug, Clone, Deserialize)]
struct Zone {
    id: String,
    name: String,
    #[serde(default)]
    name_servers: Vec<String>,
}

#[derive(Deserialize)]
struct Listed {
    id: String,
    name: String,
    r#type: String,
    #[serde(default)]
    content: String,
    ttl: u32,
    #[serde(default)]
    proxied: bool,
}

impl Cloudflare {
    pub(crate) const fn new(api: Api) -> Self {
        Self { api, zones: KnownZones::new() }
    }

    async fn zone(&self, name: &str) -> Result<Zone, ProviderError> {
        let lookup = async {
            let all: Listing<Zone> = self.api.get(name, format!("{ZONES}?name={name}")).await?;
            let found = all.result.into_iter().find(|zone| zone.name == name);
            found.ok_or_else(|| ProviderError::NoZone(name.to_owned()))
        };
        self.zones.get(name, lookup).await
    }

    async fn records_of(&self, zone: &str) -> Result<String, ProviderError> {
        Ok(format!("{ZONES}/{}/dns_records", escaped(&self.zone(zone).await?.id)))
    }
}

impl Provider for Cloudflare {
    fn list<'a>(&'a self, Place { zone, name }: Place<'a>, _: &'a [Kind]) -> Call<'a, Vec<Record>> {
        Box::pin(async move {
            let target = format!(
                "{}?name={}&per_page={PAGE_SIZE}",
                self.records_of(zone).await?,
                escaped(name)
            );
            let all = self.api.get::<Listing<Listed>>(zone, target).await;
            let all = all.inspect_err(|_| self.zones.forget(zone))?;

            let record = |Listed { id, r#type, content, ttl, proxied, .. }| Record {
                handle: id,
                is_proxied: proxied,
                ..Record::new(Kind::of(&r#type), &content, (!proxied).then_some(ttl))
            };
            let own = whole(all.result, PAGE_SIZE)?.into_iter().filter(|it| it.name == name);
            Ok(own.map(record).collect())
        })
    }

    fn apply<'a>(&'a self, Place { zone, name }: Place<'a>, edit: &'a Edit) -> Call<'a, ()> {
        Box::pin(async move {
            let records = self.records_of(zone).await?;
            let one = |record: &Record| format!("{records}/{}", escaped(&record.handle));
            let Edit { kind, ttl, is_proxied, .. } = *edit;

            let mut calls = Vec::new();
            for value in edit.added() {
                let record = json!({
                    "type": kind.name(), "name": name, "content": kind.written(value),
                    "ttl": if is_proxied { 1 } else { ttl }, "proxied": is_proxied,
                });
                calls.push((Method::POST, records.clone(), record));
            }
            calls.extend(edit.removed().map(|it| (Method::DELETE, one(it), Value::Null)));
            calls.extend(edit.retimed().map(|it| (Method::PATCH, one(it), json!({"ttl": ttl}))));

            for (method, target, body) in calls {
                self.api.send::<IgnoredAny>(method, target, body).await?;
            }
            Ok(())
        })
    }

    fn name_servers<'a>(&'a self, zone: &'a str) -> Call<'a, Vec<String>> {
        Box::pin(async move { Ok(self.zone(zone).await?.name_servers) })
    }
}
