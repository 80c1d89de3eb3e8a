//! Dynamic updates (RFC 2136) with TSIG (RFC 8945), as BIND, Knot and others take them.

#![expect(clippy::wildcard_enum_match_arm, reason = "all other response codes are refusals")]

use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hickory_proto::op::{Message, OpCode, ResponseCode, UpdateMessage as _};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::rdata::tsig::{TsigAlgorithm, TsigError};
use hickory_proto::rr::{self, DNSClass, Name, RData, RecordType, TSigner};

use crate::name_servers::{self, name_of, query, record_type, records_in};
use crate::provider::{Call, Edit, Kind, Place, Provider, ProviderError, Record, TIMEOUT};
use base::clock::{Clock as _, SystemClock};
use base::exit::chain;
use base::net::Net;
use base::url::Origin;

/// Seconds by which the clocks may differ, as RFC 8945 recommends.
const FUDGE: u16 = 300;

pub(crate) struct Rfc2136 {
    pub(crate) net: Arc<dyn Net>,
    pub(crate) server: Origin,
    pub(crate) signer: TSigner,
}

impl fmt::Debug for Rfc2136 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rfc2136").field("server", &self.server).finish_non_exhaustive()
    }
}

/// Reads a key as `nsupdate -y` takes it, or as `tsig-keygen` prints it.
pub(crate) fn signer(key: &str) -> Option<TSigner> {
    let lines =
        key.lines().map(str::trim).filter(|line| !line.starts_with('#') && !line.starts_with("//"));
    let words =
        lines.flat_map(|line| line.split(|it: char| it.is_whitespace() || "\"{};:".contains(it)));
    let (algorithm, name, secret) =
        match words.filter(|word| !word.is_empty()).collect::<Vec<_>>()[..] {
            [name, secret] => ("hmac-sha256", name, secret),
            [algorithm, name, secret]
            | ["key", name, "algorithm", algorithm, "secret", secret]
            | ["key", name, "secret", secret, "algorithm", algorithm] => (algorithm, name, secret),
            _ => return None,
        };

    let algorithm = Name::from_ascii(algorithm.trim_end_matches('.').to_ascii_lowercase()).ok()?;
    let name = Name::from_ascii(name.to_ascii_lowercase()).ok()?;
    TSigner::new(STANDARD.decode(secret).ok()?, TsigAlgorithm::from_name(algorithm), name, FUDGE)
        .ok()
}

impl Rfc2136 {
    /// Sends a signed message, and returns the response if it has the server's signature.
    async fn exchange(&self, zone: &str, mut message: Message) -> Result<Message, ProviderError> {
        let verifier = message.finalize(&self.signer, SystemClock.now().as_secs());
        let mut verifier = verifier.ok().flatten().ok_or(ProviderError::Unreadable)?;
        let bytes = name_servers::exchange(&*self.net, &self.server, &message, TIMEOUT).await;
        let bytes = bytes.map_err(|error| {
            ProviderError::Unreachable(format!("{}: {}", self.server.host_header(), chain(&error)))
        })?;

        let response = Message::from_vec(&bytes).map_err(|_| ProviderError::Unreadable)?;
        let denied = |why: &str| Err(ProviderError::Denied(why.to_owned()));
        match (response.signature().and_then(|record| record.data.error), response.response_code) {
            (Some(TsigError::BadKey), _) => denied("it knows no key with this name and algorithm"),
            (Some(TsigError::BadTime), _) => denied("the clocks differ by more than five minutes"),
            (Some(_), _) => denied("the secret is wrong"),
            (None, ResponseCode::NotAuth | ResponseCode::NotZone) => {
                Err(ProviderError::NoZone(zone.to_owned()))
            }
            _ if verifier.verify(&bytes).is_err() => denied("its answer has no valid signature"),
            _ => Ok(response),
        }
    }

    async fn ask(
        &self,
        Place { zone, name }: Place<'_>,
        kind: Kind,
    ) -> Result<Message, ProviderError> {
        let response = self.exchange(zone, query(name, record_type(kind))?).await?;
        match response.response_code {
            ResponseCode::NoError | ResponseCode::NXDomain => Ok(response),
            ResponseCode::Refused => Err(ProviderError::NoZone(zone.to_owned())),
            code => Err(refusal(code)),
        }
    }

    /// Returns `false` for a name whose answers come from a wildcard. Only a prerequisite tells them from its own
    /// (RFC 2136, section 1.1.3).
    async fn is_in_use(&self, Place { zone, name }: Place<'_>) -> Result<bool, ProviderError> {
        let mut message = update(zone)?;
        message.add_pre_requisite(absence(name_of(name)?, RecordType::ANY));
        match self.exchange(zone, message).await?.response_code {
            ResponseCode::NoError => Ok(false),
            ResponseCode::YXDomain => Ok(true),
            code => Err(refusal(code)),
        }
    }
}

fn update(zone: &str) -> Result<Message, ProviderError> {
    let mut message = query(zone, RecordType::SOA)?;
    message.metadata.op_code = OpCode::Update;
    Ok(message)
}

/// Returns the prerequisite that a name has no records of a type.
fn absence(name: Name, kind: RecordType) -> rr::Record {
    let mut record = rr::Record::update0(name, 0, kind);
    record.dns_class = DNSClass::NONE;
    record
}

fn refusal(code: ResponseCode) -> ProviderError {
    if code == ResponseCode::Refused {
        ProviderError::Denied("its policy does not allow the update".to_owned())
    } else {
        ProviderError::Refused(code.to_string())
    }
}

impl Provider for Rfc2136 {
    fn list<'a>(&'a self, place: Place<'a>, wanted: &'a [Kind]) -> Call<'a, Vec<Record>> {
        Box::pin(async move {
            let mut records = Vec::new();
            for kind in wanted {
                let response = self.ask(place, *kind).await?;
                if !response.authoritative {
                    return match response.authorities.first().map(|first| first.name.to_ascii()) {
                        Some(child)
                            if child
                                .trim_end_matches('.')
                                .ends_with(&format!(".{}", place.zone)) =>
                        {
                            Ok(vec![Record::new(Kind::Special, "a delegation", None)])
                        }
                        Some(_) | None => Err(ProviderError::NoZone(place.zone.to_owned())),
                    };
                }
                records.extend(records_in(&response.answers, place.name));
            }

            if !self.is_in_use(place).await? {
                return Ok(Vec::new());
            }
            records.dedup();
            records.push(Record::new(Kind::Other, "", None));
            Ok(records)
        })
    }

    fn apply<'a>(&'a self, Place { zone, name }: Place<'a>, edit: &'a Edit) -> Call<'a, ()> {
        Box::pin(async move {
            let name = name_of(name)?;
            let mut message = update(zone)?;
            let record = |value: &String, class, ttl| {
                let address =
                    value.parse::<std::net::IpAddr>().ok().filter(|_| edit.kind != Kind::Txt);
                let text = || TXT::try_new([value.as_bytes()].into_iter()).map(RData::TXT);
                let data = address.map_or_else(text, |address| Ok(address.into()));
                let data = data.map_err(|error| ProviderError::Refused(error.to_string()))?;

                let mut record = rr::Record::from_rdata(name.clone(), ttl, data);
                record.dns_class = class;
                Ok::<_, ProviderError>(record)
            };

            // The texts of others may have several strings, and do not matter.
            if edit.kind != Kind::Txt {
                if edit.before.is_empty() {
                    message.add_pre_requisite(absence(name.clone(), record_type(edit.kind)));
                }
                for present in &edit.before {
                    message.add_pre_requisite(record(&present.value, DNSClass::IN, 0)?);
                }
            }
            for old in edit.removed().chain(edit.retimed()) {
                message.add_update(record(&old.value, DNSClass::NONE, 0)?);
            }
            for value in edit.added().chain(edit.retimed().map(|old| &old.value)) {
                message.add_update(record(value, DNSClass::IN, edit.ttl)?);
            }

            match self.exchange(zone, message).await?.response_code {
                ResponseCode::NoError => Ok(()),
                ResponseCode::NXRRSet | ResponseCode::YXRRSet => {
                    Err(ProviderError::Refused("the records have changed meanwhile".to_owned()))
                }
                code => Err(refusal(code)),
            }
        })
    }

    /// Prefers the addresses that the zone itself has, since other resolvers may not know a private one.
    fn name_servers<'a>(&'a self, zone: &'a str) -> Call<'a, Vec<String>> {
        Box::pin(async move {
            let response = self.ask(Place { zone, name: zone }, Kind::Ns).await?;
            let addresses = |server: Record| {
                let glue: Vec<_> =
                    records_in(&response.additionals, &server.value).map(|it| it.value).collect();
                if glue.is_empty() { vec![server.value] } else { glue }
            };
            Ok(records_in(&response.answers, zone).flat_map(addresses).collect())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_read_in_the_forms_of_nsupdate_and_tsig_keygen() {
        let read = |key| {
            signer(key)
                .map(|it| (it.signer_name().to_ascii(), it.algorithm().clone(), it.key().to_vec()))
        };
        let of_file = "# For the cluster.\r\nkey \"Shop\" {\r\n\talgorithm hmac-sha256;\r\n\tsecret \"YWI=\";\r\n};\r\n";

        for key in ["shop:YWI=", "HMAC-SHA256.:shop.:YWI=", of_file] {
            assert_eq!(
                read(key),
                Some(("shop.".to_owned(), TsigAlgorithm::HmacSha256, b"ab".to_vec())),
                "{key}"
            );
        }
        for key in ["", "YWI=", "hmac-md5:shop:YWI=", "shop:not base64"] {
            assert_eq!(read(key), None, "{key}");
        }
    }
}
