//! Changes the URL of a request, or sends the client to the changed one.

use http::{HeaderName, HeaderValue, StatusCode, Uri, header};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use regex::bytes::{Captures, Regex};

use crate::error::ObjectError;
use crate::middleware::Passing;
use crate::proxy::{Answer, header_value};
use crate::wire::middlewares;

/// The one action of Go's templates that a replacement may have, up to the name of the header.
const HEADER_ACTION: &str = ".Request.Header.Get";

/// Characters of a header that are escaped in a URL.
const NOT_IN_URLS: &AsciiSet =
    &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'<').add(b'>').add(b'`');

#[derive(Debug)]
enum Piece {
    /// Text, in which `$1` and `${name}` stand for groups.
    Text(String),
    Header(HeaderName),
}

#[derive(Debug)]
pub(super) struct Rewrite {
    regex: Regex,
    /// `true` if it begins with `^/`, and so is meant for the path.
    is_of_path: bool,
    replacement: Vec<Piece>,
    /// Status of its redirects; `None` if the server gets the new URL.
    redirect: Option<StatusCode>,
}

impl Rewrite {
    pub(super) fn new(settings: &middlewares::Rewrite) -> Result<Self, ObjectError> {
        if settings.rewrite_body {
            return Err(ObjectError::Unsupported("RewriteBody"));
        }
        header_value("Replacement", &settings.replacement)?;
        let mut replacement = Vec::new();
        let mut rest = settings.replacement.as_str();
        while let Some((before, after)) = rest.split_once("{{") {
            let action = after.split_once("}}").and_then(|(action, after)| {
                let name = action.trim().strip_prefix(HEADER_ACTION)?.trim();
                Some((name.trim_matches(['"', '`']).parse().ok()?, after))
            });
            let (name, after) = action.ok_or(ObjectError::UnknownAction)?;
            replacement.extend([Piece::Text(before.to_owned()), Piece::Header(name)]);
            rest = after;
        }
        replacement.push(Piece::Text(rest.to_owned()));
        let regex =
            base::route::regex(&settings.regexp).map_err(|why| ObjectError::Regex(why.into()))?;
        let is_of_path = settings.regexp.trim_start_matches("(?i)").starts_with("^/");

        let redirect = match (settings.redirect, settings.status_code) {
            (redirects, None) => redirects.then_some(StatusCode::FOUND),
            (true, Some(code @ (301..=303 | 307 | 308))) => StatusCode::from_u16(code).ok(),
            (_, Some(_)) => {
                return Err(ObjectError::Invalid(
                    "StatusCode",
                    "needs `Redirect`, and is 301, 302, 303, 307 or 308",
                ));
            }
        };
        Ok(Self { regex, is_of_path, replacement, redirect })
    }

    pub(super) fn before(&self, request: &mut Passing<'_>) -> Option<Answer> {
        let headers = &request.head.headers;
        let value = |name: &HeaderName| headers.get(name).map_or_default(HeaderValue::as_bytes);
        let target = request.head.uri.to_string();
        let site = [request.scheme.as_bytes(), b"://", value(&header::HOST)].concat();
        let old = [if self.is_of_path { &[][..] } else { &site }, target.as_bytes()].concat();
        let new = self.regex.replace_all(&old, |groups: &Captures<'_>| {
            let mut text = Vec::new();
            for piece in &self.replacement {
                match piece {
                    Piece::Text(with_groups) => groups.expand(with_groups.as_bytes(), &mut text),
                    Piece::Header(name) => {
                        text.extend(percent_encode(value(name), NOT_IN_URLS).flat_map(str::bytes));
                    }
                }
            }
            text
        });
        if *new == *old {
            return None;
        }
        // With the site before it, a new path such as `//other.example` cannot name another one.
        let is_path = self.is_of_path && new.starts_with(b"/");
        let new = [if is_path { &site } else { &[][..] }, &new].concat();
        let (Ok(uri), Ok(location)) = (Uri::try_from(&*new), HeaderValue::from_bytes(&new)) else {
            return Some(Answer::error(StatusCode::BAD_REQUEST, "the rewritten URL is not valid"));
        };
        if let Some(status) = self.redirect {
            return Some(Answer::redirect(status, location));
        }
        request.head.uri = crate::proxy::origin_form(&uri);
        None
    }
}
