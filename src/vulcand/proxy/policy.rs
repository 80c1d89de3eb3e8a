//! Settings of a frontend, and the decision to repeat a request.

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method};

use crate::error::ObjectError;
use crate::proxy::header_value;
use crate::settings::Settings;
use crate::stats::Outcome;
use crate::wire::Frontend;
use base::route::Route;
use base::route::expression::{Call, Constant, Expression, Operator};
use rpc::balancers::Https;

/// Default of `MaxMemBodyBytes`.
const KEPT_BYTES: u64 = 64 << 10;
/// Largest value of `MaxMemBodyBytes` that has an effect.
const KEPT_BYTES_MAX: u64 = 16 << 20;

/// Term of a failover predicate.
#[derive(Debug)]
enum Test {
    NetworkError,
    Attempts(Operator, f64),
    Status(Operator, f64),
    Method(Operator, String),
}

impl Test {
    fn of(Call { name, arguments, comparison }: Call) -> Result<Self, String> {
        match (name.as_str(), arguments.len(), comparison) {
            ("IsNetworkError", 0, None) => Ok(Self::NetworkError),
            ("Attempts", 0, Some((is, Constant::Number(count)))) => Ok(Self::Attempts(is, count)),
            ("ResponseCode", 0, Some((is, Constant::Number(code)))) => Ok(Self::Status(is, code)),
            ("RequestMethod", 0, Some((is, Constant::Text(name)))) => Ok(Self::Method(is, name)),
            _ => Err(format!(
                "`{name}` is none of `IsNetworkError()`, `Attempts() <= 1`, `ResponseCode() == 503` and \
                 `RequestMethod() == \"GET\"`"
            )),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Policy {
    pub(crate) id: String,
    pub(crate) route: Route,
    pub(crate) priority: i64,
    pub(crate) backend: String,
    pub(crate) https: Option<Https>,
    /// Name of the cookie that keeps a client with one server.
    pub(super) sticky_cookie: Option<String>,
    failover: Option<Expression<Test>>,
    pub(super) body_bytes_max: u64,
    /// Longest body that is kept for another attempt.
    pub(super) kept_bytes_max: u64,
    /// Value of `X-Forwarded-Server`; may be empty.
    pub(super) own_name: HeaderValue,
    pub(crate) trusts_forwarded: bool,
    /// `false` if servers get their own name as `Host`.
    pub(super) passes_host: bool,
    pub(super) compresses: bool,
    pub(super) down_page: Option<Bytes>,
}

impl Policy {
    pub(crate) fn new(frontend: &Frontend, daemon: &Settings) -> Result<Self, ObjectError> {
        let Frontend { id, route, priority, backend_id, settings, .. } = frontend;
        if backend_id.is_empty() {
            return Err(ObjectError::Missing("BackendId"));
        }
        let cookie = Some(settings.sticky_cookie.clone()).filter(|name| !name.is_empty());
        // Both kinds of names have the same characters.
        if cookie.as_ref().is_some_and(|name| name.parse::<HeaderName>().is_err()) {
            return Err(ObjectError::Invalid("StickyCookie", "is not the name of a cookie"));
        }
        let predicate = Some(&settings.failover_predicate).filter(|text| !text.is_empty());
        let failover = predicate.map(|text| Expression::parse(text, Test::of)).transpose();
        let or = |bytes, default| if bytes == 0 { default } else { bytes };
        let kept = or(settings.limits.max_mem_body_bytes, KEPT_BYTES).min(KEPT_BYTES_MAX);
        Ok(Self {
            id: id.clone(),
            route: Route::parse(route).map_err(ObjectError::inside("Route"))?,
            priority: priority.unwrap_or(0),
            backend: backend_id.clone(),
            https: settings.https,
            sticky_cookie: cookie,
            failover: failover.map_err(ObjectError::inside("FailoverPredicate"))?,
            body_bytes_max: or(settings.limits.max_body_bytes, u64::MAX),
            kept_bytes_max: if settings.stream { 0 } else { kept },
            own_name: header_value("Hostname", &settings.hostname)?,
            trusts_forwarded: settings.trust_forward_header || daemon.trusts_forwarded,
            passes_host: settings.pass_host_header.unwrap_or(true),
            compresses: settings.compress,
            down_page: Some(settings.down_page.clone().into())
                .filter(|page: &Bytes| !page.is_empty()),
        })
    }

    /// Returns `false` if no request with this method is sent twice.
    pub(super) fn may_repeat(&self, method: &Method) -> bool {
        self.failover.is_some() || method.is_idempotent()
    }

    /// Returns `true` if the owner has a rule for repetitions. Only that can repeat a request that a server is working on.
    pub(super) const fn has_failover_rule(&self) -> bool {
        self.failover.is_some()
    }

    /// Returns `true` if a request that a server may have received should go to another one.
    pub(super) fn repeats(&self, method: &Method, attempts: u8, outcome: &Outcome) -> bool {
        let Some(failover) = &self.failover else {
            return outcome.is_network_error && method.is_idempotent();
        };
        failover.holds(&|test| match test {
            Test::NetworkError => outcome.is_network_error,
            Test::Attempts(is, count) => is.holds(&f64::from(attempts), count),
            Test::Status(is, code) => is.holds(&f64::from(outcome.status), code),
            Test::Method(is, name) => is.holds(method.as_str(), name),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn predicate_limits_the_attempts() {
        let mut frontend =
            Frontend { backend_id: "b".into(), route: "Path(`/`)".into(), ..Frontend::default() };
        frontend.settings.failover_predicate = "ResponseCode() == 503 && Attempts() <= 2".into();
        let policy = Policy::new(&frontend, &crate::tests::settings()).unwrap();
        let repeats = |attempts, status| {
            let outcome = Outcome {
                status,
                is_network_error: false,
                latency: std::time::Duration::ZERO,
                at: tokio::time::Instant::now(),
            };
            policy.repeats(&Method::POST, attempts, &outcome)
        };
        assert_eq!([repeats(2, 503), repeats(3, 503), repeats(1, 500)], [true, false, false]);
    }
}
