//! Settings of each type of middleware.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::wire::json::objects;
use rpc::balancers::Https;

/// Type of [`Allow`]. A released balancer lacks it, and closes a frontend only for a type with `auth` in its name.
pub(crate) const ALLOW: &str = "ipauth";

objects! {
    struct RateLimit {
        period_seconds: u32,
        requests: u32,
        burst: u32,
        variable: String,
        rate_var: String,
    }

    struct ConnLimit {
        connections: u64,
        variable: String,
    }

    struct Rewrite {
        regexp: String,
        replacement: String,
        rewrite_body: bool,
        redirect: bool,
        /// Status of the redirect, if that is not 302.
        #[serde(skip_serializing_if = "Option::is_none")]
        status_code: Option<u16>,
    }

    struct Auth {
        #[serde(alias = "User")]
        username: String,
        #[serde(alias = "Pass")]
        password: String,
        /// Lines of `htpasswd`.
        users: Vec<String>,
        /// It counts unless the frontend has its own.
        #[serde(rename = "HTTPS", skip_serializing_if = "Option::is_none")]
        https: Option<Https>,
    }

    struct Allow {
        addresses: Vec<String>,
    }

    /// Headers to set. An empty value removes one.
    struct Headers {
        request: BTreeMap<String, String>,
        response: BTreeMap<String, String>,
    }

    struct StripPrefix {
        prefix: String,
    }

    /// Circuit breaker. Its times are in nanoseconds. Each reaction is a [`Reaction`], or its JSON as text.
    struct Breaker {
        condition: String,
        fallback: Value,
        on_tripped: Value,
        on_standby: Value,
        fallback_duration: u64,
        recovery_duration: u64,
        check_period: u64,
    }

    struct Reaction {
        r#type: String,
        action: Action,
    }

    struct Action {
        status_code: u16,
        content_type: String,
        body: String,
        #[serde(rename = "URL")]
        url: String,
        preserve_path: bool,
        method: String,
        headers: BTreeMap<String, Vec<String>>,
        form: BTreeMap<String, Vec<String>>,
    }
}
