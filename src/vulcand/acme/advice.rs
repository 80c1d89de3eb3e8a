//! Asks a CA when a certificate should be renewed (ARI, RFC 9773). It names an early time for one that it revokes.

use std::ops::Range;

use instant_acme::CertificateIdentifier;
use serde_json::Value;

use crate::certificates::Certificate;
use base::http::client::{HttpClient, Request};
use base::url::Url;

/// Returns the Unix times between which the CA wants the renewal; `None` if it does not say.
pub(super) async fn window(
    http: &HttpClient,
    directory: &str,
    certificate: &Certificate,
) -> Option<Range<u64>> {
    let id = CertificateIdentifier::try_from(certificate.key.cert.first()?).ok()?;
    let place =
        get(http, directory).await?["renewalInfo"].as_str()?.trim_end_matches('/').to_owned();
    window_in(&get(http, &format!("{place}/{id}")).await?)
}

async fn get(http: &HttpClient, url: &str) -> Option<Value> {
    let url = url.parse::<Url>().ok().filter(|url| url.origin.is_encrypted())?;
    let mut request = Request::get(url.target);
    request.headers.push((http::header::USER_AGENT, http::HeaderValue::from_static("vulcand")));
    let answer = http.call(&url.origin, request).await.ok()?;
    answer.status.is_success().then(|| serde_json::from_slice(&answer.body).ok())?
}

fn window_in(answer: &Value) -> Option<Range<u64>> {
    let time = |name: &str| {
        let time: jiff::Timestamp = answer["suggestedWindow"][name].as_str()?.parse().ok()?;
        u64::try_from(time.as_second()).ok()
    };
    Some(time("start")?..time("end")?).filter(|window| !window.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn window_is_read_unless_it_is_empty() {
        let window = |end: &str| {
            window_in(&json!({"suggestedWindow": {"start": "1970-01-01T00:01:00Z", "end": end}}))
        };

        assert_eq!(window("1970-01-01T01:02:00.5+01:00"), Some(60..120));
        assert_eq!([window("1970-01-01T00:01:00Z"), window("soon")], [None, None]);
    }
}
