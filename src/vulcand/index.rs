//! Finds the rules that a request matches, in a time that does not grow with their number.
//!
//! Each rule is filed under one word that all its requests have: a label of the host or a segment of the
//! path. Only rules without such a word are tried for every request.

#![expect(
    clippy::disallowed_types,
    reason = "a tree is slow with many routes, and no result has the map's order"
)]

use std::collections::{BTreeMap, BTreeSet, HashMap};

use base::route::{Rank, Route, Rule, Target};

/// Writer of a route. Among equal routes, the last one here wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Writer {
    /// Anybody who may list an instance of a service.
    #[default]
    Instance,
    /// fleet, for a deployed service.
    Fleet,
    /// The owner, in vulcand's directory.
    Owner,
}

/// Claim of a route to the requests that others match too.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Claim {
    pub(crate) priority: i64,
    pub(crate) writer: Writer,
}

#[derive(Debug)]
pub(crate) struct Filed<T> {
    rule: Rule,
    rank: (i64, Rank, Writer),
    id: String,
    pub(crate) value: T,
}

impl<T> Filed<T> {
    /// Returns its place among the rules that match a request. The greatest wins.
    pub(crate) fn order(&self) -> ((i64, Rank, Writer), &str) {
        (self.rank, &self.id)
    }
}

/// Route with a rule that never gets a request.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Hidden<'a> {
    pub(crate) id: &'a str,
    pub(crate) winner: &'a str,
    /// `true` if both rules match the same requests.
    pub(crate) is_same: bool,
}

/// Routes, each with an id and a value.
#[derive(Debug)]
pub(crate) struct Index<T> {
    by_word: HashMap<Box<str>, Vec<Filed<T>>>,
    /// Rules without a word.
    wordless: Vec<Filed<T>>,
    /// Words under which the rules of a route are filed, by its id.
    words: BTreeMap<String, Vec<Option<Box<str>>>>,
}

impl<T> Default for Index<T> {
    fn default() -> Self {
        Self { by_word: HashMap::new(), wordless: Vec::new(), words: BTreeMap::new() }
    }
}

impl<T: Clone> Index<T> {
    pub(crate) fn remove(&mut self, id: &str) {
        for word in self.words.remove(id).unwrap_or_default() {
            let filed = word.as_ref().and_then(|word| self.by_word.get_mut(word));
            let filed = filed.unwrap_or(&mut self.wordless);
            filed.retain(|filed| filed.id != id);
            if let Some(word) = word.filter(|_| filed.is_empty()) {
                self.by_word.remove(&word);
            }
        }
    }

    /// Adds a route, or replaces the one with this id.
    pub(crate) fn set(&mut self, id: &str, route: &Route, claim: Claim, value: &T) {
        self.remove(id);
        for rule in &route.0 {
            let rarest =
                rule.words().min_by_key(|word| self.by_word.get(*word).map_or(0, Vec::len));
            self.words.entry(id.to_owned()).or_default().push(rarest.map(Box::from));
            let filed = match rarest {
                Some(word) => {
                    self.by_word.entry(word.into()).or_insert_with(|| Vec::with_capacity(1))
                }
                None => &mut self.wordless,
            };
            let rank = (claim.priority, rule.rank(), claim.writer);
            filed.push(Filed { rule: rule.clone(), rank, id: id.to_owned(), value: value.clone() });
        }
    }

    /// Returns the matching rule that wins.
    pub(crate) fn find(&self, target: &Target<'_>) -> Option<&Filed<T>> {
        let matching = self.filed_under(target.words()).filter(|filed| filed.rule.matches(target));
        matching.max_by_key(|filed| filed.order())
    }

    /// Returns the routes with a rule whose requests all go to another one.
    pub(crate) fn hidden(&self) -> BTreeSet<Hidden<'_>> {
        let all = self.by_word.values().flatten().chain(&self.wordless);
        let hidden = all.filter_map(|own| {
            let above =
                self.filed_under(own.rule.words()).filter(|other| other.order() > own.order());
            let winner = above
                .filter(|other| other.rule.covers(&own.rule))
                .max_by_key(|other| other.order())?;
            let is_same = own.rule.covers(&winner.rule);
            (winner.id != own.id).then_some(Hidden { id: &own.id, winner: &winner.id, is_same })
        });
        hidden.collect()
    }

    fn filed_under(
        &self,
        words: impl Iterator<Item = impl AsRef<str>>,
    ) -> impl Iterator<Item = &Filed<T>> {
        words.filter_map(|word| self.by_word.get(word.as_ref())).flatten().chain(&self.wordless)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn find(index: &Index<usize>, host: &str, path: &str) -> Option<usize> {
        let head = http::Request::get(path).header("host", host).body(()).unwrap().into_parts().0;
        index.find(&Target::of(&head)).map(|filed| filed.value)
    }

    fn index_of(routes: impl IntoIterator<Item = String>) -> Index<usize> {
        let mut index = Index::default();
        for (at, route) in routes.into_iter().enumerate() {
            index.set(&at.to_string(), &Route::parse(&route).unwrap(), Claim::default(), &at);
        }
        index
    }

    #[test]
    fn strictest_route_wins() {
        let routes = [
            "Host(`a.example`) && Path(`/api/x`)",
            "Host(`a.example`) && PathRegexp(`/api/.*`)",
            "Host(`a.example`)",
            "Host(`<any>.example`)",
            "Path(`/api/y`)",
            "PathRegexp(`/.*`)",
        ];
        let mut index = index_of(routes.map(String::from));
        let requests = [
            ("a.example", "/api/x"),
            ("a.example", "/api/y"),
            ("a.example", "/"),
            ("b.example", "/api/y"),
            ("other", "/api/y"),
            ("other", "/"),
        ];
        assert_eq!(
            requests.map(|(host, path)| find(&index, host, path).unwrap()),
            [0, 1, 2, 3, 4, 5]
        );
        index.remove("0");
        assert_eq!(find(&index, "a.example", "/api/x"), Some(1));
    }

    #[test]
    fn similar_routes_do_not_share_a_word() {
        let index = index_of((0..3000).map(|number| match number % 3 {
            0 => format!("Host(`www.h{number}.example`)"),
            1 => format!("Host(`api.example`) && PathRegexp(`/v1/s{number}/.*`)"),
            _ => format!("Path(`/users/<id>/p{number}`)"),
        }));
        assert_eq!(index.by_word.values().map(Vec::len).max(), Some(1));
        assert_eq!(find(&index, "api.example", "/v1/s1501/x"), Some(1501));
    }

    const HOSTS: &[&str] =
        &["HostRegexp(`.*`)", "Host(`*`)", "Host(`a.example`)", "Host(`*.example`)"];
    const CATCH_ALLS: &[&str] = &[
        "PathRegexp(`/.*`)",
        "PathRegexp(`^/`)",
        "PathRegexp(`^/.*$`)",
        "PathRegexp(`(?i)^(/[^/]*)+$`)",
        "PathPrefix(`/`)",
        "Path(`/*`)",
        "Path(`/<path:all>`) && MethodRegexp(`.+`)",
        "PathRegexp(`/`) && PathRegexp(`/.*`)",
    ];
    const NARROW: &str = concat!(
        r"PathRegexp\(`(\(\?i\))?\^?/?(a|\(a\|b\)|\[ab\]\+|\\\.x)(/|\(/\|\$\)|\$|\.\*)?`\)|",
        r"Path\(`(/(a|<id>|<n>\.x|\*)){0,1}/(a|<id>|)`\)|PathPrefix\(`/a/?`\)|Method\(`GET`\)",
    );

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 300, ..Default::default() })]

        #[test]
        fn catch_all_takes_no_request_from_a_narrower_route(
            host in select(HOSTS),
            narrow in prop::collection::vec(NARROW, 1..4),
            catch_all in select(CATCH_ALLS),
            paths in prop::collection::vec(r"(/(a|A|b|a\.x)){0,2}/(a|b\.x|)", 8),
        ) {
            let routes: Vec<_> = narrow.iter().map(|route| format!("{host} && {route}")).collect();
            let mut index = index_of(routes);
            let before: Vec<_> = paths.iter().map(|path| find(&index, "a.example", path)).collect();
            // Its id is the last one, which wins among equals.
            let wide = Route::parse(&format!("{host} && {catch_all}")).unwrap();
            index.set("z", &wide, Claim::default(), &9);
            for (path, before) in paths.iter().zip(before) {
                prop_assert_eq!(find(&index, "a.example", path), before.or(Some(9)), "{}", path);
            }
        }
    }
}
