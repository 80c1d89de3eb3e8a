//! Circuit breaker: answers in place of a backend whose recent responses meet a condition.
//!
//! ```text
//!   Standby ─ condition ─▶ Tripped ─ FallbackDuration ─▶ Recovering ─ RecoveryDuration ─▶ Standby
//!                             ▲─────────── condition ───────┘
//! ```
//! During the recovery, the share of requests that pass grows from none to all.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use crate::error::ObjectError;
use crate::middleware::Passing;
use crate::proxy::{Answer, header_value};
use crate::stats::{Counts, Outcome, Stats, ratio};
use crate::wire::json;
use crate::wire::middlewares::{self, Action, Reaction};
use base::http::client::Request;
use base::route::expression::{Call, Constant, Expression, Operator};
use base::url::{Origin, Url};

/// Default of `FallbackDuration` and `RecoveryDuration`.
const PHASE_TIME: Duration = Duration::from_secs(10);
/// Default of `CheckPeriod`.
const CHECK_PERIOD: Duration = Duration::from_millis(100);
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
enum Measure {
    NetworkErrors,
    /// Milliseconds at this percentile.
    Latency(f64),
    /// Responses with a status in the first range, divided by those in the second.
    Statuses(Range<f64>, Range<f64>),
}

#[derive(Debug)]
struct Test(Measure, Operator, f64);

impl Test {
    fn of(Call { name, arguments, comparison }: Call) -> Result<Self, String> {
        use Constant::Number;

        let measure = match (name.as_str(), arguments.as_slice()) {
            ("NetworkErrorRatio", []) => Measure::NetworkErrors,
            ("LatencyAtQuantileMS", [Number(percent)]) => Measure::Latency(*percent),
            ("ResponseCodeRatio", [Number(a), Number(b), Number(c), Number(d)]) => {
                Measure::Statuses(*a..*b, *c..*d)
            }
            _ => {
                return Err(format!(
                    "`{name}` is none of `NetworkErrorRatio()`, `LatencyAtQuantileMS(50.0)` and \
                     `ResponseCodeRatio(500, 600, 0, 600)`"
                ));
            }
        };
        match comparison {
            Some((operator, Number(limit))) => Ok(Self(measure, operator, limit)),
            _ => Err(format!("`{name}` must be compared with a number")),
        }
    }

    fn holds(&self, counts: &Counts) -> bool {
        let value = match &self.0 {
            Measure::NetworkErrors => ratio(counts.network_errors, counts.total()),
            Measure::Latency(percent) => counts.latency(*percent).as_secs_f64() * 1000.0,
            Measure::Statuses(part, whole) => ratio(counts.within(part), counts.within(whole)),
        };
        self.1.holds(&value, &self.2)
    }
}

#[derive(Debug)]
enum Fallback {
    Response { status: StatusCode, content_type: Option<HeaderValue>, body: Bytes },
    Redirect { url: HeaderValue, keeps_path: bool },
}

/// Request that tells somebody of a change of the phase.
#[derive(Debug, Clone)]
pub(crate) struct Webhook {
    pub(crate) origin: Origin,
    pub(crate) request: Request,
}

#[derive(Debug, Default)]
struct BreakerState {
    /// `None` in standby.
    tripped_at: Option<Instant>,
    stats: Stats,
    checked_at: Option<Instant>,
    /// Part of a request that may pass during the recovery.
    credit: f64,
}

#[derive(Debug)]
pub(super) struct Breaker {
    condition: Expression<Test>,
    fallback: Fallback,
    on_tripped: Option<Webhook>,
    on_standby: Option<Webhook>,
    fallback_time: Duration,
    recovery_time: Duration,
    check_period: Duration,
    state: Mutex<BreakerState>,
}

impl Breaker {
    pub(super) fn new(settings: &middlewares::Breaker) -> Result<Self, ObjectError> {
        let time = |nanos, default| if nanos == 0 { default } else { Duration::from_nanos(nanos) };
        Ok(Self {
            condition: Expression::parse(&settings.condition, Test::of)
                .map_err(ObjectError::inside("Condition"))?,
            fallback: fallback(&settings.fallback).map_err(ObjectError::inside("Fallback"))?,
            on_tripped: webhook(&settings.on_tripped).map_err(ObjectError::inside("OnTripped"))?,
            on_standby: webhook(&settings.on_standby).map_err(ObjectError::inside("OnStandby"))?,
            fallback_time: time(settings.fallback_duration, PHASE_TIME),
            recovery_time: time(settings.recovery_duration, PHASE_TIME),
            check_period: time(settings.check_period, CHECK_PERIOD),
            state: Mutex::default(),
        })
    }

    pub(super) fn before(&self, request: &Passing<'_>) -> Option<Answer> {
        (!self.lets_pass(request.now)).then(|| match &self.fallback {
            Fallback::Response { status, content_type, body } => {
                Answer::of(*status, content_type.clone(), body.clone())
            }
            Fallback::Redirect { url, keeps_path } => {
                let path = if *keeps_path { request.head.uri.path() } else { "" };
                let whole = HeaderValue::from_bytes(&[url.as_bytes(), path.as_bytes()].concat());
                Answer::redirect(StatusCode::FOUND, whole.unwrap_or_else(|_| url.clone()))
            }
        })
    }

    fn lets_pass(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        let Some(since) = state.tripped_at else { return true };
        let recovered = (now - since).saturating_sub(self.fallback_time);
        state.credit += recovered.div_duration_f64(self.recovery_time).min(1.0);
        let passes = state.credit >= 1.0;
        state.credit -= f64::from(u8::from(passes));
        passes
    }

    pub(super) fn after(&self, outcome: &Outcome) -> Option<&Webhook> {
        let mut state = self.state.lock();
        let now = outcome.at;
        let tripped_for = state.tripped_at.map(|since| now - since);
        // This request began before the breaker tripped.
        if tripped_for.is_some_and(|time| time < self.fallback_time) {
            return None;
        }
        state.stats.record(outcome, outcome.is_failure_of_route());
        if state.checked_at.is_some_and(|at| now - at < self.check_period) {
            return None;
        }
        state.checked_at = Some(now);
        let counts = state.stats.recent(now);
        if self.condition.holds(&|test| test.holds(&counts)) {
            tracing::debug!(requests = counts.total(), counts.network_errors, "breaker tripped");
            *state = BreakerState { tripped_at: Some(now), ..BreakerState::default() };
            return self.on_tripped.as_ref();
        }
        if tripped_for? < self.fallback_time + self.recovery_time {
            return None;
        }
        tracing::debug!("breaker recovered");
        state.tripped_at = None;
        self.on_standby.as_ref()
    }
}

fn reaction(value: &Value) -> Result<Option<Reaction>, json::JsonError> {
    match value.as_str() {
        None if value.is_null() => Ok(None),
        Some("") => Ok(None),
        Some(text) => json::parse(text).map(Some),
        None => json::decode(value.clone()).map(Some),
    }
}

fn fallback(value: &Value) -> Result<Fallback, ObjectError> {
    let Reaction { r#type, action } = reaction(value)?.ok_or(ObjectError::Empty)?;
    match r#type.as_str() {
        "response" => {
            let status = StatusCode::from_u16(action.status_code).ok();
            let status = status.filter(|status| (200..600).contains(&status.as_u16()));
            let content_type = header_value("ContentType", &action.content_type)?;
            Ok(Fallback::Response {
                status: status
                    .ok_or(ObjectError::Invalid("StatusCode", "must be from 200 to 599"))?,
                content_type: Some(content_type).filter(|value| !value.is_empty()),
                body: action.body.into(),
            })
        }
        "redirect" if action.url.is_empty() => Err(ObjectError::Missing("URL")),
        "redirect" => Ok(Fallback::Redirect {
            url: header_value("URL", &action.url)?,
            keeps_path: action.preserve_path,
        }),
        other => Err(ObjectError::unexpected("type", other, "`response` or `redirect`")),
    }
}

fn webhook(value: &Value) -> Result<Option<Webhook>, ObjectError> {
    let Some(Reaction { r#type, action }) = reaction(value)? else { return Ok(None) };
    if r#type != "webhook" {
        return Err(ObjectError::unexpected("type", &r#type, "`webhook`"));
    }
    let Action { url, method, headers, form, body, .. } = action;
    let url: Url = url.parse().map_err(|_| ObjectError::Invalid("URL", "is not valid"))?;
    if matches!(url.origin, Origin::Unix { .. }) {
        return Err(ObjectError::Invalid("URL", "must begin with `http://` or `https://`"));
    }
    let method = method.parse().map_err(|_| ObjectError::unexpected("method", &method, "valid"))?;
    let mut request = Request::new(method, url.target).within(WEBHOOK_TIMEOUT);
    request.body = body.into();
    if !form.is_empty() {
        let pairs = form.iter().flat_map(|(name, all)| all.iter().map(move |one| (name, one)));
        let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
        request = request.with_body("application/x-www-form-urlencoded", form);
    }
    for (name, values) in headers {
        let header = header::HeaderName::try_from(&name)
            .map_err(|_| ObjectError::unexpected("header name", &name, "valid"))?;
        for value in values {
            request = request.with(header.clone(), header_value(&name, &value)?);
        }
    }
    Ok(Some(Webhook { origin: url.origin, request }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn breaker_trips_and_recovers_step_by_step() {
        let hook = |path| {
            format!(r#"{{"Type":"webhook","Action":{{"URL":"http://h/{path}","Method":"GET"}}}}"#)
        };
        let settings = serde_json::json!({
            "Condition": "NetworkErrorRatio() > 0.4 || LatencyAtQuantileMS(50.0) > 100",
            "Fallback": {"Type": "redirect", "Action": {"URL": "http://sorry"}},
            "OnTripped": hook("down"),
            "OnStandby": hook("up"),
        });
        let breaker = Breaker::new(&json::decode(settings).unwrap()).unwrap();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let answer = |second, millis, is_network_error| {
            let latency = Duration::from_millis(millis);
            let hook =
                breaker.after(&Outcome { status: 200, is_network_error, latency, at: at(second) });
            hook.map_or("", |hook| hook.request.target.as_str())
        };
        let passing = |second| (0..100).filter(|_| breaker.lets_pass(at(second))).count();
        assert_eq!(
            [answer(0, 1, false), answer(1, 1, true), answer(2, 1, true)],
            ["", "/down", ""]
        );
        assert_eq!([passing(10), passing(16)], [0, 50]);
        assert_eq!([answer(16, 1, false), answer(21, 1, false)], ["", "/up"]);
        assert_eq!(passing(21), 100);
        assert_eq!(answer(40, 200, false), "/down");
    }
}
