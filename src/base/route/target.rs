//! A request as routes see it, and the ways in which servers read its path.

use std::borrow::Cow;

use http::request::Parts;
use http::{HeaderMap, header};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::go_path;

/// Request, as a route sees it.
#[derive(Debug)]
pub struct Target<'a> {
    /// Host in lower case, without its port and its last dot.
    pub(super) host: Cow<'a, str>,
    /// Path without escapes of plain characters and of `/`, and without `.`, `..` and `//`.
    pub(super) path: Cow<'a, str>,
    /// Path as the client has sent it.
    sent: &'a str,
    /// Method in upper case, as some servers read it.
    pub(super) method: Cow<'a, str>,
    pub(super) headers: &'a HeaderMap,
}

/// Further ways in which a server may read a path.
#[derive(Debug)]
pub struct Readings<'a> {
    /// `%2F` is a part of a segment.
    pub segmented: Target<'a>,
    /// The path is not cleaned; or it is, and `\` separates segments, and `;` begins their parameters.
    pub unusual: [Target<'a>; 2],
    /// `true` if one of them has `..`.
    pub climbs: bool,
}

impl<'a> Target<'a> {
    /// Reads the head of a request.
    pub fn of(head: &'a Parts) -> Self {
        let named = head.headers.get(header::HOST).and_then(|host| host.to_str().ok());
        let named = named.unwrap_or_default();
        let end = named.rfind([':', ']']).filter(|at| named[*at..].starts_with(':'));
        let host = named[..end.unwrap_or(named.len())].trim_end_matches('.');
        let is_lower = !host.bytes().any(|byte| byte.is_ascii_uppercase());
        let method = head.method.as_str();
        let has_lower = method.bytes().any(|byte| byte.is_ascii_lowercase());
        Self {
            host: if is_lower { host.into() } else { host.to_ascii_lowercase().into() },
            path: normal_path(head.uri.path()),
            sent: head.uri.path(),
            method: if has_lower { method.to_ascii_uppercase().into() } else { method.into() },
            headers: &head.headers,
        }
    }

    /// Returns the host in lower case, without its port.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the path that routes see.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns the labels of the host and the segments of the path.
    pub fn words(&self) -> impl Iterator<Item = &str> {
        self.host.split('.').chain(self.path.split('/')).filter(|word| !word.is_empty())
    }

    /// Returns the other readings, unless all servers agree on the path.
    pub fn readings(&self) -> Option<Readings<'_>> {
        let Cow::Owned(_) = self.path else { return None };
        let with = |path: String| Target {
            host: self.host().into(),
            path: path.into(),
            method: (&*self.method).into(),
            ..*self
        };
        let as_sent = decoded(self.sent, b"");
        let loose = decoded(self.sent, b"/\\;").replace('\\', "/");
        let segments: Vec<_> =
            loose.split('/').map(|segment| segment.split(';').next().unwrap_or_default()).collect();
        Some(Readings {
            segmented: with(cleaned(&as_sent)),
            unusual: [with(as_sent), with(cleaned(&segments.join("/")))],
            climbs: segments.contains(&".."),
        })
    }
}

/// Returns a path as most servers understand it. It is borrowed only if all do.
pub(super) fn normal_path(path: &str) -> Cow<'_, str> {
    let is_odd = |pair: &[u8]| matches!(pair, [b'%', _] | [b'/', b'.' | b'/'] | [_, b';' | b'\\']);
    if path.is_ascii() && !path.as_bytes().windows(2).any(is_odd) {
        return path.into();
    }
    cleaned(&decoded(path, b"/")).into()
}

/// Replaces the escapes of plain characters, and of those in `more`. The others get one spelling.
fn decoded(path: &str, more: &[u8]) -> String {
    let path = escaped(path);
    let mut parts = path.split('%');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    let is_plain =
        |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) || more.contains(&byte);
    for part in parts {
        match part.get(..2).and_then(|hex| u8::from_str_radix(hex, 16).ok()) {
            Some(byte) if is_plain(byte) => {
                plain.push(byte.into());
                plain.push_str(&part[2..]);
            }
            Some(_) => plain.extend(["%", &part[..2].to_ascii_uppercase(), &part[2..]]),
            None => plain.extend(["%", part]),
        }
    }
    plain
}

/// Removes `.`, `..` and `//`.
fn cleaned(path: &str) -> String {
    let mut clean = go_path::clean(path);
    if clean != "/" && matches!(path.rsplit('/').next(), Some("" | "." | "..")) {
        clean.push('/');
    }
    clean
}

/// Escapes spaces and all that is not ASCII, as clients do in a path.
pub(super) fn escaped(path: &str) -> String {
    const SPACE: &AsciiSet = &CONTROLS.add(b' ');
    utf8_percent_encode(path, SPACE).to_string()
}
