//! Redirects, and URLs without secrets.

/// Most redirects in a row. Browsers follow twenty, and a file needs two.
pub const REDIRECTS_MAX: usize = 10;

/// Returns the target of a redirect, or the reason why it is not followed. `redirects` counts those in a
/// row, with this one.
pub fn redirect(url: &str, location: &str, redirects: usize) -> Result<Target, RefusedRedirect> {
    let to = resolve(url, location);
    let why = if redirects > REDIRECTS_MAX {
        "which is one redirect too many"
    } else if url.starts_with("https://") && !to.starts_with("https://") {
        "which is not encrypted, so anybody could have changed the file"
    } else {
        let other_server = server(url) != server(&to);
        return Ok(Target { url: to, other_server });
    };
    Err(RefusedRedirect { url: redacted(url), to: redacted(&to), why })
}

/// Target of a redirect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub url: String,
    /// `true` if it is on another server, which must not receive the secrets of the first one.
    pub other_server: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{url}` redirects to `{to}`, {why}")]
pub struct RefusedRedirect {
    url: String,
    to: String,
    why: &'static str,
}

/// Returns the scheme and authority of a URL.
pub(super) fn server(url: &str) -> &str {
    let host = url.find("://").map_or(0, |at| at + 3);
    &url[..url[host..].find(['/', '?']).map_or(url.len(), |at| host + at)]
}

/// Returns a URL for messages, without user, password and query.
pub fn redacted(url: &str) -> String {
    let (address, query) = url.split_once('?').map_or((url, ""), |(address, _)| (address, "?…"));
    let (scheme, rest) = address.split_once("://").unwrap_or(("", address));
    let host = rest.find('/').unwrap_or(rest.len());
    let rest = rest[..host].rfind('@').map_or(rest, |at| &rest[at + 1..]);
    if scheme.is_empty() { format!("{rest}{query}") } else { format!("{scheme}://{rest}{query}") }
}

/// Resolves the `Location` of a redirect (RFC 3986, 5.2).
fn resolve(url: &str, location: &str) -> String {
    let location = location.split('#').next().unwrap_or_default();
    let scheme = url.find("://").map_or(0, |at| at + 1);
    let host = scheme
        + url[scheme..]
            .trim_start_matches('/')
            .find('/')
            .map_or_else(|| url.len() - scheme, |at| at + 2);
    let path = url[..url.find('?').unwrap_or(url.len())].rfind('/').filter(|at| *at >= host);
    let kept = match location {
        _ if location.contains("://") => "",
        _ if location.starts_with("//") => &url[..scheme],
        _ if location.starts_with('/') => &url[..host],
        _ => &url[..path.map_or(host, |at| at + 1)],
    };
    let slash = if kept.len() == host && !location.starts_with('/') { "/" } else { "" };
    format!("{kept}{slash}{location}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redacted_url_has_no_secrets() {
        for (url, expected) in [
            ("https://token:secret@a.example/b/@c?access_token=secret", "https://a.example/b/@c?…"),
            ("http://a/b", "http://a/b"),
            ("nonsense", "nonsense"),
        ] {
            assert_eq!(redacted(url), expected);
        }
    }

    #[test]
    fn relative_location_is_resolved() {
        for (url, location, expected) in [
            ("http://a:1/b/c?d=/e", "https://x/y?z#f", "https://x/y?z"),
            ("https://a/b", "//x/y", "https://x/y"),
            ("http://a:1/b/c", "/y", "http://a:1/y"),
            ("http://a/b/c?d=/e", "y", "http://a/b/y"),
            ("http://a", "y", "http://a/y"),
            ("http://a", "/y", "http://a/y"),
        ] {
            assert_eq!(resolve(url, location), expected, "{url} {location}");
        }
    }
}
