//! Output formats: plain text, fields, JSON, protobuf messages and tables.
//!
//! Each response implements the formats that it supports. Any other format is
//! refused.

use crate::v3::show::fields::Fields;
use crate::v3::show::json::Object;
use crate::v3::{CommandError, CommandResult};
use rpc::wire::v3::etcdserverpb::ResponseHeader;
use rpc::wire::v3::mvccpb::KeyValue;

mod fields;
mod json;
mod of_cluster;
mod of_keys;
mod of_leases;
mod of_members;
mod of_snapshot;
mod of_users;
mod table;

pub(super) use of_cluster::{Hashes, Health, Healths, Moved, Statuses};
pub(super) use of_leases::{Revoked, TimeToLive};
pub(super) use of_members::MemberChange;
pub(super) use of_snapshot::SnapshotNames;
pub(super) use of_users::{Done, RoleShown, UserDetails, UserShown};

/// The head and the rows of a table.
type Cells = (&'static [&'static str], Vec<Vec<String>>);

/// Output format, the value of `--write-out`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// For people and simple scripts.
    Simple,
    /// A line for each field.
    Fields,
    Json,
    /// The message as it came.
    Protobuf,
    Table,
}

impl Format {
    /// Parses the value of the flag.
    pub(super) fn parse(text: &str) -> CommandResult<Self> {
        Ok(match text {
            "simple" => Self::Simple,
            "fields" => Self::Fields,
            "json" => Self::Json,
            "protobuf" => Self::Protobuf,
            "table" => Self::Table,
            _ => return Err(CommandError::feature("unsupported output format")),
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OutputOptions {
    pub(super) format: Format,
    /// `true` to print bytes as hex.
    pub(super) hex: bool,
    /// `true` to print values without their keys.
    pub(super) value_only: bool,
}

/// A response that can be printed.
pub(super) trait Printable {
    /// Writes plain text.
    fn simple(&self, to: &mut Simple);
    fn header(&self) -> Option<&ResponseHeader> {
        None
    }
    /// Writes a line for each field: those of the header, unless there are more.
    fn fields(&self, to: &mut Fields) {
        to.header(self.header());
    }
    /// Returns it as JSON: the header, unless there is more.
    fn json(&self) -> String {
        headed(self.header()).end()
    }
    /// Returns the encoded message, if the format is supported.
    fn message(&self) -> Option<Vec<u8>> {
        None
    }
    /// Returns the header and rows of a table, if the format is supported.
    fn table(&self) -> Option<Cells> {
        None
    }
}

impl OutputOptions {
    /// Returns `true` for the plain format.
    pub(super) fn is_simple(self) -> bool {
        self.format == Format::Simple
    }

    /// Formats a response.
    pub(super) fn render(self, answer: &impl Printable) -> CommandResult<Vec<u8>> {
        let unsupported = |name: &str| {
            CommandError::feature(format_args!("{name} not supported as output format"))
        };
        match self.format {
            Format::Simple => {
                let mut text = Simple { bytes: Vec::new(), show: self };
                answer.simple(&mut text);
                Ok(text.bytes)
            }
            Format::Fields => {
                let mut fields = Fields::default();
                answer.fields(&mut fields);
                Ok(fields.into_text().into_bytes())
            }
            Format::Json => Ok((answer.json() + "\n").into_bytes()),
            Format::Protobuf => answer.message().ok_or_else(|| unsupported("protobuf")),
            Format::Table => {
                let (head, rows) = answer.table().ok_or_else(|| unsupported("table"))?;
                Ok(table::drawn(head, &rows).into_bytes())
            }
        }
    }
}

/// Plain text under construction.
#[derive(Debug)]
pub(super) struct Simple {
    bytes: Vec<u8>,
    show: OutputOptions,
}

impl Simple {
    fn line(&mut self, text: impl AsRef<[u8]>) {
        self.bytes.extend(text.as_ref());
        self.bytes.push(b'\n');
    }

    /// Writes the cells of a row, separated by commas.
    fn row(&mut self, cells: &[String]) {
        self.line(cells.join(", "));
    }

    fn key_value(&mut self, kv: &KeyValue) {
        if !self.show.value_only {
            self.shown(&kv.key);
        }
        self.shown(&kv.value);
    }

    fn shown(&mut self, bytes: &[u8]) {
        if self.show.hex {
            let hex: Vec<_> = bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect();
            self.line(hex.concat());
        } else {
            self.line(bytes);
        }
    }
}

/// Returns the JSON object of a header.
fn header(header: Option<&ResponseHeader>) -> Option<Object> {
    header.map(|header| {
        Object::default()
            .number("cluster_id", header.cluster_id)
            .number("member_id", header.member_id)
            .number("revision", header.revision)
            .number("raft_term", header.raft_term)
    })
}

/// Begins a JSON object with the header.
fn headed(answered: Option<&ResponseHeader>) -> Object {
    Object::default().object("header", header(answered))
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use rpc::wire::v3::etcdserverpb as pb;

    pub(super) fn shown(format: Format, answer: &impl Printable) -> String {
        let show = OutputOptions { format, hex: false, value_only: false };
        String::from_utf8(show.render(answer).unwrap()).unwrap()
    }

    #[test]
    fn bytes_are_shown_as_hex_if_asked_for() {
        let kv = KeyValue { key: "a".into(), value: vec![0, 255], ..Default::default() };
        let got = pb::RangeResponse { kvs: vec![kv], ..Default::default() };
        let show = OutputOptions { format: Format::Simple, hex: true, value_only: false };
        assert_eq!(show.render(&got).unwrap(), b"\\x61\n\\x00\\xff\n");
        let show = OutputOptions { hex: false, value_only: true, ..show };
        assert_eq!(show.render(&got).unwrap(), b"\0\xff\n");
    }

    #[test]
    fn missing_formats_are_refused() {
        let show = OutputOptions { format: Format::Table, hex: false, value_only: false };
        let refused = show.render(&pb::PutResponse::default()).unwrap_err();
        assert_eq!(refused, CommandError::new(4, "table not supported as output format"));
        assert_eq!(Format::parse("xml").unwrap_err().exit.code(), 4);
    }

    #[test]
    fn a_message_is_written_as_it_came() {
        let put = pb::PutResponse {
            header: Some(ResponseHeader { revision: 3, ..Default::default() }),
            prev_kv: None,
        };
        let show = OutputOptions { format: Format::Protobuf, hex: false, value_only: false };
        assert_eq!(pb::PutResponse::decode(show.render(&put).unwrap().as_slice()).unwrap(), put);
    }
}
