//! Routes of vulcand, such as ``Host(`shop.example`) && PathRegexp(`^/api/`)``. fleet checks those of
//! its services.
//!
//! ```text
//!   text ─▶ expression ─▶ Route: rules joined by `||` ─▶ Rule: tests joined by `&&` ─▶ pattern ◀─ target
//! ```
//! **Not here:** the choice among many routes, which is in the crate `vulcand`.

pub mod expression;
pub mod options;
mod pattern;
mod target;

use http::HeaderName;

use crate::route::expression::{Call, Constant, Expression};
use crate::route::pattern::Pattern;
pub use crate::route::pattern::{below, regex};
pub use crate::route::target::{Readings, Target};
use crate::route::target::{escaped, normal_path};

/// Most rules of a route, after its parentheses are multiplied out.
const RULES_MAX: usize = 2048;

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Host,
    Path,
    Method,
    Header(HeaderName),
}

impl Part {
    /// Returns values that have nothing in common. A pattern that matches them all counts as a catch-all.
    const fn samples(&self) -> &'static [&'static str] {
        match self {
            Self::Host => &["a", "192.0.2.1", "bcdefghijklm-nopqrstuvwxyz.example"],
            Self::Path => &["/", "/a", "/Z9/x.y_~/%20-bcdefghijklmnopqrstuvwz/"],
            Self::Method => &["GET", "DELETE", "MKCOL"],
            Self::Header(_) => &["", "a", "Z 9"],
        }
    }
}

#[derive(Debug, Clone)]
struct Test {
    part: Part,
    pattern: Pattern,
    /// [`Pattern::strictness`], or 0 for a catch-all.
    strictness: usize,
}

impl Test {
    fn new(part: Part, pattern: Pattern) -> Self {
        let takes_all = part.samples().iter().all(|sample| pattern.matches(sample));
        Self { strictness: if takes_all { 0 } else { pattern.strictness() }, part, pattern }
    }
}

/// Rank among rules that match the same request; the greatest wins. It is the strictness of the host, then that
/// of the path, then the number of tests. A catch-all adds nothing to it.
pub type Rank = (usize, usize, usize);

/// Tests that a request must all pass.
#[derive(Debug, Clone)]
pub struct Rule(Vec<Test>);

impl Rule {
    /// Returns `true` if the request passes.
    pub fn matches(&self, target: &Target<'_>) -> bool {
        self.0.iter().all(|Test { part, pattern, .. }| {
            pattern.matches(match part {
                Part::Host => &target.host,
                Part::Path => &target.path,
                Part::Method => &target.method,
                Part::Header(name) => {
                    target.headers.get(name).and_then(|it| it.to_str().ok()).unwrap_or_default()
                }
            })
        })
    }

    pub fn rank(&self) -> Rank {
        let of = |part| self.narrowing().filter(move |test| test.part == part);
        let sum = |part| of(part).map(|test| test.strictness).sum();
        (sum(Part::Host), sum(Part::Path), self.narrowing().count())
    }

    fn narrowing(&self) -> impl Iterator<Item = &Test> {
        self.0.iter().filter(|test| test.strictness > 0)
    }

    /// Returns `true` if it is certain to match each request that `other` matches.
    pub fn covers(&self, other: &Self) -> bool {
        self.narrowing().all(|own| {
            other.0.iter().any(|test| test.part == own.part && own.pattern.covers(&test.pattern))
        })
    }

    /// Returns its host, if only one matches.
    pub fn host(&self) -> Option<&str> {
        let mut hosts = self.0.iter().filter(|test| test.part == Part::Host);
        hosts.find_map(|test| test.pattern.only_value())
    }

    /// Returns its host as DNS and certificates write it: one name, or one such as `*.shop.example`.
    pub fn name(&self) -> Option<String> {
        let mut hosts = self.0.iter().filter(|test| test.part == Part::Host);
        let wildcard = hosts.find_map(|test| test.pattern.after_wildcard());
        self.host().map(str::to_owned).or_else(|| Some(format!("*{}", wildcard?)))
    }

    /// Returns some of the [`Target::words`] of every request that passes.
    pub fn words(&self) -> impl Iterator<Item = &str> {
        self.0.iter().flat_map(|Test { part, pattern, .. }| match part {
            Part::Host => pattern.words('.'),
            Part::Path => pattern.words('/'),
            Part::Method | Part::Header(_) => Vec::new(),
        })
    }
}

/// Rules of which a request must pass one.
#[derive(Debug, Clone)]
pub struct Route(pub Vec<Rule>);

impl Route {
    pub fn parse(text: &str) -> Result<Self, String> {
        rules(Expression::parse(text, choices)?).map(Self)
    }

    /// Returns `true` if the request passes a rule.
    pub fn matches(&self, target: &Target<'_>) -> bool {
        self.0.iter().any(|rule| rule.matches(target))
    }

    /// Returns the [`Rule::name`] of each rule that has one.
    pub fn names(&self) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(Rule::name)
    }

    /// Returns `true` if both have a rule for the same requests.
    pub fn clashes(&self, other: &Self) -> bool {
        self.0.iter().any(|own| other.0.iter().any(|rule| own.covers(rule) && rule.covers(own)))
    }
}

/// Multiplies the parentheses out.
fn rules(expression: Expression<Vec<Test>>) -> Result<Vec<Rule>, String> {
    let limited = |count: usize| {
        let too_many = || format!("it has more than {RULES_MAX} alternatives");
        (count <= RULES_MAX).ok_or_else(too_many)
    };
    match expression {
        Expression::Term(tests) => Ok(tests.into_iter().map(|test| Rule(vec![test])).collect()),
        Expression::Any(parts) => parts.into_iter().try_fold(Vec::new(), |mut all, part| {
            all.extend(rules(part)?);
            limited(all.len()).map(|()| all)
        }),
        Expression::All(parts) => {
            parts.into_iter().try_fold(vec![Rule(Vec::new())], |all, part| {
                let more = rules(part)?;
                let tests = all.first().map_or(0, |rule| rule.0.len()).max(1);
                limited(all.len() * more.len() * tests)?;
                let both = |own: &Rule, other: &Rule| Rule([&own.0[..], &other.0[..]].concat());
                Ok(all
                    .iter()
                    .flat_map(|own| more.iter().map(move |other| both(own, other)))
                    .collect())
            })
        }
    }
}

/// Returns the tests of a call, of which a request must pass one.
fn choices(Call { name, arguments, comparison }: Call) -> Result<Vec<Test>, String> {
    let kind = if name == "PathPrefix" { "Path" } else { name.trim_suffix("Regexp") };
    let texts = arguments.iter().map(|argument| match argument {
        Constant::Text(text) if comparison.is_none() => Some(text.as_str()),
        Constant::Text(_) | Constant::Number(_) => None,
    });
    let texts = texts.collect::<Option<Vec<_>>>().unwrap_or_default();
    let (part, texts) = match (kind, &texts[..]) {
        ("Host", [_, ..]) if kind == name => {
            (Part::Host, texts.iter().flat_map(|list| list.split(',')).map(str::trim).collect())
        }
        ("Host", [_, ..]) => (Part::Host, texts.clone()),
        ("Path", [_, ..]) => (Part::Path, texts.clone()),
        ("Method", [_, ..]) => (Part::Method, texts.clone()),
        ("Header", [header, text]) => {
            let header =
                header.parse().map_err(|_| format!("{header:?} is not a name of a header"))?;
            (Part::Header(header), vec![*text])
        }
        ("Host" | "Path" | "Method", _) => return Err(format!("`{name}` takes texts")),
        ("Header", _) => return Err(format!("`{name}` takes two texts")),
        _ => {
            let known = "`Host`, `Path`, `Method` and `Header`, each also with `Regexp` at its end";
            return Err(format!("`{name}` is none of `PathPrefix`, {known}"));
        }
    };
    let test = |text| Ok(Test::new(part.clone(), pattern(&name, text)?));
    texts.into_iter().map(test).collect()
}

fn pattern(function: &str, text: &str) -> Result<Pattern, String> {
    match function {
        "Host" if text.rsplit_once(':').is_some_and(|it| it.1.parse::<u16>().is_ok()) => {
            Err("`Host` has no port; the `Scope` of a listener tells ports apart".to_owned())
        }
        "Host" if text == "*" => Pattern::template("<path:any>", b'.'),
        "Host" => Pattern::template(&ascii_host(text)?.replace('*', "<any>"), b'.'),
        "Path" | "PathPrefix" if !text.starts_with(['/', '<']) => {
            Err(format!("`{function}` begins with `/`"))
        }
        "Path" => {
            let path = normal_path(&escaped(text)).replace("**", "<path:any>");
            let path =
                path.strip_suffix('*').map_or(path.clone(), |start| format!("{start}<path:any>"));
            Pattern::template(&path.replace('*', "<any>"), b'/')
        }
        "PathPrefix" if text.contains(['<', '*', '{']) => {
            Err("`PathPrefix` takes a fixed text; `Path` has placeholders".to_owned())
        }
        "PathPrefix" => Ok(Pattern::Prefix(normal_path(&escaped(text)).into_owned())),
        "PathRegexp" => Pattern::regex(&escaped_outside_classes(text)),
        "Method" if !text.contains('<') => Pattern::template(&text.to_ascii_uppercase(), b'/'),
        "Method" | "Header" => Pattern::template(text, b'/'),
        "HostRegexp" if text.contains(|it: char| it.is_ascii_uppercase()) => {
            Pattern::regex(&format!("(?i){text}"))
        }
        _ => Pattern::regex(text),
    }
}

/// Returns the wildcard that covers a name: `*.shop.example` for `www.shop.example`.
pub fn wildcard_of(name: &str) -> Option<String> {
    name.split_once('.').map(|(_, rest)| format!("*.{rest}"))
}

/// Returns a host as clients send it.
pub fn ascii_host(text: &str) -> Result<String, String> {
    let label = |label: &str| {
        if label.is_ascii() {
            return Ok(label.to_ascii_lowercase());
        }
        let ascii = idna::domain_to_ascii(label).ok().filter(|_| !label.contains(['<', '*']));
        ascii.ok_or_else(|| format!("{label:?} is not a part of a hostname"))
    };
    let labels: Result<Vec<_>, String> = text.trim_end_matches('.').split('.').map(label).collect();
    Ok(labels?.join("."))
}

/// Escapes a regular expression like a path. In `[^ ]`, the escape of the space would be three other characters.
fn escaped_outside_classes(text: &str) -> String {
    let (mut result, mut is_in_class, mut is_quoted) = (String::new(), false, false);
    for character in text.chars() {
        match character {
            ' ' if is_in_class => result.push(' '),
            _ => result.push_str(&escaped(character.encode_utf8(&mut [0; 4]))),
        }
        if !is_quoted && matches!(character, '[' | ']') {
            is_in_class = character == '[';
        }
        is_quoted = !is_quoted && character == '\\';
    }
    result
}

#[cfg(test)]
mod tests {
    use http::request::Parts;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn head(host: &str, path: &str) -> Parts {
        http::Request::get(path).header("host", host).body(()).unwrap().into_parts().0
    }

    #[test]
    fn routes_match_each_spelling_of_a_request() {
        for (route, host, path, matches) in [
            (r#"Host("A.example") && Path("/x")"#, "a.EXAMPLE.:80", "/x?y", true),
            ("Host(`[::1]`)", "[::1]:80", "/", true),
            ("HostRegexp(`^API[.]`)", "api.example", "/", true),
            ("Host(`a`) || Host(`b`) && Path(`/b`)", "b", "/a", false),
            ("Host(`a`) || (Host(`b`) && Path(`/b`))", "a", "/a", true),
            ("Path(`/<int:n>/<path:rest>`)", "a", "/12/x/y", true),
            ("Path(`/<int:n>/<path:rest>`)", "a", "/x/y", false),
            ("PathRegexp(`^/admin/`)", "a", "/public/../%61dmin//x", true),
            ("PathRegexp(`^/public/`)", "a", "/public/%2e%2e%2fadmin", false),
            ("Path(`/a%20b/.well`)", "a", "/a%20b/.well", true),
            ("Path(`/`)", "a", "/x/..", true),
            ("Path(`/x/`)", "a", "/x//y/..", true),
            ("Host(`*.a.example`)", "www.a.example", "/", true),
            ("Host(`*.a.example`)", "a.example", "/", false),
            ("Host(`a.example.`)", "a.example", "/", true),
            ("Host(`a, b`, `c`) && (Path(`/x`) || Path(`/y`))", "b", "/y", true),
            ("Host(`Bücher.example`)", "xn--bcher-kva.example", "/", true),
            ("Host(`<stage>-api.example`)", "my-test-api.example", "/", true),
            ("Path(`/api/*`)", "a", "/api/users/1", true),
            ("Path(`/files/<name>.json`)", "a", "/files/a.b.json", true),
            ("Path(`/files/*.json`)", "a", "/files/a/b.json", false),
            ("Path(`/v2/<path:image>/tags`)", "a", "/v2/team/app/tags", true),
            ("PathRegexp(`^/[^ ]+$`)", "a", "/page20", true),
            ("PathPrefix(`/api`)", "a", "/api", true),
            ("PathPrefix(`/api`)", "a", "/api/x", true),
            ("PathPrefix(`/api`)", "a", "/api-docs", false),
            ("Path(`/café au%2dlait`) && Method(`get`)", "a", "/caf%c3%A9%20au-lait", true),
        ] {
            let found = Route::parse(route).unwrap().matches(&Target::of(&head(host, path)));
            assert_eq!(found, matches, "{route} with {host}{path}");
        }
    }

    #[test]
    fn only_a_whole_first_label_is_a_wildcard_of_dns() {
        let text = "Host(`A.example`, `*.b.example`, `<pr>.c.example`, `pr-*.d`, `x.*.e`, `*`) || HostRegexp(`f`)";
        let names: Vec<_> = Route::parse(text).unwrap().names().collect();
        assert_eq!(names, ["a.example", "*.b.example", "*.c.example"]);
    }

    #[test]
    fn mistakes_are_named() {
        let deep = format!("{}Host(`a`)", "(".repeat(100));
        for (route, cause) in [
            ("", "a function is missing at the end"),
            ("Host(shop)", "a text in backticks is missing before \"shop)\""),
            ("Host(`a`) Path(`/`)", "`&&` or `||` is missing"),
            ("Hosts(`a`)", "`Hosts` is none of"),
            ("Host(`a:80`)", "has no port"),
            ("Header(`a`)", "takes two texts"),
            ("PathRegexp(`(`)", "unclosed group"),
            ("PathPrefix(`/api/*`)", "a fixed text"),
            (&["Host(`a`, `b`)"; 12].join(" && "), "more than 2048 alternatives"),
            (&deep, "16 levels"),
        ] {
            let why = Route::parse(route).unwrap_err();
            assert!(why.contains(cause), "{route}: {why}");
        }
    }

    #[test]
    fn fixed_start_ranks_before_other_fixed_text() {
        for (wider, narrower) in [
            (".*/download/.*", "^/admin"),
            (r"\.jpeg$", "^/a/"),
            ("^/app/", "^/app/admin(/|$)"),
            ("^/app/", "(?i)^/app/(admin|staff)"),
            ("^/app/", "^/app/[0-9]+/admin"),
            ("^/.+", r"\.php$"),
        ] {
            let rank = |text| Route::parse(&format!("PathRegexp(`{text}`)")).unwrap().0[0].rank();
            assert!(rank(wider) < rank(narrower), "{wider} and {narrower}");
        }
    }

    #[test]
    fn same_requests_clash_in_any_spelling() {
        for (one, other, clashes) in [
            ("Host(`a`)", "PathRegexp(`/.*`) && Host(`b`, `A`)", true),
            ("Path(`/api/*`)", "PathRegexp(`^/api/`)", true),
            ("PathPrefix(`/api/`)", "PathRegexp(`^/api/`)", true),
            ("PathPrefix(`/api`)", "PathRegexp(`^/api`)", false),
            ("Host(`a`)", "Host(`a`) && Method(`GET`)", false),
        ] {
            let [route, other] = [one, other].map(|text| Route::parse(text).unwrap());
            assert_eq!(route.clashes(&other), clashes, "{one}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 3000, ..Default::default() })]

        #[test]
        fn shortcuts_agree_with_the_engine(text in r"\^?([ab/]{1,3}[?*+|$]?|\.\*){0,3}", path in "(/[ab]{1,2}){1,4}/?") {
            let route = Route::parse(&format!("PathRegexp(`{text}`)")).unwrap();
            let head = head("", &path);
            let target = Target::of(&head);
            prop_assert_eq!(route.matches(&target), regex(&text).unwrap().is_match(path.as_bytes()));
            let has_words = route.0[0].words().all(|word| target.words().any(|it| it == word));
            prop_assert!(has_words || !route.matches(&target));
        }

        #[test]
        fn no_text_ends_the_parser(text in r#"(Host|PathRegexp|Header|[(),`"\\<>é1. ]|&&|\|\|){0,12}"#) {
            prop_assert!(Route::parse(&text).map_or(true, |route| !route.0.is_empty()));
        }
    }
}
