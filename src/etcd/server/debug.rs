//! `/debug/vars` and `/config/local/log`: metrics for a person, and the log level.

use std::path::Path;

use axum::body::Body;
use axum::response::Response;
use http::{Method, Request, StatusCode};
use serde_json::{Value, json};

use crate::consensus::Member;
use crate::server::response::{empty, json_response, message, not_allowed};
use crate::server::v2::stats;
use base::host::process;
use base::http::body;
use base::journal;

/// Responds to `/debug/vars`.
pub(super) fn vars(member: &Member) -> Response {
    let process = process::read(Path::new(process::PROC)).unwrap_or_default();
    let status = member.status();
    let hex = |id: u64| format!("{id:x}");
    let vars = [
        ("cmdline", json!(without_logins(process.arguments))),
        ("file_descriptor_limit", json!(process.max_fds)),
        // Go's only figure that exists here too: memory obtained from the system.
        ("memstats", json!({ "Sys": process.resident_bytes })),
        (
            "raft.status",
            json!({
                "id": hex(member.id()),
                "term": status.term,
                "commit": status.committed,
                "lead": hex(status.leader.unwrap_or_default()),
                "raftState": stats::state(member),
                "applied": status.applied,
            }),
        ),
    ];
    let lines: Vec<_> = vars.iter().map(|(name, value)| format!("\"{name}\": {value}")).collect();
    json_response(StatusCode::OK, format!("{{\n{}\n}}\n", lines.join(",\n")))
}

/// Hides the values of the flags that may have a password.
fn without_logins(mut arguments: Vec<String>) -> Vec<String> {
    let mut is_value = false;
    for argument in &mut arguments {
        let flag = argument.split('=').next().unwrap_or_default();
        let is_login =
            ["discovery-user", "discovery-password"].contains(&flag.trim_start_matches('-'));
        if std::mem::replace(&mut is_value, is_login && flag == argument) {
            "hidden".clone_into(argument);
        } else if is_login && !is_value {
            *argument = format!("{flag}=hidden");
        }
    }
    arguments
}

/// Responds to `/config/local/log`.
pub(super) async fn log(request: Request<Body>) -> Response {
    if request.method() != Method::PUT {
        return not_allowed("PUT");
    }
    let refused = |text: &str| message(StatusCode::BAD_REQUEST, text);
    let Ok(bytes) = body::read(request.into_body()).await else {
        return refused("Invalid json body");
    };
    let Some(requested) = requested_level(&bytes) else { return refused("Invalid json body") };
    let level = level(&requested);
    if level.is_some_and(journal::change) {
        empty(StatusCode::NO_CONTENT)
    } else {
        refused(&format!("Invalid log level {requested}"))
    }
}

/// Parses `{"Level":"DEBUG"}` as Go does: only the first JSON value counts, and the name has any
/// case.
fn requested_level(bytes: &[u8]) -> Option<String> {
    let mut values = serde_json::Deserializer::from_slice(bytes).into_iter::<Value>();
    let Value::Object(fields) = values.next()?.ok()? else { return None };
    match fields.iter().find(|(name, _)| name.eq_ignore_ascii_case("level")) {
        None | Some((_, Value::Null)) => Some(String::new()),
        Some((_, Value::String(level))) => Some(level.clone()),
        Some(_) => None,
    }
}

/// Returns the log level of `tracing` for a level of etcd.
fn level(requested: &str) -> Option<&'static str> {
    Some(match requested.to_ascii_uppercase().as_str() {
        "CRITICAL" | "C" | "ERROR" | "0" | "E" => "error",
        "WARNING" | "1" | "W" => "warn",
        "NOTICE" | "2" | "N" | "INFO" | "3" | "I" => "info",
        "DEBUG" | "4" | "D" => "debug",
        "TRACE" | "5" | "T" => "trace",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_are_parsed_as_in_go() {
        let read = |text: &str| requested_level(text.as_bytes());
        assert_eq!(read(r#"{"level":"x"} trailing"#).as_deref(), Some("x"));
        assert_eq!(read("{}").as_deref(), Some(""));
        for wrong in ["", "[]", r#"{"Level":5}"#, "{"] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
        assert_eq!(
            (level("Notice"), level("4"), level("bogus")),
            (Some("info"), Some("debug"), None)
        );
    }

    #[test]
    fn command_line_shows_no_password() {
        let given = "etcd -discovery-user=a:b --discovery-password c --name d".split(' ');
        let shown = without_logins(given.map(str::to_owned).collect()).join(" ");
        assert_eq!(shown, "etcd -discovery-user=hidden --discovery-password hidden --name d");
    }
}
