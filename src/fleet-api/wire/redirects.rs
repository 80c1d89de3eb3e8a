//! The values of `Redirect=` and `RedirectRegex=`, and the search for redirects that loop. Pure.

use http::{Request, Uri, header};
use regex::bytes::Regex;

use crate::wire::service::is_dns_name;
use base::route::{Rule, Target, ascii_host, options};
use rpc::balancers::{Frontend, Redirect};

/// Redirects in a row that count as a loop. Browsers give up after twenty.
const HOPS_MAX: usize = 10;
const ADDRESSES_FORM: &str = "write `FROM TO` without a query, as in `www.shop.example shop.example` or `shop.example/blog https://blog.example`";

/// Splits a value into its two words, and `true` unless a third one makes it temporary.
fn words(value: &str) -> Option<(&str, &str, bool)> {
    match value.split_whitespace().collect::<Vec<_>>()[..] {
        [from, to] | [from, to, "permanent"] => Some((from, to, true)),
        [from, to, "temporary"] => Some((from, to, false)),
        _ => None,
    }
}

/// Splits `HOST/PATH`. The path is empty, or has no last `/`.
fn address(text: &str) -> Option<(String, String)> {
    let (host, path) = text.split_at(text.find('/').unwrap_or(text.len()));
    let path = if path.trim_matches('/').is_empty() {
        String::new()
    } else {
        options::prefix(path).ok()?
    };
    (!path.contains('`')).then_some((ascii_host(host).ok()?, path))
}

/// Returns the route for `FROM TO`. The rest of the path and the query stay, and so do scheme and port unless `TO` is a URL.
pub(super) fn of_addresses(value: &str) -> Result<Frontend, String> {
    let parsed = || {
        let (from, to, is_permanent) = words(value)?;
        let (host, path) = address(from).filter(|(host, _)| is_dns_name(host.trim_prefix("*.")))?;
        let (scheme, to) =
            to.split_once("://").map_or((None, to), |(scheme, rest)| (Some(scheme), rest));
        let (new_host, new_path) = address(to)?;

        let name = new_host
            .rsplit_once(':')
            .filter(|(_, port)| scheme.is_some() && port.parse::<u16>().is_ok());
        is_dns_name(name.map_or(&new_host, |(name, _)| name)).then_some(())?;
        let site = match scheme {
            None => format!("${{1}}://{new_host}${{2}}"),
            Some(scheme @ ("http" | "https")) => format!("{scheme}://{new_host}"),
            Some(_) => return None,
        };
        // The root of a host goes to just the path that `TO` has.
        let is_to_page = path.is_empty() && !new_path.is_empty() && !to.ends_with('/');
        let (rest, groups) =
            if is_to_page { (r"(?:/?(\?.*)?|(/.*))", "${3}${4}") } else { ("([/?].*)?", "${3}") };
        let redirect = Redirect {
            pattern: format!("^(https?)://[^/:]*(:[0-9]+)?{}{rest}$", regex::escape(&path)),
            replacement: format!("{site}{}{groups}", new_path.replace('$', "$$")),
            is_permanent,
        };

        let prefix = if path.is_empty() { path } else { format!(" && PathPrefix(`{path}`)") };
        let route = Frontend::plain(format!("Host(`{host}`){prefix}"));
        (!route.rules().is_empty() && !redirect.replacement.contains("{{")).then(|| Frontend {
            redirects: vec![redirect],
            only_redirects: true,
            ..route
        })
    };
    parsed().ok_or_else(|| ADDRESSES_FORM.to_owned())
}

/// Parses `PATTERN REPLACEMENT`.
pub fn of_regex(value: &str) -> Result<Redirect, String> {
    let (pattern, replacement, is_permanent) =
        words(value).ok_or("write `PATTERN REPLACEMENT`, and `temporary` after them if it is")?;
    base::route::regex(pattern)?;
    if replacement.contains("{{") || replacement.contains(char::is_control) {
        return Err("the replacement cannot have `{{` or a control character".to_owned());
    }

    // The balancer would match such a pattern against the path alone.
    if pattern.trim_start_matches("(?i)").starts_with("^/") {
        return Err("the pattern is for a whole URL, and so cannot begin with `^/`".to_owned());
    }
    Ok(Redirect { pattern: pattern.to_owned(), replacement: replacement.to_owned(), is_permanent })
}

/// Redirects without an end.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the redirects loop: {} and so on", .0.join(" to "))]
pub struct Loop(Vec<String>);

/// Route in the form that a request meets.
struct Compiled<'a> {
    route: &'a Frontend,
    rules: Vec<Rule>,
    patterns: Vec<Regex>,
}

/// Follows the redirects of one service through the routes of `all`, which include its own. It tries the root of each host,
/// and the fixed part of each target.
pub fn find_loop<'a>(own: &Frontend, all: impl IntoIterator<Item = &'a Frontend>) -> Option<Loop> {
    let mut starts = Vec::new();
    for (_, route) in own.routes().filter(|(_, route)| !route.redirects.is_empty()) {
        let hosts = route
            .rules()
            .into_iter()
            .filter_map(|rule| rule.name())
            .map(|name| format!("{}/", name.replace('*', "any")));
        let targets = route
            .redirects
            .iter()
            .filter_map(|it| Some(without_groups(&it.replacement).split_once("://")?.1.to_owned()));
        starts.extend(
            hosts
                .chain(targets)
                .flat_map(|rest| ["https", "http"].map(|scheme| format!("{scheme}://{rest}"))),
        );
    }
    starts.first()?;

    let compile = |(_, route): (_, &'a Frontend)| {
        let patterns = route.redirects.iter().filter_map(|it| base::route::regex(&it.pattern).ok());
        Compiled { route, rules: route.rules(), patterns: patterns.collect() }
    };
    let routes: Vec<_> = all.into_iter().flat_map(Frontend::routes).map(compile).collect();
    starts.into_iter().find_map(|start| {
        let way: Vec<_> = std::iter::successors(Some(start), |url| next(&routes, url))
            .take(HOPS_MAX + 1)
            .collect();
        (way.len() > HOPS_MAX).then(|| Loop(way.into_iter().take(3).collect()))
    })
}

fn without_groups(replacement: &str) -> String {
    let mut parts = replacement.split('$');
    let first = parts.next().unwrap_or_default();
    let rest = parts.map(|part| match part.split_once('}').filter(|_| part.starts_with('{')) {
        Some((_, after)) => after,
        None => part.trim_start_matches(|it: char| it.is_ascii_alphanumeric()),
    });
    [first].into_iter().chain(rest).collect()
}

/// Returns the URL to which a balancer sends a client.
fn next(routes: &[Compiled<'_>], url: &str) -> Option<String> {
    let uri: Uri = url.parse().ok()?;
    let host = uri.authority()?.as_str();
    let path = uri.path_and_query()?.as_str();
    let url = format!("{}://{host}{path}", uri.scheme_str()?);
    let (head, ()) = Request::get(path).header(header::HOST, host).body(()).ok()?.into_parts();

    let target = Target::of(&head);
    let rank = |one: &Compiled<'_>| {
        Some((
            one.route.priority,
            one.rules.iter().filter(|it| it.matches(&target)).map(Rule::rank).max()?,
        ))
    };
    let (_, Compiled { route, patterns, .. }) =
        routes.iter().filter_map(|one| Some((rank(one)?, one))).max_by_key(|(rank, _)| *rank)?;

    let mut results = patterns
        .iter()
        .zip(&route.redirects)
        .filter(|(pattern, _)| pattern.is_match(url.as_bytes()))
        .map(|(pattern, it)| {
            String::from_utf8_lossy(&pattern.replace_all(url.as_bytes(), it.replacement.as_bytes()))
                .into_owned()
        });
    // A pattern that changes nothing lets the request pass, if it has anywhere to go.
    results.find(|new| *new != url || route.only_redirects)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn service(redirects: &[&str]) -> Frontend {
        let further =
            redirects.iter().map(|value| ((*value).to_owned(), of_addresses(value).unwrap()));
        Frontend { further: further.collect(), ..Frontend::plain("Host(`a.example`)".to_owned()) }
    }

    #[test]
    fn rest_of_the_url_stays() {
        for (value, url, expected) in [
            (
                "WWW.a.example a.example",
                "http://www.a.example:8181/x?y=1",
                "http://a.example:8181/x?y=1",
            ),
            ("a.example b.example/x.html", "https://a.example/?y", "https://b.example/x.html?y"),
            ("a.example b.example/x", "https://a.example/y?z", "https://b.example/x/y?z"),
            ("a.example/old/ a.example/$1", "https://a.example/old/x", "https://a.example/$1/x"),
            (
                "a.example/old https://b.example:8443",
                "http://a.example:81/old?x",
                "https://b.example:8443?x",
            ),
            (
                "*.a.example a.example temporary",
                "https://b.a.example//evil.example",
                "https://a.example//evil.example",
            ),
        ] {
            let route = of_addresses(value).unwrap();
            let patterns = vec![base::route::regex(&route.redirects[0].pattern).unwrap()];
            assert_eq!(
                next(&[Compiled { rules: route.rules(), route: &route, patterns }], url).unwrap(),
                expected
            );
        }
        for value in [
            "a.example",
            "https://a b",
            "a b c",
            "a ftp://b",
            "a b:80",
            "a b/x?y",
            "a`)||Host(`b c",
            "a *.b",
        ] {
            assert!(of_addresses(value).is_err(), "{value}");
        }
    }

    #[test]
    fn loops_are_found_within_a_service_and_among_several() {
        let loops = |own: &[&str], other: &[&str]| {
            find_loop(&service(own), [&service(own), &service(other)]).is_some()
        };

        assert!(!loops(
            &["www.a.example a.example", "a.example/x a.example/y"],
            &["b.example www.a.example"]
        ));
        assert!(loops(&["b.example b.example"], &[]));
        assert!(loops(&["a.example/x a.example/x/y"], &[]));
        assert!(loops(&["b.example c.example"], &["c.example https://b.example"]));
    }

    #[test]
    fn pattern_that_matches_its_own_result_loops() {
        let loops = |value| {
            let own = Frontend {
                redirects: vec![of_regex(value).unwrap()],
                ..Frontend::plain("Host(`a.x`, `*.a.x`, `*.www.a.x`)".into())
            };
            find_loop(&own, [&own]).is_some()
        };

        assert!(!loops(r"^https://www\.(.*) https://${1}"));
        assert!(!loops("^https?://[^/]*/(.*) https://a.x/$1"));
        assert!(loops("^https://a.x/(.*) https://a.x/en/${1}"));
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1), cases: 300, ..ProptestConfig::default()
        })]

        #[test]
        fn accepted_value_has_a_pattern_that_compiles(value in r"[ab*.é]{1,3}(/[a$`%{(/é]{0,4})? (https://)?[ab]{1,2}(/[a${}/]{0,4})?") {
            if let Ok(route) = of_addresses(&value) {
                prop_assert!(base::route::regex(&route.redirects[0].pattern).is_ok());
                find_loop(&route, [&route]);
            }
        }
    }
}
