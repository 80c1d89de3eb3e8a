//! Headers that a proxy removes or adds (RFC 9110, section 7.6.1). Pure.

use std::net::IpAddr;

use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::server::claims;

const HOP_BY_HOP: [HeaderName; 10] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    HeaderName::from_static("proxy-connection"),
    header::TE,
    header::TRAILER,
    HeaderName::from_static("trailers"),
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// Removes hop-by-hop headers, including those that `Connection` names.
pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let named: Vec<HeaderName> = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    for name in HOP_BY_HOP.iter().chain(&named) {
        headers.remove(name);
    }
}

/// Converts the headers of a client request to those of the request to a member. The proxy sends
/// the body in one piece, marks the request as its client's, and adds the client's address to
/// `X-Forwarded-For`.
pub fn forwarded(mut headers: HeaderMap, from: Option<IpAddr>) -> HeaderMap {
    remove_hop_by_hop(&mut headers);
    for name in [header::HOST, header::CONTENT_LENGTH, header::EXPECT] {
        headers.remove(name);
    }
    claims::mark_proxied(&mut headers);
    let Some(from) = from else { return headers };
    let before = headers.get_all(FORWARDED_FOR);
    let before = before.iter().filter_map(|value| value.to_str().ok());
    let all: Vec<_> = before.map(str::to_owned).chain([from.to_string()]).collect();
    if let Ok(value) = HeaderValue::try_from(all.join(", ")) {
        headers.insert(FORWARDED_FOR, value);
    }
    headers
}

/// Lets no other page read a member's response than that of `origin`, which the proxy allows.
pub fn limit_origin(headers: &mut HeaderMap, origin: Option<HeaderValue>) {
    let name = header::ACCESS_CONTROL_ALLOW_ORIGIN;
    match origin {
        None => drop(headers.remove(name)),
        Some(origin) if headers.get(&name).is_some_and(|allowed| allowed == "*") => {
            headers.insert(name, origin);
        }
        Some(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MARK: (&str, &str) = (claims::PROXIED, "*/*");

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pair = |(name, value): &(&'static str, &'static str)| {
            (HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let mut passed = headers(&[
            ("connection", "close, X-Own"),
            ("x-own", "1"),
            ("keep-alive", "timeout=5"),
            ("te", "trailers"),
            ("transfer-encoding", "chunked"),
            ("upgrade", "h2c"),
            ("x-etcd-index", "7"),
        ]);
        remove_hop_by_hop(&mut passed);
        assert_eq!(passed, headers(&[("x-etcd-index", "7")]));
    }

    #[test]
    fn page_needs_the_consent_of_member_and_proxy() {
        const NAME: &str = "access-control-allow-origin";
        for (member, proxy, expected) in [
            (&[(NAME, "*")][..], Some("http://a"), &[(NAME, "http://a")][..]),
            (&[(NAME, "*")], None, &[]),
            (&[], Some("*"), &[]),
        ] {
            let mut response = headers(member);
            limit_origin(&mut response, proxy.map(HeaderValue::from_static));
            assert_eq!(response, headers(expected));
        }
    }

    #[test]
    fn client_address_is_appended() {
        let from = Some(IpAddr::from([10, 0, 0, 9]));
        let passed = forwarded(headers(&[("host", "x"), ("content-length", "3")]), from);
        assert_eq!(passed, headers(&[MARK, ("x-forwarded-for", "10.0.0.9")]));
        let passed = forwarded(headers(&[("x-forwarded-for", "10.0.0.7")]), from);
        assert_eq!(passed, headers(&[MARK, ("x-forwarded-for", "10.0.0.7, 10.0.0.9")]));
    }

    #[test]
    fn client_cannot_remove_the_mark_of_the_proxy() {
        assert_eq!(forwarded(headers(&[("connection", MARK.0)]), None), headers(&[MARK]));
    }
}
