//! Writes news in the form that a webhook takes. Pure.

use http::{HeaderName, HeaderValue, Method};
use serde_json::json;

use crate::notifier::alerts::{Alert, News};
use base::http::client::Request;
use trust::webhook::{Style, Webhook};

/// Most problems of each kind in a text, and most characters of each. ntfy takes 4096 bytes.
const LINES_MAX: usize = 5;
const LINE_CHARS_MAX: usize = 250;

/// Returns the text for people. Without news, it is that of a test.
fn text(cluster: &str, News { begun, ended }: &News) -> String {
    let mut lines = Vec::new();
    for (alerts, state) in [(begun, "Problem"), (ended, "Over")] {
        for Alert { text, command, accept, .. } in alerts.iter().take(LINES_MAX) {
            let line = format!("{state} in {cluster}: {text:.LINE_CHARS_MAX$}");
            lines.push(if state == "Over" {
                line
            } else {
                let or = accept.as_ref().map(|accept| format!("; or, to accept it: {accept}"));
                let commands = format!("{command}{}", or.unwrap_or_default());
                format!("{line}\n    {commands:.LINE_CHARS_MAX$}")
            });
        }
        lines.extend(
            (alerts.len() > LINES_MAX).then(|| format!("… and {} more", alerts.len() - LINES_MAX)),
        );
    }

    if lines.is_empty() { format!("This is a test from {cluster}.") } else { lines.join("\n") }
}

fn body(style: Style, cluster: &str, news: &News) -> String {
    let text = text(cluster, news);
    match style {
        Style::Ntfy => text,
        // A log line must not become a link, or call a whole channel.
        Style::Slack => {
            let text = text
                .replace('&', "&amp;")
                .replace('<', "&lt;")
                .replace('>', "&gt;")
                .replace('@', "@\u{200b}");
            json!({"text": text, "mrkdwn": false}).to_string()
        }
        Style::Json => {
            json!({"cluster": cluster, "text": text, "begun": news.begun, "ended": news.ended})
                .to_string()
        }
    }
}

pub(super) fn request(hook: &Webhook, cluster: &str, news: &News) -> Request {
    let (request, body) =
        (Request::new(Method::POST, &hook.url.target), body(hook.style, cluster, news));
    if hook.style != Style::Ntfy {
        return request.with_body("application/json", body);
    }

    let tag = if news.begun.is_empty() { "white_check_mark" } else { "warning" };
    request
        .with_body("text/plain; charset=utf-8", body)
        .with(HeaderName::from_static("tags"), HeaderValue::from_static(tag))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_news_are_cut_and_markup_stays_text() {
        let alert =
            Alert { text: "<!channel> a & b".into(), command: "why".into(), ..Alert::default() };
        let news = News { begun: vec![alert; 7], ended: Vec::new() };
        let parsed =
            |style| serde_json::from_str::<serde_json::Value>(&body(style, "shop", &news)).unwrap();

        let text = parsed(Style::Slack)["text"].as_str().unwrap().to_owned();
        assert!(
            text.starts_with("Problem in shop: &lt;!channel&gt; a &amp; b\n    why\n"),
            "{text}"
        );
        assert!(text.ends_with("… and 2 more"), "{text}");
        assert_eq!(parsed(Style::Json)["begun"][6]["text"], "<!channel> a & b");
    }
}
