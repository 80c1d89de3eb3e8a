//! Access rules of the client port: the APIs that are off, and for browsers the origins of pages
//! (`--cors`) and the names of this server (`--host-whitelist`), against DNS rebinding.

use http::{HeaderValue, Request, header};

use crate::server::v3::gateway;
use base::net::CertificateSlot;

/// Wildcard for every name.
const ANY: &str = "*";

/// Text for a request whose `Host` is not allowed.
pub const HOST_REFUSED: &str =
    "this name is not one under which this member may be called; add it to --host-whitelist\n";

/// Allowed APIs and names. An empty list allows all names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Access {
    /// Origins of pages, such as `https://example.com`.
    pub origins: Vec<String>,
    /// Names of this server, without a port.
    pub hosts: Vec<String>,
    /// `true` if the v2 API is off.
    pub is_v2_off: bool,
    /// `true` if the JSON gateway of the v3 API is off.
    pub is_gateway_off: bool,
    /// `true` if only users may see the members and the status, once there are users.
    pub status_needs_user: bool,
}

impl Access {
    /// Returns `true` if any request can be refused.
    pub fn restricts(&self) -> bool {
        self.is_v2_off || self.is_gateway_off || !is_open(&self.hosts) || !is_open(&self.origins)
    }

    /// Returns `true` if a path belongs to an API that is off.
    pub fn is_off(&self, path: &str) -> bool {
        self.is_v2_off && path.starts_with("/v2/") || self.is_gateway_off && gateway::serves(path)
    }

    /// Returns `true` for a page with members or status that only users may see.
    pub fn needs_user(&self, path: &str) -> bool {
        let pages = ["/v2/members", "/v2/machines", "/v2/stats", "/debug/vars"];
        self.status_needs_user && pages.iter().any(|page| path.starts_with(page))
    }

    /// Returns `true` if the request calls the server by an allowed name.
    pub fn allows_host<B>(&self, request: &Request<B>) -> bool {
        if is_open(&self.hosts) {
            return true;
        }
        let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
        let host = host.or_else(|| request.uri().host()).unwrap_or_default();
        self.hosts.iter().any(|allowed_name| allowed_name == without_port(host))
    }

    /// Returns the origin that may read the response, or `None` if the request's origin is not
    /// allowed.
    pub fn origin<B>(&self, request: &Request<B>) -> Option<HeaderValue> {
        if is_open(&self.origins) {
            return Some(HeaderValue::from_static(ANY));
        }
        let origin = request.headers().get(header::ORIGIN)?;
        self.origins
            .iter()
            .any(|allowed_name| allowed_name.as_bytes() == origin.as_bytes())
            .then(|| origin.clone())
    }

    /// Returns `true` if the page that sent a request may open a WebSocket; browsers leave that check to the
    /// server. They show a client certificate for any page, so `*` does not cover such a connection.
    pub fn allows_socket<B>(&self, request: &Request<B>) -> bool {
        let text = |name| {
            request.headers().get(name).map(|value: &HeaderValue| value.to_str().unwrap_or("?"))
        };
        let Some(origin) = text(header::ORIGIN) else { return true };
        let is_own =
            origin.split_once("://").is_some_and(|(_, host)| Some(host) == text(header::HOST));
        let certificate = request.extensions().get().and_then(CertificateSlot::get);
        is_own
            || self.origins.iter().any(|listed| listed == origin)
            || is_open(&self.origins) && certificate.is_none()
    }
}

fn is_open(names: &[String]) -> bool {
    names.is_empty() || names.iter().any(|name| name == ANY)
}

/// Returns `a` of `a:1` and `::1` of `[::1]:1`.
fn without_port(host: &str) -> &str {
    if let Some(rest) = host.strip_prefix('[') {
        return rest.split(']').next().unwrap_or_default();
    }
    host.rsplit_once(':').map_or(host, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::net::tls::ClientCertificate;

    fn request(host: &str, origin: &str) -> Request<()> {
        let builder = Request::get("/").header(header::HOST, host);
        builder.header(header::ORIGIN, origin).body(()).unwrap()
    }

    #[test]
    fn empty_lists_allow_every_request() {
        let open = Access::default();
        assert!(open.allows_host(&request("x", "http://a")));
        assert_eq!(open.origin(&request("x", "http://a")).unwrap(), "*");
        let star =
            Access { origins: vec!["*".into()], hosts: vec!["a".into(), "*".into()], ..open };
        assert!(star.allows_host(&request("x", "http://a")));
    }

    #[test]
    fn only_listed_names_are_allowed() {
        let access = Access {
            origins: vec!["http://a".into()],
            hosts: vec!["a".into(), "::1".into()],
            ..Access::default()
        };
        for (host, allowed) in
            [("a", true), ("a:1", true), ("[::1]:1", true), ("b:1", false), ("", false)]
        {
            assert_eq!(access.allows_host(&request(host, "http://a")), allowed, "{host}");
        }
        assert_eq!(access.origin(&request("a", "http://a")).unwrap(), "http://a");
        assert_eq!(access.origin(&request("a", "http://b")), None);
    }

    #[test]
    fn certificate_opens_a_socket_only_for_the_own_or_a_named_origin() {
        let (open, named) =
            (Access::default(), Access { origins: vec!["https://a".into()], ..Access::default() });
        let allowed = |access: &Access, origin, has_certificate: bool| {
            let mut request = request("own:2379", origin);
            let certificate = ClientCertificate::named("root");
            request.extensions_mut().insert(if has_certificate {
                CertificateSlot::of(certificate)
            } else {
                CertificateSlot::default()
            });
            access.allows_socket(&request)
        };
        assert!(allowed(&open, "https://a", false) && !allowed(&open, "https://a", true));
        assert!(allowed(&named, "https://a", true) && !allowed(&named, "https://b", false));
        assert!(allowed(&named, "https://own:2379", true) && !allowed(&open, "null", true));
    }
}
