//! Life of a request: its checks, its admission, its way to a server, and its response.

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Request, Response, Version, header};
use http_body::Body as _;
use hyper::body::Incoming;
use tokio::time::Instant;

use crate::middleware::Webhook;
use crate::proxy::access_log::{Field, Line};
use crate::proxy::answer::Blame;
use crate::proxy::client::{Client, Running};
use crate::proxy::forward::{Forwarded, forward};
use crate::proxy::reply::{self, Form, Reply};
use crate::proxy::upload::{BadBody, ClientBody, Gate, Upload};
use crate::proxy::{Answer, Policy, Proxy, admission, gzip, headers};
use crate::stats::Outcome;
use crate::table::{Found, Frontend};
use base::exit::chain;

pub(super) async fn respond(
    mut running: Running,
    request: Request<Incoming>,
) -> Result<Response<Reply>, !> {
    let (mut head, body) = request.into_parts();
    let (form, body) = (Form::of(&head), ClientBody::new(&head, body, &running.client));
    if let Some(answer) = admission::probe(&head, &running.client) {
        return Ok(reply::own(answer, form, running));
    }
    if running.client.proxy().access_log.is_on() {
        running.line = Some(Line::of(&head, &running.client.address));
    }
    let had_length = running.had_length && head.version != Version::HTTP_2;
    let checked = headers::normalize(&mut head, had_length)
        .inspect_err(|_| running.client.proxy().unrouted.add(1));
    let (found, upgrades) = match checked
        .and_then(|upgrades| Ok((admission::route(&head, &running.client)?, upgrades)))
    {
        Ok(routed) => routed,
        Err(answer) => return Ok(reply::own(answer, form, running)),
    };
    let upgrade = head.extensions.remove().filter(|_| upgrades);
    let frontend = &found.frontend;
    if let Some(line) = &mut running.line {
        line.set(Field::Route, &frontend.policy.id);
    }
    let session = Session::of(&head, &running.client, &found);
    let wish = frontend.policy.compresses.then(|| gzip::Wish::of(&head));
    let (result, was_forwarded) = match admission::admit(&mut head, &found, &mut running).await {
        Ok(()) => {
            let tag = session.as_ref().and_then(|session| session.tag.as_deref());
            (
                pass_on(running.client.proxy(), &frontend.policy, head, body, tag, running.began)
                    .await,
                true,
            )
        }
        Err(answer) => (Err(answer), false),
    };
    record(frontend, &result, was_forwarded, &mut running);
    let mut response = match result {
        Ok(mut forwarded) => {
            if let Some(cookie) = session.and_then(|session| session.cookie(&forwarded.server.tag))
            {
                forwarded.response.headers_mut().append(header::SET_COOKIE, cookie);
            }
            reply::of_server(forwarded, (upgrade, wish), form, running)
        }
        Err(answer) if was_forwarded && form.is_of_browser => {
            reply::own(answer.into_down_page(frontend.policy.down_page.as_ref()), form, running)
        }
        Err(answer) => reply::own(answer, form, running),
    };
    for stage in &frontend.stages {
        stage.amend(response.headers_mut());
    }
    Ok(response)
}

/// Sticky session of a client.
struct Session<'a> {
    name: &'a str,
    /// Its server so far.
    tag: Option<Vec<u8>>,
    is_https: bool,
}

impl<'a> Session<'a> {
    fn of(head: &Parts, client: &Client, found: &'a Found) -> Option<Self> {
        let name = found.frontend.policy.sticky_cookie.as_deref()?;
        let tag = headers::cookie(&head.headers, name).map(<[u8]>::to_vec);
        Some(Self { name, tag, is_https: admission::is_https(head, client, found) })
    }

    /// Returns the cookie for a client that has got another server.
    fn cookie(self, tag: &str) -> Option<HeaderValue> {
        if self.tag.as_deref() == Some(tag.as_bytes()) {
            return None;
        }
        let secure = if self.is_https { "; Secure" } else { "" };
        format!("{}={tag}; Path=/; HttpOnly; SameSite=Lax{secure}", self.name).try_into().ok()
    }
}

/// Counts the result of a request, and logs the cause of a server's failure.
fn record(
    frontend: &Frontend,
    result: &Result<Forwarded, Answer>,
    was_forwarded: bool,
    running: &mut Running,
) {
    let (status, at) = match result {
        Ok(forwarded) => (forwarded.response.status(), forwarded.at),
        Err(answer) => (answer.0.status(), Instant::now()),
    };
    if let Some(Blame { server, why }) =
        result.as_ref().err().and_then(|answer| answer.0.extensions().get())
    {
        tracing::warn!(
            frontend = frontend.policy.id,
            status = status.as_u16(),
            server,
            why,
            "request failed"
        );
        if let Some(line) = &mut running.line {
            line.set(Field::Server, server);
            line.set(Field::Error, why);
        }
    }
    let is_network_error = was_forwarded && result.is_err() && status.is_server_error();
    let outcome =
        Outcome { status: status.as_u16(), is_network_error, latency: at - running.began, at };
    frontend.stats.lock().record(&outcome, outcome.is_failure_of_route());
    if outcome.is_failure_of_server() {
        running.client.proxy().failed.notify_one();
    }
    for webhook in
        frontend.stages.iter().filter(|_| was_forwarded).filter_map(|stage| stage.after(&outcome))
    {
        call(running.client.proxy(), webhook.clone());
    }
}

async fn pass_on(
    proxy: &Proxy,
    policy: &Policy,
    head: Parts,
    body: ClientBody,
    tag: Option<&[u8]>,
    mut now: Instant,
) -> Result<Forwarded, Answer> {
    let mut request = Request::from_parts(head, ());
    let upload = match body.size_hint().exact() {
        _ if body.is_end_stream() => Upload::Kept(Bytes::new()),
        Some(length) if length > policy.body_bytes_max => return Err(BadBody::TooLarge.into()),
        Some(length) if length <= policy.kept_bytes_max && policy.may_repeat(request.method()) => {
            request.headers_mut().remove(header::EXPECT);
            let kept = Box::pin(Upload::kept(body, proxy.settings.client_read)).await?;
            now = Instant::now();
            kept
        }
        length => {
            if length.is_none() {
                request
                    .headers_mut()
                    .insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
            }
            let gate = request
                .headers()
                .contains_key(header::EXPECT)
                .then(|| Gate::of(&mut request).into());
            Upload::streamed(body, policy.body_bytes_max, gate)
        }
    };
    let server = proxy.pick_first(&policy.backend, tag, now)?;
    forward(proxy, policy, server, request.map(|()| upload), now).await
}

fn call(proxy: &Proxy, Webhook { origin, request }: Webhook) {
    let http = proxy.webhooks.clone();
    proxy.tasks.spawn_until_stopped("webhook", async move {
        match http.call(&origin, request).await {
            Ok(response) if response.status.is_success() => {}
            Ok(response) => tracing::warn!(%origin, status = %response.status, "webhook refused"),
            Err(error) => tracing::warn!(%origin, why = chain(&error), "webhook failed"),
        }
    });
}
