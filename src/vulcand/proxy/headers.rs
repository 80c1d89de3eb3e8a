//! Headers that end at a proxy, and those that it adds.

use std::net::{IpAddr, SocketAddr};

use http::header::{self, Entry};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, Uri, Version};
use ipnet::IpNet;

use crate::error::ObjectError;
use crate::proxy::Answer;

pub(super) const FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(super) const PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const SERVER: HeaderName = HeaderName::from_static("x-forwarded-server");

/// Converts a setting that becomes a header.
pub(crate) fn header_value(setting: &str, text: &str) -> Result<HeaderValue, ObjectError> {
    HeaderValue::from_bytes(text.as_bytes())
        .map_err(|_| ObjectError::ControlCharacter(setting.to_owned()))
}

/// Returns the path and the query of a URL.
pub(crate) fn origin_form(uri: &Uri) -> Uri {
    let target = uri.path_and_query().filter(|target| target.as_str().starts_with('/')).cloned();
    let only_query = || format!("/?{}", uri.query()?).parse().ok();
    target.or_else(only_query).unwrap_or(PathAndQuery::from_static("/")).into()
}

/// Checks a request of any version, and turns it into one of HTTP/1.1 for a server. Returns `true` if it
/// asks for another protocol, such as WebSocket.
pub(super) fn normalize(head: &mut Parts, had_length: bool) -> Result<bool, Answer> {
    let bad = |cause| Err(Answer::error(StatusCode::BAD_REQUEST, cause));
    if head.method == Method::CONNECT {
        return Err(Answer::error(StatusCode::METHOD_NOT_ALLOWED, "CONNECT is not served"));
    }
    if let Some(authority) = head.uri.authority() {
        let Ok(host) = authority.as_str().try_into() else { return bad("the host is not valid") };
        head.headers.insert(header::HOST, host);
        head.uri = origin_form(&head.uri);
    }
    let mut hosts = head.headers.get_all(header::HOST).iter().map(HeaderValue::as_bytes);
    match (hosts.next(), hosts.next()) {
        (None, _) if head.version == Version::HTTP_10 => {}
        (Some(host), None) if is_host(host) => {}
        _ => return bad("a request must have one valid Host"),
    }
    if head.version == Version::HTTP_2 {
        join(&mut head.headers, header::COOKIE, b"; ");
    }
    let is_http11 = std::mem::replace(&mut head.version, Version::HTTP_11) == Version::HTTP_11;
    if !head.headers.keys().any(|name| is_hop_by_hop(name) || name == header::EXPECT) {
        return Ok(false);
    }
    let headers = &mut head.headers;
    let codings = || headers.get_all(header::TRANSFER_ENCODING).iter();
    if had_length && codings().next().is_some() {
        return bad("a request may not have both Content-Length and Transfer-Encoding");
    }
    if codings()
        .enumerate()
        .any(|(at, coding)| at > 0 || !coding.as_bytes().eq_ignore_ascii_case(b"chunked"))
    {
        return Err(Answer::error(
            StatusCode::NOT_IMPLEMENTED,
            "the only Transfer-Encoding is chunked",
        ));
    }
    let upgrade =
        headers.get(header::UPGRADE).filter(|list| is_http11 && may_upgrade(list)).cloned();
    // gRPC needs this.
    let takes_trailers =
        headers.get_all(header::TE).iter().any(|list| words(list).any(|word| word == "trailers"));
    // Only in HTTP/1.1 can hyper send the client `100 Continue`.
    if !is_http11
        || headers
            .get(header::EXPECT)
            .is_some_and(|value| !value.as_bytes().eq_ignore_ascii_case(b"100-continue"))
    {
        headers.remove(header::EXPECT);
    }
    remove_hop_by_hop(headers);
    if takes_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
    Ok(upgrade.map(|protocol| set_upgrade(headers, protocol)).is_some())
}

/// Returns the elements of a list in lower case.
fn words(list: &HeaderValue) -> impl Iterator<Item = String> {
    list.as_bytes()
        .split(|byte| *byte == b',')
        .map(|word| String::from_utf8_lossy(word.trim_ascii()).to_lowercase())
}

/// Returns `false` for protocols that carry further requests. Those would get past the routes.
fn may_upgrade(list: &HeaderValue) -> bool {
    words(list).all(|word| {
        !word.is_empty() && !["h2", "http", "tls"].iter().any(|start| word.starts_with(start))
    })
}

/// Checks that a client can get a response as the server has meant it.
pub(super) fn check_response<B>(
    response: &Response<B>,
    may_switch: bool,
) -> Result<(), &'static str> {
    let headers = response.headers();
    if response.status() == StatusCode::SWITCHING_PROTOCOLS
        && !(may_switch && headers.get(header::UPGRADE).is_none_or(may_upgrade))
    {
        return Err("the server has switched to a protocol that was not asked for");
    }
    let mut codings = headers
        .get_all(header::TRANSFER_ENCODING)
        .iter()
        .filter(|list| *list != "chunked")
        .flat_map(words);
    if codings.any(|coding| !matches!(coding.as_str(), "chunked" | "identity")) {
        return Err("the response has a `Transfer-Encoding` other than `chunked`");
    }
    Ok(())
}

/// Makes the length of a response valid in HTTP/2, which is stricter than HTTP/1.1.
pub(super) fn mend_length(status: StatusCode, headers: &mut HeaderMap) {
    let Entry::Occupied(mut entry) = headers.entry(header::CONTENT_LENGTH) else { return };
    let first = entry.get().as_bytes().split(|byte| *byte == b',').next().unwrap_or_default();
    if status == StatusCode::NO_CONTENT {
        entry.remove_entry_mult();
    } else if (first.len() < entry.get().len() || entry.iter().nth(1).is_some())
        && let Ok(first) = HeaderValue::from_bytes(first.trim_ascii())
    {
        entry.insert(first);
    }
}

/// Returns the value of a cookie.
pub(super) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    let mut pairs = headers
        .get_all(header::COOKIE)
        .iter()
        .flat_map(|list| list.as_bytes().split(|byte| *byte == b';'));
    pairs.find_map(|pair| pair.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}

/// Returns the client that `X-Forwarded-For` names: the last address that is not of a trusted proxy. The client may
/// have invented those before it.
pub(super) fn forwarded_client<'a>(headers: &'a HeaderMap, proxies: &[IpNet]) -> Option<&'a [u8]> {
    let all =
        headers.get_all(FOR).iter().flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    let all: Vec<_> = all.map(<[u8]>::trim_ascii).collect();
    all.iter().rev().find(|address| !is_among(address, proxies)).or(all.first()).copied()
}

/// Returns `true` if an address is in one of the networks. Some proxies write it with a port.
pub(crate) fn is_among(address: &[u8], networks: &[IpNet]) -> bool {
    let text = str::from_utf8(address).unwrap_or_default();
    let ip =
        text.parse::<IpAddr>().or_else(|_| text.parse().map(|address: SocketAddr| address.ip()));
    ip.is_ok_and(|ip| networks.iter().any(|network| network.contains(&ip.to_canonical())))
}

fn is_host(host: &[u8]) -> bool {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    host.iter().all(is_plain) || (!host.contains(&b'@') && Authority::try_from(host).is_ok())
}

pub(super) fn set_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, protocol);
}

fn is_hop_by_hop(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection"
            | "keep-alive"
            | "proxy-connection"
            | "proxy-authorization"
            | "te"
            | "transfer-encoding"
            | "upgrade"
    )
}

/// Removes the headers that concern only one connection (RFC 9110, section 7.6.1).
pub(super) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    while let Some(name) = headers.keys().find(|name| is_hop_by_hop(name)).cloned() {
        if name == header::CONNECTION {
            join(headers, header::CONNECTION, b",");
        } else if name == header::TRANSFER_ENCODING {
            headers.remove(header::CONTENT_LENGTH);
        }
        let value = headers
            .remove(&name)
            .filter(|value| name == header::CONNECTION && value != "keep-alive");
        let named =
            value.iter().filter_map(|value| value.to_str().ok()).flat_map(|list| list.split(','));
        for name in named.map(str::trim).filter(|name| !name.eq_ignore_ascii_case("host")) {
            headers.remove(name);
        }
    }
}

/// Puts all values of a header into one line.
fn join(headers: &mut HeaderMap, name: HeaderName, separator: &[u8]) {
    let Entry::Occupied(mut entry) = headers.entry(name) else { return };
    if entry.iter().nth(1).is_some() {
        let joined = entry.iter().map(HeaderValue::as_bytes).collect::<Vec<_>>().join(separator);
        entry.insert(HeaderValue::from_bytes(&joined).expect("its parts are values"));
    }
}

/// Removes what a client says about earlier proxies. Some servers read `_` as `-`.
pub(super) fn distrust(headers: &mut HeaderMap) {
    let is_claim = |name: &&HeaderName| {
        let begins = |start: &str| {
            let mut bytes =
                name.as_str().bytes().map(|byte| if byte == b'_' { b'-' } else { byte });
            start.bytes().all(|byte| bytes.next() == Some(byte))
        };
        begins("x-forwarded-") || begins("x-real-ip") || *name == header::FORWARDED
    };
    for name in headers.keys().filter(is_claim).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// Tells the server who has asked for what.
pub(super) fn add_forwarded(
    headers: &mut HeaderMap,
    client: &HeaderValue,
    scheme: &'static str,
    own_name: &HeaderValue,
) {
    if !client.is_empty() && headers.append(FOR, client.clone()) {
        join(headers, FOR, b", ");
    }
    if let Some(host) = headers.get(header::HOST).cloned() {
        headers.entry(HOST).or_insert(host);
    }
    headers.entry(PROTO).or_insert(HeaderValue::from_static(scheme));
    if !own_name.is_empty() {
        headers.insert(SERVER, own_name.clone());
    }
}
