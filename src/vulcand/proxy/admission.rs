//! Decides whether a request gets to a server: its frontend, the redirect to HTTPS, and the middlewares.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use http::request::Parts;
use http::{HeaderValue, StatusCode, header};

use crate::middleware::Passing;
use crate::proxy::client::{Client, Running};
use crate::proxy::{Answer, headers};
use crate::table::{Found, Table};
use base::clock::{Clock as _, SystemClock};
use base::route::Target;
use rpc::balancers::{LEAVING, PROBE_HOST, SERVING};

/// Start of the paths at which a CA checks that the cluster has a name (RFC 8555, section 8.3).
const CHALLENGES: &str = "/.well-known/acme-challenge/";
const HTTP_PORT: u16 = 80;

/// Answers the member that keeps the DNS records. With ACME, visitors need port 80 and the certificates.
pub(super) fn probe(head: &Parts, client: &Client) -> Option<Answer> {
    head.headers.get(header::HOST).filter(|host| *host == PROBE_HOST)?;
    let is_http_port = client.entrance.door.borrow().port.number == Some(HTTP_PORT);
    let Table { is_known, has_acme, redirects, .. } = *client.proxy().table.read();

    let (status, text) = if !is_known || (has_acme && !(redirects && is_http_port)) {
        (StatusCode::SERVICE_UNAVAILABLE, "not ready at this port\n")
    } else if client.proxy().settings.stop_mark.as_deref().is_some_and(Path::exists) {
        (StatusCode::SERVICE_UNAVAILABLE, LEAVING)
    } else {
        (StatusCode::OK, SERVING)
    };
    Some(Answer::of(status, Some(HeaderValue::from_static("text/plain")), text.into()))
}

/// Finds the frontend of a request.
pub(super) fn route(head: &Parts, client: &Client) -> Result<Found, Answer> {
    let target = Target::of(head);
    let (is_in_scope, number) = {
        let port = &client.entrance.door.borrow().port;
        (port.scope.as_ref().is_none_or(|scope| scope.matches(&target)), port.number)
    };
    let table = client.proxy().table.read();
    // Another token may be that of a server's own client.
    if let Some(text) =
        head.uri.path().strip_prefix(CHALLENGES).and_then(|token| table.challenges.get(token))
    {
        return Err(Answer::of(
            StatusCode::OK,
            Some(HeaderValue::from_static("text/plain")),
            text.clone().into(),
        ));
    }
    let Some(found) = table.find(&target).filter(|_| is_in_scope) else {
        client.proxy().unrouted.add(1);
        return Err(if table.is_known {
            Answer::error(StatusCode::NOT_FOUND, "not found")
        } else {
            Answer::error(StatusCode::SERVICE_UNAVAILABLE, "no configuration yet")
        });
    };
    if !is_https(head, client, &found) {
        check_plain_text(head, target.host(), number, &found, &table)?;
    }
    Ok(found)
}

/// Sends a request that has come to a port without TLS to HTTPS, refuses it, or lets it pass.
fn check_plain_text(
    head: &Parts,
    host: &str,
    port: Option<u16>,
    found: &Found,
    table: &Table,
) -> Result<(), Answer> {
    let frontends = || std::iter::once(&found.frontend).chain(&found.others);
    let open_logins = || frontends().filter(|frontend| frontend.has_open_login());
    let redirects = table.redirects && port == Some(HTTP_PORT);
    // The redirect has kept such a login off this port, until its certificate was lost.
    let is_refused = frontends().any(|frontend| table.needs_https(frontend))
        || (redirects && open_logins().next().is_some() && table.certified.contains(host));

    if let Some(redirect) = (redirects || is_refused).then(|| to_https(head, host, table)).flatten()
    {
        return Err(redirect);
    }
    if is_refused {
        return Err(Answer::error(StatusCode::FORBIDDEN, "this route is served only by HTTPS"));
    }
    if table.has_acme && head.headers.contains_key(header::AUTHORIZATION) {
        open_logins().for_each(|frontend| frontend.has_leaked.store(true, Relaxed));
    }
    Ok(())
}

fn to_https(head: &Parts, host: &str, table: &Table) -> Option<Answer> {
    table.certificates.find(host, SystemClock.now())?;
    let location = format!("https://{host}{}", head.uri.path_and_query()?).try_into().ok()?;
    Some(Answer::redirect(StatusCode::PERMANENT_REDIRECT, location))
}

fn is_trusted(client: &Client, found: &Found) -> bool {
    client.is_trusted || found.frontend.policy.trusts_forwarded
}

/// Returns `true` if the client uses TLS, with the balancer or with a trusted proxy in front of it.
pub(super) fn is_https(head: &Parts, client: &Client, found: &Found) -> bool {
    let named = head.headers.get(headers::PROTO).filter(|_| is_trusted(client, found));
    named.map_or(client.is_encrypted, |scheme| scheme == "https")
}

/// Sets the forwarded headers, and runs the middlewares.
pub(super) async fn admit(
    head: &mut Parts,
    found: &Found,
    running: &mut Running,
) -> Result<(), Answer> {
    let Found { frontend, others, is_ambiguous } = found;
    if frontend.is_closed || others.iter().any(|other| other.is_closed) {
        return Err(Answer::error(
            StatusCode::SERVICE_UNAVAILABLE,
            "a key of this route is not valid",
        ));
    }
    if !is_trusted(&running.client, found) {
        headers::distrust(&mut head.headers);
    }
    if frontend.stages.is_empty() && others.is_empty() {
        add_forwarded(head, &running.client, found);
    } else {
        Box::pin(run_stages(head, found, running)).await?;
    }
    if *is_ambiguous {
        return Err(Answer::error(StatusCode::BAD_REQUEST, "the path leads out of its route"));
    }
    Ok(())
}

fn add_forwarded(head: &mut Parts, client: &Client, found: &Found) {
    let scheme = if client.is_encrypted { "https" } else { "http" };
    headers::add_forwarded(
        &mut head.headers,
        &client.address,
        scheme,
        &found.frontend.policy.own_name,
    );
}

async fn run_stages(head: &mut Parts, found: &Found, running: &mut Running) -> Result<(), Answer> {
    let Running { client, began, slots, .. } = running;
    let port = client.entrance.door.borrow().port.clone();
    let named = headers::forwarded_client(&head.headers, &port.proxies).map(<[u8]>::to_vec);
    let address = named.as_deref().unwrap_or(client.address.as_bytes());
    let scheme = if is_https(head, client, found) { "https" } else { "http" };
    // A middleware may change these too.
    add_forwarded(head, client, found);
    let mut passing = Passing { head, client: address, scheme, now: *began, slots };
    for other in &found.others {
        let trusts = client.is_trusted || other.policy.trusts_forwarded;
        passing.client = if trusts { address } else { client.address.as_bytes() };
        for stage in &other.stages {
            if stage.is_guard() {
                stage.before(&mut passing).await.map_or(Ok(()), Err)?;
            }
        }
    }
    passing.client = address;
    for stage in &found.frontend.stages {
        stage.before(&mut passing).await.map_or(Ok(()), Err)?;
    }
    Ok(())
}
