//! The URL of the setting `ship-logs`.
//!
//! **Not here:** the program that ships them (`status`).

use std::str::FromStr;

use http::header::AUTHORIZATION;
use http::{HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;

use crate::webhook::Webhook;
use base::url::{Origin, Url};

/// Variables with the URL, and with further headers for OTLP.
pub const URL_VARIABLE: &str = "COREBOX_SHIP_LOGS";
pub const HEADERS_VARIABLE: &str = "COREBOX_LOG_HEADERS";

/// Path of OTLP's logs below an endpoint.
const OTLP_PATH: &str = "/v1/logs";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogReceiver {
    /// RFC 5424 over TCP, or over TLS.
    Syslog(Origin),
    /// OTLP over HTTP, with JSON.
    Otlp(Webhook),
}

/// No variant repeats the text, which may be a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadReceiver {
    #[error(
        "this is no URL such as `syslog://HOST:514` for TCP, `syslog+tls://HOST:6514` or `otlp+https://HOST/PATH`"
    )]
    Url,
    #[error(
        "`{HEADERS_VARIABLE}` takes `NAME=VALUE[,NAME=VALUE]…`, only for OTLP, and no `Authorization` beside a login in the URL"
    )]
    Headers,
}

impl LogReceiver {
    pub fn host(&self) -> String {
        match self {
            Self::Syslog(origin) => origin.server_name().to_owned(),
            Self::Otlp(endpoint) => endpoint.host(),
        }
    }

    /// Reads headers as `OTEL_EXPORTER_OTLP_HEADERS` has them.
    pub fn headers(&self, text: &str) -> Result<Vec<(HeaderName, HeaderValue)>, BadReceiver> {
        let header = |pair: &str| {
            let (name, value) = pair.split_once('=').filter(|_| !pair.contains('\''))?;
            let value: Vec<_> = percent_decode_str(value.trim()).collect();
            let mut value = HeaderValue::try_from(value).ok()?;
            value.set_sensitive(true);

            let name: HeaderName = name.trim().parse().ok()?;
            let Self::Otlp(endpoint) = self else { return None };
            (name != AUTHORIZATION || endpoint.login.is_none()).then_some((name, value))
        };
        let pairs = text.split(',').filter(|pair| !pair.trim().is_empty());
        pairs.map(|pair| header(pair).ok_or(BadReceiver::Headers)).collect()
    }
}

impl FromStr for LogReceiver {
    type Err = BadReceiver;

    fn from_str(text: &str) -> Result<Self, BadReceiver> {
        let syslog = |scheme: &str, rest: &str, usual: u16| {
            let host = rest.trim_suffix('/');
            let has_port = host.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'));
            let port = if has_port { String::new() } else { format!(":{usual}") };
            let url = format!("{scheme}://{host}{port}").parse::<Url>().ok();
            url.filter(|_| !host.contains(['/', '?', '@'])).map(|url| Self::Syslog(url.origin))
        };
        let otlp = |url: &str| {
            let mut endpoint = url.parse::<Webhook>().ok()?;
            let target = &endpoint.url.target;
            let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
            endpoint.url.target =
                [path.trim_suffix('/').trim_suffix(OTLP_PATH), OTLP_PATH, query].concat();
            Some(Self::Otlp(endpoint))
        };

        let receiver = match text.split_once("://") {
            Some(("syslog" | "syslog+tcp", rest)) => syslog("http", rest, 514),
            Some(("syslog+tls", rest)) => syslog("https", rest, 6514),
            Some(("otlp+http" | "otlp+https", _)) => otlp(text.trim_prefix("otlp+")),
            Some(_) | None => None,
        };
        receiver.ok_or(BadReceiver::Url)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_names_a_protocol_and_gets_its_defaults() {
        let read = |text: &str| match text.parse().ok()? {
            LogReceiver::Syslog(origin) => Some(origin.to_string()),
            LogReceiver::Otlp(endpoint) => Some(endpoint.url.target),
        };
        for (text, meant) in [
            ("syslog://a", "http://a:514"),
            ("syslog+tls://[::1]/", "https://[::1]:6514"),
            ("syslog+tcp://a:1", "http://a:1"),
            ("otlp+http://a:4318", "/v1/logs"),
            ("otlp+https://u:p@a/otlp/?k=v", "/otlp/v1/logs?k=v"),
            ("otlp+https://a/v1/logs", "/v1/logs"),
        ] {
            assert_eq!(read(text).as_deref(), Some(meant), "{text}");
        }
        for text in [
            "https://a",
            "syslog+udp://a",
            "syslog://u:p@a",
            "syslog://a/b",
            "syslog://",
            "otlp://a",
        ] {
            assert_eq!(read(text), None, "{text}");
        }
    }

    #[test]
    fn headers_are_only_for_otlp() {
        let count = |url: &str, text| {
            url.parse::<LogReceiver>().unwrap().headers(text).map(|it| it.len()).ok()
        };
        assert_eq!(count("otlp+http://a", "Authorization=Bearer%20x=, a=b,"), Some(2));
        assert_eq!(
            [
                count("otlp+http://a", "a: b"),
                count("otlp+http://a", "a=%0A"),
                count("syslog://a", "a=b"),
                count("otlp+http://u:p@a", "authorization=b")
            ],
            [None; 4]
        );
    }
}
