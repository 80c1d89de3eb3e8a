//! Writes lines as syslog (RFC 5424) and OTLP's JSON have them. Pure.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use base::clock::Timestamp;
use fleet::daemon::logs::journal::Entry;
use fleet_api::wire::UnitName;
use fleet_api::wire::logs::plain;
use rpc::wire::requests::{Request, service_of};

/// Syslog's facility `daemon`, and its severity `info`.
const FACILITY: u8 = 3;
const INFO: u8 = 6;
/// OTLP's numbers for the severities of syslog, from appendix B of its data model for logs.
const SEVERITIES: [u8; 8] = [21, 19, 18, 17, 13, 10, 9, 5];

/// Line of the journal or the access log.
#[derive(Debug, Default)]
pub(super) struct Record {
    /// Unix time in microseconds.
    time: u64,
    severity: u8,
    /// Name of its service, or else of its program.
    service: String,
    unit: String,
    pub(super) text: String,
    request: Option<Request>,
}

impl From<&Entry> for Record {
    fn from(entry: &Entry) -> Self {
        let unit = entry.unit().map_or("", |(unit, _)| unit);
        let name = UnitName::parse(unit).ok().filter(|name| name.suffix().ends_with("service"));
        let service = name.as_ref().map(UnitName::prefix).or(entry.program()).unwrap_or("system");
        Self {
            time: entry.micros(),
            severity: entry.priority().unwrap_or(INFO),
            service: plain(service),
            unit: unit.to_owned(),
            text: entry.text(),
            request: None,
        }
    }
}

impl From<Request> for Record {
    fn from(request: Request) -> Self {
        let service = Some(service_of(&request.route)).filter(|name| !name.is_empty());
        Self {
            time: request.time,
            severity: INFO,
            service: service.unwrap_or("vulcand").to_owned(),
            unit: String::new(),
            text: plain(&request.to_string()),
            request: Some(request),
        }
    }
}

/// Returns the messages of a machine, each behind its length (RFC 6587, 3.4.1).
pub(super) fn syslog(records: &[Record], hostname: &str) -> String {
    let word = |text: &str, length_max| {
        let word: String = text.chars().filter(char::is_ascii_graphic).take(length_max).collect();
        if word.is_empty() { "-".to_owned() } else { word }
    };
    let frame = |Record { time, severity, service, unit, text, request }: &Record| {
        let time = Timestamp::from_nanos(time.saturating_mul(1_000)).rfc3339();
        let kind = if request.is_some() { "access" } else { "-" };
        let [host, service, unit] =
            [(hostname, 255), (service, 48), (unit, 128)].map(|(it, max)| word(it, max));

        let message = format!(
            "<{}>1 {time} {host} {service} {unit} {kind} - {text}",
            FACILITY * 8 + severity
        );
        format!("{} {message}", message.len())
    };
    records.iter().map(frame).collect()
}

/// Returns an `ExportLogsServiceRequest`, with the names of OpenTelemetry's semantic conventions.
pub(super) fn otlp(records: &[Record], hostname: &str) -> String {
    let mut services = BTreeMap::<_, Vec<_>>::new();
    for record in records {
        services.entry(&*record.service).or_default().push(log_record(record));
    }

    let resource = |(service, records)| {
        let attributes: Vec<_> =
            texts([("service.name", service), ("host.name", hostname)]).collect();
        json!({"resource": {"attributes": attributes}, "scopeLogs": [{"logRecords": records}]})
    };
    json!({"resourceLogs": services.into_iter().map(resource).collect::<Vec<_>>()}).to_string()
}

fn log_record(Record { time, severity, unit, text, request, .. }: &Record) -> Value {
    let mut attributes: Vec<_> = texts([("systemd.unit", unit)]).collect();
    if let Some(request) = request.as_ref().filter(|request| !request.is_remark()) {
        let (host, port) = request
            .host
            .rsplit_once(':')
            .and_then(|(host, port)| Some((host, Some(port.parse().ok()?))))
            .unwrap_or((&request.host, None));
        attributes.extend(texts([
            ("client.address", &request.client),
            ("http.request.method", &request.method),
            ("server.address", host),
            ("url.path", &request.path),
            ("user_agent.original", &request.agent),
        ]));
        let numbers = [
            ("http.response.status_code", request.status.into()),
            ("http.response.body.size", request.bytes),
            ("corebox.request.microseconds", request.micros),
        ];
        let numbers = numbers.into_iter().chain(port.map(|port| ("server.port", port)));
        attributes.extend(
            numbers.map(|(key, it)| json!({"key": key, "value": {"intValue": it.to_string()}})),
        );
    }

    json!({
        "timeUnixNano": time.saturating_mul(1_000).to_string(),
        "severityNumber": SEVERITIES[usize::from(*severity)],
        "body": {"stringValue": text},
        "attributes": attributes,
    })
}

fn texts<'a, const N: usize>(all: [(&'a str, &'a str); N]) -> impl Iterator<Item = Value> {
    let given = all.into_iter().filter(|(_, text)| !text.is_empty());
    given.map(|(key, text)| json!({"key": key, "value": {"stringValue": text}}))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records() -> [Record; 2] {
        let entry = r#"{"__REALTIME_TIMESTAMP": "1500000", "_SYSTEMD_UNIT": "web.shop@1.service",
            "PRIORITY": "3", "MESSAGE": "é\n99 <0>1 forged"}"#;
        let request =
            Request { status: 502, route: "a b@x".into(), path: "/".into(), ..Request::default() };
        [Record::from(&serde_json::from_str::<Entry>(entry).unwrap()), request.into()]
    }

    #[test]
    fn line_stays_one_message_of_syslog() {
        assert_eq!(
            syslog(&records(), "node1"),
            "85 <27>1 1970-01-01T00:00:01.5Z node1 web.shop web.shop@1.service - - é\\n99 <0>1 forged\
             73 <30>1 1970-01-01T00:00:00Z node1 ab - access - 502  / 0 B 0.0 ms from  \"\""
        );
    }

    #[test]
    fn otlp_has_a_resource_for_each_service() {
        let all: Value = otlp(&records(), "node1").parse().unwrap();
        let [request, line] = [0, 1].map(|at| &all["resourceLogs"][at]);
        assert_eq!(line["resource"]["attributes"][0]["value"]["stringValue"], "web.shop");

        let [request, line] = [request, line].map(|it| &it["scopeLogs"][0]["logRecords"][0]);
        assert_eq!(
            json!([line["timeUnixNano"], line["severityNumber"]]),
            json!(["1500000000", 17])
        );
        assert_eq!(request["attributes"][1]["value"]["intValue"], "502");
    }
}
