//! Amazon's Route 53, which replaces a whole set of records if it is still as it was.

use std::time::Duration;

use http::{HeaderName, Method, header};
use quick_xml::escape::escape;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::provider::rest::{self, Api, KnownZones, escaped};
use crate::provider::signature::Signer;
use crate::provider::{Call, Edit, Kind, Place, Provider, ProviderError, Record};
use base::clock::{Clock as _, SystemClock};
use base::http::client::Request;

const VERSION: &str = "/2013-04-01";
/// Sets in a listing, which begins at a name. One name has fewer, unless they have routing policies.
const SETS_MAX: usize = 30;
/// Pause after more than five requests in a second.
const THROTTLE_PAUSE: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Route53 {
    api: Api,
    signer: Signer,
    /// Paths of the hosted zones' sets.
    zones: KnownZones<String>,
}

/// Element that only holds a list.
#[derive(Deserialize)]
#[serde(bound = "T: Deserialize<'de>")]
struct List<T> {
    #[serde(
        default = "Vec::new",
        rename = "HostedZone",
        alias = "ResourceRecordSet",
        alias = "ResourceRecord"
    )]
    items: Vec<T>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Zones {
    hosted_zones: List<Zone>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Zone {
    id: String,
    name: String,
    config: Option<ZoneConfig>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ZoneConfig {
    #[serde(default)]
    private_zone: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Sets {
    resource_record_sets: List<Set>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Set {
    name: String,
    r#type: String,
    #[serde(rename = "TTL")]
    ttl: Option<u32>,
    resource_records: Option<List<Listed>>,
    alias_target: Option<IgnoredAny>,
    #[serde(rename = "SetIdentifier")]
    identifier: Option<IgnoredAny>,
    health_check_id: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    value: String,
}

impl Set {
    fn records(self) -> Vec<Record> {
        let kind = Kind::of(&self.r#type);
        let is_special = self.alias_target.or(self.identifier).or(self.health_check_id).is_some();
        if is_special && kind != Kind::Other {
            return vec![Record::new(Kind::Special, "an alias or a routing policy", None)];
        }

        let all = self.resource_records.into_iter().flat_map(|list| list.items);
        all.map(|listed| Record::new(kind, &listed.value, self.ttl)).collect()
    }
}

impl Route53 {
    /// `key` is `ID:SECRET`. The ids of keys that expire have a prefix of their own.
    pub(crate) fn new(api: Api, key: &str) -> Option<Self> {
        let (id, secret) = key.split_once(':').filter(|(id, _)| !id.starts_with("ASIA"))?;
        let signer = Signer { id: id.to_owned(), secret: secret.to_owned(), service: "route53" };
        Some(Self { api, signer, zones: KnownZones::new() })
    }

    async fn call<T: DeserializeOwned>(&self, mut request: Request) -> Result<T, ProviderError> {
        let values = self.signer.sign(&request, &self.api.origin.host_header(), SystemClock.now());
        for (name, value) in
            [HeaderName::from_static("x-amz-date"), header::AUTHORIZATION].into_iter().zip(values)
        {
            request = request.with(name, value.try_into().map_err(|_| ProviderError::Unreadable)?);
        }

        let response = self.api.call(request).await?;
        let text = String::from_utf8_lossy(&response.body);
        if response.status.is_success() {
            return quick_xml::de::from_str(&text).map_err(|_| ProviderError::Unreadable);
        }

        // Errors have several forms.
        let element = |name| Some(text.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
        Err(match element("Code") {
            Some("Throttling" | "PriorRequestNotComplete") => {
                ProviderError::Limited(THROTTLE_PAUSE)
            }
            _ => rest::failure(&response, element("Message")),
        })
    }

    async fn sets_of(&self, zone: &str) -> Result<String, ProviderError> {
        self.zones.get(zone, self.look_up(zone)).await
    }

    /// Returns the path of a zone's sets. A public zone comes before a private one of the same name.
    async fn look_up(&self, name: &str) -> Result<String, ProviderError> {
        let all: Zones =
            self.call(Request::get(format!("{VERSION}/hostedzonesbyname?dnsname={name}"))).await?;
        let mut own = all.hosted_zones.items;
        own.retain(|zone| zone.name.trim_end_matches('.') == name);
        let is_private = |zone: &Zone| {
            zone.config.as_ref().is_some_and(|it| it.private_zone.eq_ignore_ascii_case("true"))
        };
        if !own.iter().all(is_private) {
            own.retain(|zone| !is_private(zone));
        }

        let id = match &own[..] {
            [] => return Err(ProviderError::NoZone(name.to_owned())),
            [zone] => zone.id.rsplit('/').next().unwrap_or_default(),
            _ => {
                return Err(ProviderError::Refused(format!(
                    "several hosted zones are named {name}"
                )));
            }
        };
        Ok(format!("{VERSION}/hostedzone/{}/rrset", escaped(id)))
    }
}

/// Returns one change of a batch; nothing for a set without values.
fn change(action: &str, (name, kind): (&str, Kind), ttl: u32, values: &[String]) -> String {
    if values.is_empty() {
        return String::new();
    }

    let record = |value: &String| {
        format!("<ResourceRecord><Value>{}</Value></ResourceRecord>", escape(value))
    };
    format!(
        "<Change><Action>{action}</Action><ResourceRecordSet><Name>{name}.</Name><Type>{}</Type><TTL>{ttl}</TTL>\
         <ResourceRecords>{}</ResourceRecords></ResourceRecordSet></Change>",
        kind.name(),
        values.iter().map(record).collect::<String>()
    )
}

impl Provider for Route53 {
    fn list<'a>(&'a self, Place { zone, name }: Place<'a>, _: &'a [Kind]) -> Call<'a, Vec<Record>> {
        Box::pin(async move {
            let target = format!(
                "{}?maxitems={SETS_MAX}&name={}.",
                self.sets_of(zone).await?,
                escaped(name)
            );
            let all = self.call::<Sets>(Request::get(target)).await;
            let all = all.inspect_err(|_| self.zones.forget(zone))?;

            let is_own = |set: &Set| set.name.replace("\\052", "*").trim_end_matches('.') == name;
            Ok(all
                .resource_record_sets
                .items
                .into_iter()
                .filter(is_own)
                .flat_map(Set::records)
                .collect())
        })
    }

    fn apply<'a>(&'a self, Place { zone, name }: Place<'a>, edit: &'a Edit) -> Call<'a, ()> {
        Box::pin(async move {
            let before: Vec<_> = edit.before.iter().map(|record| record.handle.clone()).collect();
            let kept = edit.before.iter().filter(|record| !edit.removes(record));
            let added = edit.added().map(|value| edit.kind.written(value));
            let after: Vec<_> = kept.map(|record| record.handle.clone()).chain(added).collect();

            let old_ttl = edit.before.first().and_then(|first| first.ttl).unwrap_or(edit.ttl);
            let body = format!(
                "<ChangeResourceRecordSetsRequest xmlns=\"https://route53.amazonaws.com/doc{VERSION}/\">\
                 <ChangeBatch><Changes>{}{}</Changes></ChangeBatch></ChangeResourceRecordSetsRequest>",
                change("DELETE", (name, edit.kind), old_ttl, &before),
                change("CREATE", (name, edit.kind), edit.ttl, &after),
            );

            let request = Request::new(Method::POST, format!("{}/", self.sets_of(zone).await?));
            self.call::<IgnoredAny>(request.with_body("application/xml", body)).await.map(drop)
        })
    }
}
