//! Responses about keys: reads, writes, transactions and watches.

use prost::Message as _;

use crate::v3::CommandResult;
use crate::v3::show::json::{self, Object};
use crate::v3::show::{Fields, Format, OutputOptions, Printable, Simple, headed, header};
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::response_op::Response;
use rpc::wire::v3::mvccpb::event::EventType;
use rpc::wire::v3::mvccpb::{Event, KeyValue};

fn key_value(kv: &KeyValue) -> Object {
    Object::default()
        .bytes("key", &kv.key)
        .number("create_revision", kv.create_revision)
        .number("mod_revision", kv.mod_revision)
        .number("version", kv.version)
        .bytes("value", &kv.value)
        .number("lease", kv.lease)
}

fn key_value_text(kv: &KeyValue) -> String {
    key_value(kv).end()
}

impl Printable for pb::RangeResponse {
    fn simple(&self, to: &mut Simple) {
        self.kvs.iter().for_each(|kv| to.key_value(kv));
    }

    fn fields(&self, to: &mut Fields) {
        to.header(self.header.as_ref());
        self.kvs.iter().for_each(|kv| to.key_value("", kv));
        to.value("More", self.more);
        to.value("Count", self.count);
    }

    fn json(&self) -> String {
        headed(self.header.as_ref())
            .list("kvs", &self.kvs, key_value_text)
            .yes("more", self.more)
            .number("count", self.count)
            .end()
    }

    fn message(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// A range that is written while its parts arrive, with the same bytes as one answer.
#[derive(Debug)]
pub(in crate::v3) struct RangeWriter {
    show: OutputOptions,
    /// Keys written so far.
    written: usize,
    /// Number of keys in the range; `None` before the first part.
    count: Option<i64>,
    more: bool,
}

impl OutputOptions {
    /// Prepares to write a range in parts.
    pub(in crate::v3) fn range(self) -> CommandResult<RangeWriter> {
        // Refuses a format that ranges do not have before anything is read.
        self.render(&pb::RangeResponse::default())?;
        Ok(RangeWriter { show: self, written: 0, count: None, more: false })
    }
}

impl RangeWriter {
    /// Writes the next part.
    pub(in crate::v3) fn part(&mut self, part: &pb::RangeResponse) -> Vec<u8> {
        let mut bytes = Vec::new();
        if self.count.is_none() {
            self.count = Some(part.count);
            bytes.extend(self.start(part.header.as_ref()));
        }
        bytes.extend(self.keys(&part.kvs));
        self.written += part.kvs.len();
        self.more = part.more;
        bytes
    }

    fn start(&self, header: Option<&pb::ResponseHeader>) -> Vec<u8> {
        match self.show.format {
            Format::Simple | Format::Table => Vec::new(),
            Format::Fields => {
                let mut fields = Fields::default();
                fields.header(header);
                fields.into_text().into_bytes()
            }
            Format::Json => {
                let header = self::header(header).unwrap_or_default().end();
                format!("{{\"header\":{header}").into_bytes()
            }
            Format::Protobuf => {
                pb::RangeResponse { header: header.copied(), ..Default::default() }.encode_to_vec()
            }
        }
    }

    fn keys(&self, kvs: &[KeyValue]) -> Vec<u8> {
        match self.show.format {
            Format::Simple | Format::Table => {
                let mut text = Simple { bytes: Vec::new(), show: self.show };
                for kv in kvs {
                    text.key_value(kv);
                }
                text.bytes
            }
            Format::Fields => {
                let mut fields = Fields::default();
                for kv in kvs {
                    fields.key_value("", kv);
                }
                fields.into_text().into_bytes()
            }
            Format::Json if kvs.is_empty() => Vec::new(),
            Format::Json => {
                let start = if self.written == 0 { ",\"kvs\":[" } else { "," };
                let kvs: Vec<_> = kvs.iter().map(key_value_text).collect();
                format!("{start}{}", kvs.join(",")).into_bytes()
            }
            Format::Protobuf => {
                pb::RangeResponse { kvs: kvs.to_vec(), ..Default::default() }.encode_to_vec()
            }
        }
    }

    /// Writes what follows the last part.
    pub(in crate::v3) fn end(self) -> Vec<u8> {
        let (more, count) = (self.more, self.count.unwrap_or_default());
        match self.show.format {
            Format::Simple | Format::Table => Vec::new(),
            Format::Fields => {
                let mut fields = Fields::default();
                fields.value("More", more);
                fields.value("Count", count);
                fields.into_text().into_bytes()
            }
            Format::Json => {
                let kvs = if self.written == 0 { "" } else { "]" };
                let more = if more { ",\"more\":true" } else { "" };
                let count = if count == 0 { String::new() } else { format!(",\"count\":{count}") };
                format!("{kvs}{more}{count}}}\n").into_bytes()
            }
            Format::Protobuf => {
                pb::RangeResponse { more, count, ..Default::default() }.encode_to_vec()
            }
        }
    }
}

impl Printable for pb::PutResponse {
    fn simple(&self, to: &mut Simple) {
        to.line("OK");
        self.prev_kv.iter().for_each(|kv| to.key_value(kv));
    }

    fn fields(&self, to: &mut Fields) {
        to.header(self.header.as_ref());
        self.prev_kv.iter().for_each(|kv| to.key_value("Prev", kv));
    }

    fn json(&self) -> String {
        headed(self.header.as_ref()).object("prev_kv", self.prev_kv.as_ref().map(key_value)).end()
    }

    fn message(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for pb::DeleteRangeResponse {
    fn simple(&self, to: &mut Simple) {
        to.line(self.deleted.to_string());
        self.prev_kvs.iter().for_each(|kv| to.key_value(kv));
    }

    fn fields(&self, to: &mut Fields) {
        to.header(self.header.as_ref());
        to.value("Deleted", self.deleted);
        self.prev_kvs.iter().for_each(|kv| to.key_value("Prev", kv));
    }

    fn json(&self) -> String {
        headed(self.header.as_ref())
            .number("deleted", self.deleted)
            .list("prev_kvs", &self.prev_kvs, key_value_text)
            .end()
    }

    fn message(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for pb::TxnResponse {
    fn simple(&self, to: &mut Simple) {
        to.line(if self.succeeded { "SUCCESS" } else { "FAILURE" });
        for response in self.responses.iter().filter_map(|one| one.response.as_ref()) {
            to.line("");
            match response {
                Response::ResponseRange(got) => got.simple(to),
                Response::ResponsePut(put) => put.simple(to),
                Response::ResponseDeleteRange(deleted) => deleted.simple(to),
                Response::ResponseTxn(done) => done.simple(to),
            }
        }
    }

    fn fields(&self, to: &mut Fields) {
        to.header(self.header.as_ref());
        to.value("Succeeded", self.succeeded);
        for response in self.responses.iter().filter_map(|one| one.response.as_ref()) {
            match response {
                Response::ResponseRange(got) => got.fields(to),
                Response::ResponsePut(put) => put.fields(to),
                Response::ResponseDeleteRange(deleted) => deleted.fields(to),
                Response::ResponseTxn(done) => done.fields(to),
            }
        }
    }

    fn json(&self) -> String {
        headed(self.header.as_ref())
            .yes("succeeded", self.succeeded)
            .list("responses", &self.responses, response)
            .end()
    }

    fn message(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// Returns the JSON of one response in a transaction, nested as by the library of the original.
fn response(op: &pb::ResponseOp) -> String {
    let Some(response) = &op.response else { return r#"{"Response":null}"#.to_owned() };
    let (name, json) = match response {
        Response::ResponseRange(got) => ("response_range", got.json()),
        Response::ResponsePut(put) => ("response_put", put.json()),
        Response::ResponseDeleteRange(deleted) => ("response_delete_range", deleted.json()),
        Response::ResponseTxn(done) => ("response_txn", done.json()),
    };
    Object::default().object("Response", Some(Object::default().raw(name, json))).end()
}

impl Printable for pb::WatchResponse {
    fn simple(&self, to: &mut Simple) {
        for event in &self.events {
            to.line(event.r#type().as_str_name());
            event.prev_kv.iter().for_each(|kv| to.key_value(kv));
            event.kv.iter().for_each(|kv| to.key_value(kv));
        }
    }

    fn fields(&self, to: &mut Fields) {
        to.header(self.header.as_ref());
        for event in &self.events {
            to.value("Type", event.r#type().as_str_name());
            event.prev_kv.iter().for_each(|kv| to.key_value("Prev", kv));
            event.kv.iter().for_each(|kv| to.key_value("", kv));
        }
    }

    fn json(&self) -> String {
        Object::default()
            .raw("Header", header(self.header.as_ref()).unwrap_or_default().end())
            .raw("Events", json::list(&self.events, event))
            .raw("CompactRevision", self.compact_revision)
            .raw("Canceled", self.canceled)
            .raw("Created", self.created)
            .end()
    }

    fn message(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

fn event(event: &Event) -> String {
    let kind = i32::from(event.r#type() == EventType::Delete);
    Object::default()
        .number("type", kind)
        .object("kv", event.kv.as_ref().map(key_value))
        .object("prev_kv", event.prev_kv.as_ref().map(key_value))
        .end()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_a_range_are_written_as_one_answer() {
        let key = |name: &str| KeyValue {
            key: name.into(),
            value: b"1".to_vec(),
            mod_revision: 7,
            ..Default::default()
        };
        let header = pb::ResponseHeader { cluster_id: 1, revision: 9, ..Default::default() };
        let whole = |names: &[&str], more: bool, count: i64| pb::RangeResponse {
            header: Some(header),
            kvs: names.iter().map(|name| key(name)).collect(),
            more,
            count,
        };
        for format in [Format::Simple, Format::Fields, Format::Json, Format::Protobuf] {
            let show = OutputOptions { format, hex: false, value_only: false };
            let in_parts = |parts: &[pb::RangeResponse]| {
                let mut range = show.range().unwrap();
                let mut bytes: Vec<u8> = parts.iter().flat_map(|part| range.part(part)).collect();
                bytes.extend(range.end());
                bytes
            };
            let parts = [whole(&["a", "b"], true, 4), whole(&["c"], true, 2)];
            let expected = show.render(&whole(&["a", "b", "c"], true, 4)).unwrap();
            assert_eq!(in_parts(&parts), expected, "{format:?}");
            let nothing = whole(&[], false, 0);
            assert_eq!(in_parts(std::slice::from_ref(&nothing)), show.render(&nothing).unwrap());
        }
        let table = OutputOptions { format: Format::Table, hex: false, value_only: false };
        assert_eq!(table.range().unwrap_err().exit.code(), 4);
    }
}
