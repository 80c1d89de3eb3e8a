//! Sends a request to one server after the other, until one answers or it may not be repeated.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use http::{Request, Response, StatusCode, header};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::proxy::backend::{OVERDUE, SILENCE};
use crate::proxy::upload::{BadBody, Progress, Upload};
use crate::proxy::upstream::Connection;
use crate::proxy::{Answer, Policy, Proxy, Server, headers};
use crate::stats::Outcome;
use base::exit::chain;

/// Maximum number of servers that a request is sent to.
const ATTEMPTS_MAX: u8 = 10;
/// Time for a lost machine to return, if a request has nowhere else to go.
const RETURN_TIMEOUT: Duration = Duration::from_secs(2);

/// Head of a response, and the source of its body.
pub(super) struct Forwarded {
    pub(super) response: Response<Incoming>,
    pub(super) connection: Box<Connection>,
    pub(super) server: Arc<Server>,
    /// State of the request's body, if it is streamed.
    pub(super) progress: Option<Arc<Mutex<Progress>>>,
    /// Time at which the head came.
    pub(super) at: Instant,
}

enum Failure {
    /// The server has not seen the request.
    Unsent(io::Error, Box<Request<Upload>>),
    /// The connection has ended without a response.
    Broken(hyper::Error),
    /// The response cannot be passed on, for this reason.
    Invalid(&'static str),
    TimedOut,
    /// The server's machine is gone.
    Vanished,
    Client(BadBody),
}

impl Failure {
    fn cause(&self) -> String {
        match self {
            Self::Unsent(error, _) => chain(error),
            Self::Broken(error) => chain(error),
            Self::Invalid(why) => (*why).to_owned(),
            Self::TimedOut => "timed out".to_owned(),
            Self::Vanished => "the machine is unreachable".to_owned(),
            Self::Client(bad) => bad.to_string(),
        }
    }

    fn answer(&self) -> Answer {
        match self {
            Self::Unsent(error, _) if error.kind() != io::ErrorKind::TimedOut => {
                Answer::error(StatusCode::BAD_GATEWAY, "no server can be reached")
            }
            Self::Invalid(_) => Answer::error(StatusCode::BAD_GATEWAY, "the response is not valid"),
            Self::Broken(_) | Self::Vanished => {
                Answer::error(StatusCode::BAD_GATEWAY, "the server did not answer")
            }
            Self::Unsent(..) | Self::TimedOut => {
                Answer::error(StatusCode::GATEWAY_TIMEOUT, "the server did not answer in time")
            }
            Self::Client(bad) => (*bad).into(),
        }
    }
}

/// Alternatives to the wait for a server.
#[derive(Clone, Copy)]
struct WayOut<'a> {
    /// `true` if the request may be sent again.
    has_spare: bool,
    /// Returns `true` if another server could get it.
    has_other: &'a (dyn Fn() -> bool + Sync),
}

impl WayOut<'_> {
    /// Returns `true` if a request ends whose server's machine has been lost for some time.
    fn gives_up(self, time: Duration, server: &Server) -> bool {
        // An overloaded server fails a probe too, unless the probe asks the kernel.
        (self.has_spare && (self.has_other)())
            || (time >= RETURN_TIMEOUT && (self.has_spare || server.is_of_service()))
    }
}

/// Server that has failed a request which it has received.
enum Suspect {
    Broken(Arc<Server>, String),
    /// The request began at this time.
    Hung(Arc<Server>, Instant),
}

/// Leaves the suspects out. A request that fails on several servers, and succeeds on none, is itself the cause.
fn judge(suspects: Vec<Suspect>, is_answered: bool) {
    if !is_answered && suspects.len() > 1 {
        return;
    }
    for suspect in suspects {
        match suspect {
            Suspect::Broken(server, why) => server.pause(&why),
            Suspect::Hung(server, since) => server.pause_hung(since),
        }
    }
}

/// Forwards a request. The first attempt goes to `server`.
pub(super) async fn forward(
    proxy: &Proxy,
    policy: &Policy,
    mut server: Arc<Server>,
    mut request: Request<Upload>,
    mut began: Instant,
) -> Result<Forwarded, Answer> {
    let has_own_host = !policy.passes_host || !request.headers().contains_key(header::HOST);
    let method = request.method().clone();
    let mut tried = Vec::new();
    let mut attempts = 1;
    let mut may_reuse = true;
    let mut suspects = Vec::new();
    loop {
        if has_own_host {
            request.headers_mut().insert(header::HOST, server.host.clone());
        }
        let mut spare = policy.may_repeat(&method).then(|| copy(&request)).flatten();
        let idle = may_reuse.then(|| server.take_idle()).flatten();
        let was_idle = idle.is_some();
        let has_other = || proxy.has_other(&policy.backend, &server, &tried);
        let way_out = WayOut { has_spare: spare.is_some(), has_other: &has_other };
        let mut result = attempt(proxy, &server, idle, request, began, way_out).await;
        let (status, at) = match &result {
            Ok(forwarded) => (forwarded.response.status(), forwarded.at),
            Err(failure) => (failure.answer().0.status(), Instant::now()),
        };
        let outcome = Outcome {
            status: status.as_u16(),
            is_network_error: result.is_err(),
            latency: at - began,
            at,
        };
        let mut repeats = policy.repeats(&method, attempts, &outcome);
        // A server may close an idle connection just when it is used. That says nothing about its health.
        let is_stale = was_idle && matches!(result, Err(Failure::Broken(_) | Failure::Unsent(..)));
        match &mut result {
            Err(Failure::Client(bad)) => return Err((*bad).into()),
            Err(Failure::Unsent(error, unsent)) => {
                let empty = Request::new(Upload::Kept(bytes::Bytes::new()));
                spare = Some(std::mem::replace(&mut **unsent, empty));
                repeats = true;
                if !is_stale {
                    server.pause_unreached(error);
                }
            }
            Err(Failure::Broken(error)) if !is_stale && !error.is_parse() => {
                suspects.push(Suspect::Broken(server.clone(), chain(error)));
            }
            Err(Failure::TimedOut) => {
                // A request that is slow on two servers would be slow on all.
                repeats &= policy.has_failover_rule()
                    && !suspects.iter().any(|earlier| matches!(earlier, Suspect::Hung(..)));
                suspects.push(Suspect::Hung(server.clone(), began));
            }
            Ok(_) | Err(Failure::Broken(_) | Failure::Invalid(_) | Failure::Vanished) => {}
        }
        let spare = spare.filter(|_| repeats);
        let next = if is_stale && spare.is_some() {
            Some(server.clone())
        } else {
            server.record(&outcome);
            attempts += 1;
            if spare.is_some() && attempts <= ATTEMPTS_MAX {
                tried.push(server.endpoint.origin.clone());
                proxy.pick_next(&policy.backend, &tried, at)
            } else {
                None
            }
        };
        let (Some(spare), Some(next)) = (spare, next) else {
            judge(suspects, result.is_ok());
            return result
                .map_err(|failure| failure.answer().blaming(&server.endpoint, failure.cause()));
        };
        tracing::debug!(
            frontend = policy.id, %method, failed = %server.endpoint, next = %next.endpoint, attempt = attempts, is_stale,
            why = result.as_ref().map_or_else(Failure::cause, |_| status.to_string()),
            "retrying request"
        );
        request = spare;
        server = next;
        may_reuse &= !is_stale;
        began = at;
    }
}

fn copy(request: &Request<Upload>) -> Option<Request<Upload>> {
    let mut copy = Request::new(request.body().copy()?);
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    Some(copy)
}

/// Sends a request, and waits for the head of the response.
async fn attempt(
    proxy: &Proxy,
    server: &Arc<Server>,
    idle: Option<Box<Connection>>,
    request: Request<Upload>,
    mut began: Instant,
    way_out: WayOut<'_>,
) -> Result<Forwarded, Failure> {
    let mut connection = match idle {
        Some(connection) => connection,
        None => match Box::pin(server.connect(proxy, way_out.has_other)).await {
            Ok(connection) => {
                began = connection.used_at;
                connection
            }
            Err(error) => return Err(Failure::Unsent(error, Box::new(request))),
        },
    };
    connection.used_at = began;
    let progress = request.body().progress();
    let may_switch = request.headers().contains_key(header::UPGRADE);
    let read = server.transport.read;
    let mut answer = pin!(connection.send(request));
    let mut overdue = None;
    let mut look_at = began + read.min(SILENCE);
    loop {
        let answered = poll_fn(|context| {
            match connection.poll_part(context, |quiet| answer.as_mut().poll(quiet)) {
                Poll::Pending => connection.poll_until(context, look_at).map(|()| None),
                Poll::Ready(answered) => Poll::Ready(Some(answered)),
            }
        });
        let answered = answered.await;
        let now = Instant::now();
        let upload = progress.as_ref().map(|progress| *progress.lock());
        let (deadline, failure) = match (answered, upload) {
            (Some(Ok(response)), _) => {
                headers::check_response(&response, may_switch).map_err(Failure::Invalid)?;
                let server = server.clone();
                return Ok(Forwarded { response, connection, server, progress, at: now });
            }
            (_, Some(Progress::Failed(bad))) => return Err(Failure::Client(bad)),
            (Some(Err(mut error)), _) => {
                return Err(match error.take_message() {
                    Some(unsent) => {
                        Failure::Unsent(io::ErrorKind::BrokenPipe.into(), Box::new(unsent))
                    }
                    None => Failure::Broken(error.into_error()),
                });
            }
            (None, Some(Progress::Client(since))) => {
                (since + proxy.settings.client_read, Failure::Client(BadBody::TooSlow))
            }
            (None, Some(Progress::Server(since) | Progress::Done(since))) => {
                (since.max(began) + read, Failure::TimedOut)
            }
            (None, None) => (began + read, Failure::TimedOut),
        };
        if now >= deadline {
            return Err(failure);
        }
        if matches!(failure, Failure::TimedOut) && deadline + OVERDUE <= now + read {
            overdue.get_or_insert_with(|| server.overdue());
        }
        if server.lost_for(began, proxy).is_some_and(|time| way_out.gives_up(time, server)) {
            return Err(Failure::Vanished);
        }
        look_at = deadline.min(now + SILENCE / 2);
    }
}
