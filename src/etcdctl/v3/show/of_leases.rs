//! Responses about leases.

use prost::Message as _;

use crate::v3::show::json::{self, Object};
use crate::v3::show::{Fields, Printable, Simple, header};
use rpc::wire::v3::etcdserverpb as pb;

/// Begins a JSON object with the fields of the header at its top level.
fn beside(answered: Option<&pb::ResponseHeader>) -> Object {
    header(answered).unwrap_or_default()
}

impl Printable for pb::LeaseGrantResponse {
    fn simple(&self, to: &mut Simple) {
        to.line(format!("lease {:016x} granted with TTL({}s)", self.id, self.ttl));
    }

    fn fields(&self, to: &mut Fields) {
        to.header(self.header.as_ref());
        to.value("ID", self.id);
        to.value("TTL", self.ttl);
    }

    fn json(&self) -> String {
        beside(self.header.as_ref())
            .raw("ID", self.id)
            .raw("TTL", self.ttl)
            .text_always("Error", &self.error)
            .end()
    }

    fn message(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// A revoked lease.
#[derive(Debug)]
pub(in crate::v3) struct Revoked {
    pub(in crate::v3) id: i64,
    /// Response of the store.
    pub(in crate::v3) answer: pb::LeaseRevokeResponse,
}

impl Printable for Revoked {
    fn simple(&self, to: &mut Simple) {
        to.line(format!("lease {:016x} revoked", self.id));
    }

    fn header(&self) -> Option<&pb::ResponseHeader> {
        self.answer.header.as_ref()
    }

    fn message(&self) -> Option<Vec<u8>> {
        Some(self.answer.encode_to_vec())
    }
}

impl Printable for pb::LeaseKeepAliveResponse {
    fn simple(&self, to: &mut Simple) {
        to.line(format!("lease {:016x} keepalived with TTL({})", self.id, self.ttl));
    }

    fn fields(&self, to: &mut Fields) {
        to.header(self.header.as_ref());
        to.value("ID", self.id);
        to.value("TTL", self.ttl);
    }

    fn json(&self) -> String {
        beside(self.header.as_ref()).raw("ID", self.id).raw("TTL", self.ttl).end()
    }

    fn message(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// Time that a lease has left.
#[derive(Debug)]
pub(in crate::v3) struct TimeToLive {
    /// Answer of the store.
    pub(in crate::v3) answer: pb::LeaseTimeToLiveResponse,
    /// `true` if its keys were asked for.
    pub(in crate::v3) keys: bool,
}

impl Printable for TimeToLive {
    fn simple(&self, to: &mut Simple) {
        let answer = &self.answer;
        let id = format!("{:016x}", answer.id);
        if answer.granted_ttl == 0 && answer.ttl == -1 {
            return to.line(format!("lease {id} already expired"));
        }
        let keys: Vec<_> = answer.keys.iter().map(|key| String::from_utf8_lossy(key)).collect();
        let keys = if self.keys {
            format!(", attached keys([{}])", keys.join(" "))
        } else {
            String::new()
        };
        to.line(format!(
            "lease {id} granted with TTL({}s), remaining({}s){keys}",
            answer.granted_ttl, answer.ttl
        ));
    }

    fn fields(&self, to: &mut Fields) {
        let answer = &self.answer;
        to.header(answer.header.as_ref());
        to.value("ID", answer.id);
        to.value("TTL", answer.ttl);
        to.value("GrantedTTL", answer.granted_ttl);
        answer.keys.iter().for_each(|key| to.text("Key", key));
    }

    fn json(&self) -> String {
        let answer = &self.answer;
        let keys = if answer.keys.is_empty() {
            "null".to_owned()
        } else {
            json::list(&answer.keys, |key| json::bytes(key))
        };
        beside(answer.header.as_ref())
            .raw("id", answer.id)
            .raw("ttl", answer.ttl)
            .raw("granted-ttl", answer.granted_ttl)
            .raw("keys", keys)
            .end()
    }

    fn message(&self) -> Option<Vec<u8>> {
        Some(self.answer.encode_to_vec())
    }
}

impl Printable for pb::LeaseLeasesResponse {
    fn simple(&self, to: &mut Simple) {
        to.line(format!("found {} leases", self.leases.len()));
        self.leases.iter().for_each(|lease| to.line(format!("{:016x}", lease.id)));
    }

    fn fields(&self, to: &mut Fields) {
        to.header(self.header.as_ref());
        self.leases.iter().for_each(|lease| to.value("ID", lease.id));
    }

    fn json(&self) -> String {
        let lease = |lease: &pb::LeaseStatus| Object::default().raw("id", lease.id).end();
        beside(self.header.as_ref()).raw("leases", json::list(&self.leases, lease)).end()
    }

    fn message(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v3::show::Format;
    use crate::v3::show::tests::shown;

    #[test]
    fn keys_of_a_lease_are_listed_if_asked_for() {
        let shown = |asked: bool, keys: &[&str]| {
            let keys = keys.iter().map(|key| key.as_bytes().to_vec()).collect();
            let answer = pb::LeaseTimeToLiveResponse {
                id: 0x7f,
                ttl: 9,
                granted_ttl: 10,
                keys,
                header: None,
            };
            shown(Format::Simple, &TimeToLive { answer, keys: asked })
        };
        let line = "lease 000000000000007f granted with TTL(10s), remaining(9s)";
        assert_eq!(shown(false, &[]), format!("{line}\n"));
        assert_eq!(shown(true, &[]), format!("{line}, attached keys([])\n"));
        assert_eq!(shown(true, &["a", "b"]), format!("{line}, attached keys([a b])\n"));
    }
}
