//! Writes news in the form that a webhook takes. Pure.

use http::header::USER_AGENT;
use http::{HeaderName, HeaderValue, Method};
use serde_json::{Value, json};

use crate::notifier::alerts::{Alert, News};
use base::http::client::Request;
use cluster::webhook::{Style, Webhook};

/// User agent. Discord, and firewalls before other servers, may refuse a request without one.
const AGENT: &str = concat!("corebox/", env!("CARGO_PKG_VERSION"));
/// Most problems of each kind in a text, and most characters of each.
const LINES_MAX: usize = 5;
const LINE_CHARS_MAX: usize = 250;
/// Characters with which one problem of each kind fits every style.
const LINE_CHARS_MIN: usize = 60;
/// Discord's flag `SUPPRESS_EMBEDS`.
const NO_PREVIEWS: u8 = 1 << 2;

/// Returns the size of the longest text, with its escapes. No server counts more characters than it has bytes.
const fn text_bytes_max(style: Style) -> usize {
    match style {
        Style::Discord => 2_000,
        // Slack splits a longer one, and ntfy makes an attachment of it.
        Style::Slack => 4_000,
        Style::Ntfy => 4_096,
        // A card has at most 28 KB, as JSON in UTF-16.
        Style::Teams => 6_000,
        Style::Json => usize::MAX,
    }
}

/// Returns the text for people. Without news, it is that of a test.
fn text(
    cluster: &str,
    News { begun, ended, notes }: &News,
    lines_max: usize,
    chars_max: usize,
) -> String {
    let mut lines = Vec::new();
    for (alerts, state) in [(begun, "Problem"), (ended, "Over"), (notes, "Note")] {
        for Alert { text, command, accept, .. } in alerts.iter().take(lines_max) {
            let line = format!("{state} in {cluster:.chars_max$}: {text:.chars_max$}");
            lines.push(if state == "Over" {
                line
            } else {
                let or = accept.as_ref().map(|accept| format!("; or, to accept it: {accept}"));
                let commands = format!("{command}{}", or.unwrap_or_default());
                format!("{line}\n    {commands:.chars_max$}")
            });
        }
        lines.extend(
            (alerts.len() > lines_max).then(|| format!("… and {} more", alerts.len() - lines_max)),
        );
    }

    if lines.is_empty() { format!("This is a test from {cluster}.") } else { lines.join("\n") }
}

/// A log line must not become a link, or call a whole channel.
fn escaped(style: Style, text: String) -> String {
    match style {
        Style::Slack => text
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
            .replace('@', "@\u{200b}"),
        Style::Discord => format!("```\n{}\n```", text.replace("``", "`\u{200b}`")),
        Style::Json | Style::Ntfy | Style::Teams => text,
    }
}

/// Returns the text with as many problems as the style has room for.
fn fitting_text(style: Style, cluster: &str, news: &News) -> String {
    let cut = |lines_max, chars_max| escaped(style, text(cluster, news, lines_max, chars_max));
    let mut texts = (1..=LINES_MAX).rev().map(|lines_max| cut(lines_max, LINE_CHARS_MAX));
    texts.find(|text| text.len() <= text_bytes_max(style)).unwrap_or_else(|| cut(1, LINE_CHARS_MIN))
}

/// Returns an Adaptive Card. Unlike a `TextBlock`, a `TextRun` has no markup.
fn card(text: &str) -> Value {
    let block =
        |line| json!({"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": line}]});
    let blocks: Vec<_> = text.lines().map(block).collect();
    json!({
        "contentType": "application/vnd.microsoft.card.adaptive",
        "content": {"type": "AdaptiveCard", "version": "1.2", "body": blocks},
    })
}

fn body(style: Style, cluster: &str, news: &News) -> String {
    let text = fitting_text(style, cluster, news);
    let plain = || json!({"cluster": cluster, "text": text, "begun": news.begun, "ended": news.ended, "notes": news.notes});

    let body = match style {
        Style::Ntfy => return text,
        Style::Slack => json!({"text": text, "mrkdwn": false}),
        Style::Discord => {
            json!({"content": text, "allowed_mentions": {"parse": []}, "flags": NO_PREVIEWS})
        }
        // Its hosts also run the owner's own workflows, which read the plain form.
        Style::Teams => {
            let mut both = plain();
            both["type"] = "message".into();
            both["attachments"] = json!([card(&text)]);
            both
        }
        Style::Json => plain(),
    };
    body.to_string()
}

/// Returns the target for Discord's own form. Without `wait`, it answers with 2xx also if it drops the message.
fn discord_target(target: &str) -> String {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let others = query.split('&').filter(|pair| !pair.is_empty() && !pair.starts_with("wait="));
    let query: Vec<_> = others.chain(["wait=true"]).collect();
    format!("{}?{}", path.trim_suffix("/slack"), query.join("&"))
}

fn call(method: Method, target: &str) -> Request {
    Request::new(method, target).with(USER_AGENT, HeaderValue::from_static(AGENT))
}

pub(super) fn heartbeat(hook: &Webhook) -> Request {
    call(Method::GET, &hook.url.target)
}

pub(super) fn request(hook: &Webhook, cluster: &str, news: &News) -> Request {
    let (target, body) = (&hook.url.target, body(hook.style, cluster, news));
    match hook.style {
        Style::Ntfy => {
            let tag = match (&news.begun[..], &news.notes[..]) {
                ([], []) => "white_check_mark",
                ([], _) => "information_source",
                _ => "warning",
            };
            call(Method::POST, target)
                .with_body("text/plain; charset=utf-8", body)
                .with(HeaderName::from_static("tags"), HeaderValue::from_static(tag))
        }
        Style::Discord => {
            call(Method::POST, &discord_target(target)).with_body("application/json", body)
        }
        Style::Json | Style::Slack | Style::Teams => {
            call(Method::POST, target).with_body("application/json", body)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(style: Style, news: &News) -> Value {
        serde_json::from_str(&body(style, "shop", news)).unwrap()
    }

    fn begun(text: &str, count: usize) -> News {
        let alert = Alert { text: text.into(), command: "why".into(), ..Alert::default() };
        News { begun: vec![alert; count], ..News::default() }
    }

    #[test]
    fn long_news_are_cut_and_markup_stays_text() {
        let news = begun("<!channel> a & b", 7);

        let text = parsed(Style::Slack, &news)["text"].as_str().unwrap().to_owned();
        assert!(
            text.starts_with("Problem in shop: &lt;!channel&gt; a &amp; b\n    why\n"),
            "{text}"
        );
        assert!(text.ends_with("… and 2 more"), "{text}");
        assert_eq!(parsed(Style::Json, &news)["begun"][6]["text"], "<!channel> a & b");
    }

    #[test]
    fn discord_gets_one_block_of_code_without_mentions() {
        let body = parsed(Style::Discord, &begun("````` @everyone", 1));

        let content = body["content"].as_str().unwrap();
        assert!(content.starts_with("```\nProblem in shop") && content.ends_with("why\n```"));
        assert_eq!(content.matches("```").count(), 2);
        assert_eq!(body["allowed_mentions"], json!({"parse": []}));
    }

    #[test]
    fn teams_gets_a_card_beside_the_plain_form() {
        let body = parsed(Style::Teams, &begun("[a](b)", 1));

        let card = &body["attachments"][0]["content"];
        assert_eq!((&body["type"], &card["type"]), (&json!("message"), &json!("AdaptiveCard")));
        assert_eq!(card["body"][0]["inlines"][0]["text"], "Problem in shop: [a](b)");
        assert_eq!(body["begun"][0]["text"], "[a](b)");
    }

    #[test]
    fn each_style_keeps_its_limit_and_counts_the_rest() {
        for letter in ["a", "&", "`", "\"", "é", "🔥"] {
            let long = letter.repeat(1_000);
            let alert = Alert { text: long.clone(), command: long, ..Alert::default() };
            let news = News {
                begun: vec![alert.clone(); 100],
                ended: vec![alert.clone(); 100],
                notes: vec![alert; 100],
            };
            let units = |text: &str| text.encode_utf16().count();

            let (discord, slack) = (parsed(Style::Discord, &news), parsed(Style::Slack, &news));
            let (discord, slack) =
                (discord["content"].as_str().unwrap(), slack["text"].as_str().unwrap());
            let ntfy = body(Style::Ntfy, "shop", &news);
            let card = parsed(Style::Teams, &news)["attachments"].to_string();
            assert!(units(discord) <= 2_000 && units(slack) <= 4_000, "{letter}");
            assert!(ntfy.len() <= 4_096 && 2 * units(&card) <= 28_000, "{letter}");
            for text in [discord, slack, &ntfy, &card] {
                assert!(text.contains("Over in shop") && text.matches(" more").count() == 3);
            }
        }
    }

    #[test]
    fn each_call_has_an_agent_and_discord_must_confirm() {
        for (url, target) in [
            ("https://discord.com/a", "/a?wait=true"),
            ("https://discord.com/a/slack?wait=false&thread_id=1", "/a?thread_id=1&wait=true"),
            ("https://ntfy.sh/a", "/a"),
            ("teams+https://host/a?sig=b", "/a?sig=b"),
        ] {
            let hook = url.parse().unwrap();
            let calls = [request(&hook, "shop", &News::default()), heartbeat(&hook)];

            assert_eq!(calls[0].target, target);
            assert!(calls.iter().all(|it| it.headers.iter().any(|(name, _)| name == USER_AGENT)));
        }
    }
}
