//! The URLs of the settings `notify` and `heartbeat`, and the keys of the member that calls them.
//!
//! **Not here:** that member's program (`status`).

use std::fmt;
use std::str::FromStr;

use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

use base::url::Url;
use rpc::wire::settings::{HEARTBEAT, Key, NOTIFY, SealedUrl};

/// The settings, each with the variable that has its URL.
pub const SETTINGS: [(Key<SealedUrl>, &str); 2] =
    [(NOTIFY, "COREBOX_NOTIFY"), (HEARTBEAT, "COREBOX_HEARTBEAT")];
/// Variable with the name by which the owner knows the cluster.
pub const CLUSTER: &str = "COREBOX_CLUSTER";

/// Directory of the other keys.
pub const NOTIFICATIONS: &str = "/_corebox/notifications";
/// Key with the id of the member that notifies, and a TTL.
pub const LEADER: &str = "/_corebox/notifications/leader";
/// Key with the problems that it has told, or still has to.
pub const STATE: &str = "/_corebox/notifications/state";
/// Key with a [`Test`].
pub const TEST: &str = "/_corebox/notifications/test";

/// Styles of well-known domains, and of the names below them.
const DOMAINS: [(&str, Style); 6] = [
    ("hooks.slack.com", Style::Slack),
    ("ntfy.sh", Style::Ntfy),
    ("discord.com", Style::Discord),
    ("discordapp.com", Style::Discord),
    ("api.powerplatform.com", Style::Teams),
    ("logic.azure.com", Style::Teams),
];

/// Request to call both URLs now.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Test {
    /// For each URL a label, and the reason of a failure. It is `None` until the calls have ended.
    pub results: Option<Vec<(String, Option<String>)>>,
}

/// Form of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    Json,
    Slack,
    Ntfy,
    Discord,
    Teams,
}

/// Its path is a secret, and so is its login.
#[derive(Clone, PartialEq, Eq)]
pub struct Webhook {
    pub style: Style,
    pub url: Url,
    /// User and password.
    pub login: Option<(String, String)>,
}

/// It does not repeat the text, which may be a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this is no URL such as `https://HOST/PATH`, which may follow `slack+`, `ntfy+`, `discord+`, `teams+` or `json+`"
)]
pub struct BadWebhook;

impl Style {
    fn of_host(host: &str) -> Self {
        let host = format!(".{}", host.to_ascii_lowercase());
        let known = DOMAINS.iter().find(|(domain, _)| host.ends_with(&format!(".{domain}")));
        known.map_or(Self::Json, |(_, style)| *style)
    }
}

impl Webhook {
    pub fn host(&self) -> String {
        self.url.origin.server_name().to_owned()
    }
}

impl fmt::Debug for Webhook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Webhook").field("host", &self.host()).finish_non_exhaustive()
    }
}

impl FromStr for Webhook {
    type Err = BadWebhook;

    fn from_str(text: &str) -> Result<Self, BadWebhook> {
        let (scheme, rest) = text.split_once("://").ok_or(BadWebhook)?;
        let (style, scheme) = scheme.split_once('+').unwrap_or(("", scheme));
        let (login, rest) =
            match rest.split_once('@').filter(|(login, _)| !login.contains(['/', '?'])) {
                Some((login, rest)) => (Some(login.split_once(':').unwrap_or((login, ""))), rest),
                None => (None, rest),
            };

        let url = format!("{scheme}://{rest}").parse::<Url>().ok();
        let url = url.filter(|_| ["http", "https"].contains(&scheme)).ok_or(BadWebhook)?;
        let style = match (style, Style::of_host(url.origin.server_name())) {
            ("", of_host) => of_host,
            // Discord also takes Slack's form, but not its length.
            ("discord", _) | ("slack", Style::Discord) => Style::Discord,
            ("slack", _) => Style::Slack,
            ("ntfy", _) => Style::Ntfy,
            ("teams", _) => Style::Teams,
            ("json", _) => Style::Json,
            _ => return Err(BadWebhook),
        };
        let decoded = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        Ok(Self {
            style,
            url,
            login: login.map(|(user, password)| (decoded(user), decoded(password))),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn style_follows_from_the_prefix_or_the_host() {
        let parsed = |text: &str| {
            text.parse::<Webhook>().ok().map(|it| (it.style, it.url.to_string(), it.login))
        };
        let login = Some((String::new(), "t/k".to_owned()));

        assert_eq!(
            parsed("https://ntfy.sh/a@b"),
            Some((Style::Ntfy, "https://ntfy.sh/a@b".into(), None))
        );
        assert_eq!(
            parsed("slack+http://:t%2Fk@chat/x"),
            Some((Style::Slack, "http://chat/x".into(), login))
        );
        for (text, style) in [
            ("https://discord.com/api/webhooks/1/a", Style::Discord),
            ("slack+https://ptb.Discord.com/api/webhooks/1/a/slack", Style::Discord),
            (
                "https://a.01.environment.api.powerplatform.com:443/powerautomate/a?sig=b",
                Style::Teams,
            ),
            ("https://prod-1.westeurope.logic.azure.com/workflows/a", Style::Teams),
            ("teams+https://relay/a", Style::Teams),
            ("json+https://prod-1.westeurope.logic.azure.com/workflows/a", Style::Json),
            ("https://nodiscord.com/a", Style::Json),
        ] {
            assert_eq!(parsed(text).unwrap().0, style, "{text}");
        }
        for text in ["ntfy.sh/a", "mail+https://a", "unix:///run/a", "https://", "https://a b"] {
            assert_eq!(parsed(text), None, "{text}");
        }
    }
}
