//! Sets headers, and removes the start of a path.

use std::collections::BTreeMap;

use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Uri};

use crate::error::ObjectError;
use crate::proxy::header_value;
use crate::wire::middlewares;
use base::route::{Target, below, options};

const PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// Headers to set. An empty value removes one.
#[derive(Debug)]
pub(super) struct Headers(Vec<(HeaderName, HeaderValue)>);

impl Headers {
    pub(super) fn new(
        field: &'static str,
        all: &BTreeMap<String, String>,
    ) -> Result<Self, ObjectError> {
        let headers = all.iter().map(|(name, value)| options::header(name, value));
        headers.collect::<Result<_, _>>().map(Self).map_err(ObjectError::inside(field))
    }

    pub(super) fn apply(&self, headers: &mut HeaderMap) {
        for (name, value) in &self.0 {
            // Some servers read `_` as `-`.
            let is_twin = |other: &&HeaderName| {
                other.as_str().contains('_') && other.as_str().replace('_', "-") == name.as_str()
            };
            for twin in headers.keys().filter(is_twin).cloned().collect::<Vec<_>>() {
                headers.remove(twin);
            }
            if value.is_empty() {
                headers.remove(name);
            } else {
                headers.insert(name, value.clone());
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct StripPrefix(String, HeaderValue);

impl StripPrefix {
    pub(super) fn new(settings: &middlewares::StripPrefix) -> Result<Self, ObjectError> {
        let prefix = options::prefix(&settings.prefix).map_err(ObjectError::inside("Prefix"))?;
        header_value("Prefix", &prefix).map(|value| Self(prefix, value))
    }

    /// Leaves a request alone whose path begins otherwise.
    pub(super) fn apply(&self, head: &mut Parts) {
        if let Some(uri) = self.rest(head) {
            head.uri = uri;
            head.headers.insert(PREFIX, self.1.clone());
        }
    }

    /// A path with an unusual spelling of the prefix is cleaned first, as it was for its route.
    fn rest(&self, head: &Parts) -> Option<Uri> {
        let target = Target::of(head);
        let readings = target.readings();
        let cleaned = readings.as_ref().map(|readings| readings.segmented.path());
        let mut paths = [head.uri.path()].into_iter().chain(cleaned).chain([target.path()]);
        let rest = paths.find_map(|path| below(path, &self.0))?;
        let path = if rest.is_empty() { "/" } else { rest };
        head.uri
            .query()
            .map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"))
            .parse()
            .ok()
    }
}
