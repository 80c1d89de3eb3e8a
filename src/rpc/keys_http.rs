//! Client of etcd's v2 keys over HTTP.
//!
//! The endpoints are tried in order, beginning with the last one that answered. After a failure, a
//! read is sent to the next endpoint. A write is sent there only if the last endpoint cannot have
//! received it.
//!
//! By default, a read that is slow goes to the next endpoint too, and the first answer counts. A short timeout would
//! leave a dead member as quickly, but never reach a busy or distant one: each attempt begins with a new TLS handshake,
//! and these keep a busy member busy.
//!
//! **Not here:** users and passwords, which [`HttpClient`] sends; TLS, which the network adds.

use std::fmt::Write as _;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use form_urlencoded::Serializer;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::{HeaderMap, Method};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::Instant;

use crate::endpoints::Endpoints;
use crate::keys::{Call, Delete, Expect, Keys, KeysFailure, KeysResponse, Read, SecretCall, Write};
use crate::trust_http::TrustClient;
use crate::wire::keys_v2::{BATCH, Code, Event, KeysError, RENEW};
use base::exit::chain;
use base::http::client::{HttpClient, HttpError, Request, Response, StreamingResponse};
use base::net::within;
use base::url::Url;

/// Default timeout for a request to one endpoint.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Default time after which a read also goes to the next endpoint.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
/// Timeout for one poll of a watch. Without it, a poll could wait for a dead server forever.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for reading a large directory from an endpoint that has just answered.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay after a poll that ended without an event. The server may be stopping.
const EMPTY_POLL_PAUSE: Duration = Duration::from_millis(100);

const INDEX: &str = "x-etcd-index";
const CLUSTER_ID: &str = "x-etcd-cluster-id";
const FORM: &str = "application/x-www-form-urlencoded";
/// Encoded characters in a path: all except `/` and the unreserved characters of RFC 3986.
const PATH: AsciiSet =
    NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Request for `/v2/keys`, not yet encoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysRequest {
    pub method: Method,
    /// Key, beginning with `/`.
    pub key: String,
    /// Parameters in the URL.
    pub query: Vec<(&'static str, String)>,
    /// Parameters in the body.
    pub form: Vec<(&'static str, String)>,
}

impl KeysRequest {
    /// Creates a request without parameters.
    pub fn new(method: Method, key: &str) -> Self {
        let slash = if key.starts_with('/') { "" } else { "/" };
        Self { method, key: format!("{slash}{key}"), query: Vec::new(), form: Vec::new() }
    }

    /// Adds a parameter to the URL.
    #[must_use]
    pub fn query(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.query.push((name, value.into()));
        self
    }

    /// Adds a parameter to the URL if `flag`.
    #[must_use]
    pub fn query_if(self, flag: bool, name: &'static str) -> Self {
        if flag { self.query(name, "true") } else { self }
    }

    /// Adds a parameter to the body.
    #[must_use]
    pub fn form(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.form.push((name, value.into()));
        self
    }

    /// Adds a time to live to the body, if there is one.
    #[must_use]
    pub fn ttl(self, ttl: Option<Duration>) -> Self {
        match ttl {
            Some(ttl) => self.form("ttl", ttl.as_secs().to_string()),
            None => self,
        }
    }

    fn expecting(self, expect: &Expect) -> Self {
        match expect {
            Expect::Anything => self,
            Expect::Present => self.query("prevExist", "true"),
            Expect::Absent => self.query("prevExist", "false"),
            Expect::Value(value) => self.query("prevValue", value.as_str()),
            Expect::Index(index) => self.query("prevIndex", index.to_string()),
        }
    }

    pub fn read(key: &str, read: Read) -> Self {
        Self::new(Method::GET, key)
            .query_if(read.recursive, "recursive")
            .query_if(read.sorted, "sorted")
            .query_if(read.quorum, "quorum")
    }

    pub fn write(key: &str, write: &Write) -> Self {
        let request =
            Self::new(Method::PUT, key).form("value", write.value.as_str()).ttl(write.ttl);
        request.expecting(&write.expect)
    }

    /// Creates a request that removes a key or a directory.
    pub fn remove(key: &str, delete: &Delete) -> Self {
        Self::new(Method::DELETE, key)
            .query_if(delete.recursive, "recursive")
            .query_if(delete.dir, "dir")
            .expecting(&delete.expect)
    }

    /// Creates a request for the first event from index `from` on; 0 means the next event.
    pub fn wait(key: &str, recursive: bool, from: u64) -> Self {
        let request =
            Self::new(Method::GET, key).query("wait", "true").query_if(recursive, "recursive");
        if from == 0 { request } else { request.query("waitIndex", from.to_string()) }
    }

    /// Returns the equivalent command line of curl.
    pub fn curl(&self, base: &Url) -> String {
        let Request { method, target, body, .. } = self.encode(base);
        let url = format!("{}{target}", base.origin);
        let data = String::from_utf8_lossy(&body);
        if data.is_empty() {
            format!("curl -X {method} {url}")
        } else {
            format!("curl -X {method} {url} -d {data:?}")
        }
    }

    /// Encodes the request for a server with the base URL `base`.
    fn encode(&self, base: &Url) -> Request {
        let mut target = base.below("/v2/keys");
        let _ = write!(target, "{}", utf8_percent_encode(&self.key, &PATH));
        if !self.query.is_empty() {
            let _ = write!(target, "?{}", encoded(&self.query));
        }
        let request = Request::new(self.method.clone(), target);
        if self.form.is_empty() { request } else { request.with_body(FORM, encoded(&self.form)) }
    }
}

fn encoded(pairs: &[(&'static str, String)]) -> String {
    Serializer::new(String::new()).extend_pairs(pairs).finish()
}

/// Client of the v2 keys over HTTP.
#[derive(Debug)]
pub struct KeysClient {
    http: HttpClient,
    endpoints: Endpoints,
    deadline: Duration,
    /// `None` if only one endpoint is asked at a time.
    hedge_delay: Option<Duration>,
    /// ID of the cluster that has answered last; 0 before the first answer.
    cluster: AtomicU64,
    cluster_changes: AtomicU64,
}

impl KeysClient {
    /// Creates a client for a store with these endpoints.
    pub fn new(http: HttpClient, endpoints: impl Into<Endpoints>) -> Self {
        Self {
            http,
            endpoints: endpoints.into(),
            deadline: TIMEOUT,
            hedge_delay: Some(HEDGE_DELAY),
            cluster: AtomicU64::new(0),
            cluster_changes: AtomicU64::new(0),
        }
    }

    /// Sets the timeout for a request to one endpoint. The next one is not asked meanwhile.
    #[must_use]
    pub const fn with_deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self.hedge_delay = None;
        self
    }

    /// Returns the endpoints in their original order.
    pub fn endpoints(&self) -> &[Url] {
        &self.endpoints
    }

    /// Sends a request to one endpoint after the other, until one answers.
    pub async fn send(&self, request: &KeysRequest) -> Result<KeysResponse, KeysFailure> {
        let hedge_delay = self.hedge_delay.filter(|_| request.method.is_safe());
        self.send_within(request, self.deadline, hedge_delay).await
    }

    async fn send_within(
        &self,
        request: &KeysRequest,
        deadline: Duration,
        hedge_delay: Option<Duration>,
    ) -> Result<KeysResponse, KeysFailure> {
        let mut unasked = self.endpoints.in_turn();
        let mut calls = FuturesUnordered::new();
        let mut last = None;
        loop {
            if let Some((number, endpoint)) = unasked.next() {
                calls.push(async move {
                    let encoded = request.encode(endpoint).within(deadline);
                    let result = self.http.call(&endpoint.origin, encoded).await;
                    let result = result.inspect(|response| self.note_cluster(&response.headers));
                    (number, classify(request, endpoint, result))
                });
            }
            let hedge_at = hedge_delay.map(|delay| Instant::now() + delay);
            let Ok(ended) = within(hedge_at, calls.next()).await else { continue };
            let Some((number, verdict)) = ended else { return Err(self.all_failed(last)) };
            match verdict {
                Verdict::Break(answer) => {
                    // A member without a quorum would leave every further write unanswered too.
                    let is_silent = matches!(answer, Err(KeysFailure::Unknown { .. }));
                    let next = (number + usize::from(is_silent)) % self.endpoints.len();
                    self.endpoints.move_to(next);
                    return answer;
                }
                Verdict::Continue(failure) => last = Some(failure),
            }
        }
    }

    /// Waits for the first event of `key` from index `from` on; 0 means the next event. If
    /// `recursive`, events below `key` count too.
    pub async fn wait(&self, key: &str, recursive: bool, from: u64) -> Result<Event, KeysFailure> {
        let events = self.events(|from| KeysRequest::wait(key, recursive, from), from).await;
        Ok(events?.swap_remove(0))
    }

    /// Polls until there is at least one event. `request` creates the request for an index.
    async fn events(
        &self,
        request: impl Fn(u64) -> KeysRequest,
        mut from: u64,
    ) -> Result<Vec<Event>, KeysFailure> {
        loop {
            let poll = tokio::time::timeout(POLL_TIMEOUT, self.poll(request(from), &mut from));
            let polled = tokio::select! {
                biased;
                polled = poll => polled,
                () = self.endpoints.moved() => continue,
            };
            match polled {
                // There was no event, or the server is dead. The next poll fails if the server is
                // dead.
                Err(_) => {}
                Ok(Ok(events)) if events.is_empty() => tokio::time::sleep(EMPTY_POLL_PAUSE).await,
                Ok(ended) => return ended,
            }
        }
    }

    /// Polls once. The server may end the poll without an event.
    async fn poll(&self, request: KeysRequest, from: &mut u64) -> Result<Vec<Event>, KeysFailure> {
        let mut last = None;
        for (number, endpoint) in self.endpoints.in_turn() {
            let opened = self.http.open(&endpoint.origin, request.encode(endpoint)).await;
            let mut streaming = match opened {
                Ok(streaming) => streaming,
                Err(error) => {
                    last = Some(failed(endpoint, &error));
                    continue;
                }
            };
            self.endpoints.prefer(number);
            self.note_cluster(&streaming.headers);
            if let Some(searched) = index_of(&streaming.headers) {
                // The server has no matching events up to this index.
                *from = (*from).max(searched + 1);
            }
            let body = streaming.rest(base::limits::RESPONSE_BYTES_MAX).await;
            let body = body.map_err(|error| failed(endpoint, &error))?;
            if streaming.status.is_success() {
                let events = serde_json::Deserializer::from_slice(&body).into_iter();
                return events
                    .collect::<Result<_, _>>()
                    .map_err(|error| no_event(endpoint, &error));
            }
            let StreamingResponse { status, headers, .. } = streaming;
            return match classify(&request, endpoint, Ok(Response { status, headers, body })) {
                Verdict::Break(answer) => answer.map(|answer| vec![answer.event]),
                Verdict::Continue(failure) => Err(failure),
            };
        }
        Err(self.all_failed(last))
    }

    fn note_cluster(&self, headers: &HeaderMap) {
        let text = headers.get(CLUSTER_ID).and_then(|id| id.to_str().ok());
        let Some(id) = text.and_then(|id| u64::from_str_radix(id, 16).ok()) else { return };

        if ![0, id].contains(&self.cluster.swap(id, Ordering::Relaxed)) {
            self.cluster_changes.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the error for a failure of all endpoints, with the cause at the last one.
    fn all_failed(&self, last: Option<KeysFailure>) -> KeysFailure {
        let names: Vec<String> = self.endpoints.iter().map(ToString::to_string).collect();
        let endpoints = names.join(", ");
        match last {
            Some(KeysFailure::Unreachable { why, .. }) => {
                KeysFailure::Unreachable { endpoints, why }
            }
            Some(other) => other,
            None => KeysFailure::Unreachable { endpoints, why: "no endpoint is given".to_owned() },
        }
    }
}

/// Result of one endpoint: `Break` is final, and after `Continue` the next endpoint is tried.
type Verdict = ControlFlow<Result<KeysResponse, KeysFailure>, KeysFailure>;

fn classify(request: &KeysRequest, endpoint: &Url, result: Result<Response, HttpError>) -> Verdict {
    let may_repeat = request.method.is_safe();
    let response = match result {
        Ok(response) => response,
        Err(error) if may_repeat || error.nothing_was_sent() => {
            return Verdict::Continue(failed(endpoint, &error));
        }
        Err(error) => return Verdict::Break(Err(failed(endpoint, &error))),
    };
    if response.status.is_success() {
        return Verdict::Break(event_of(endpoint, &response));
    }
    match serde_json::from_slice::<KeysError>(&response.body) {
        Ok(refusal) if refusal.is(Code::LeaderElect) => Verdict::Continue(refusal.into()),
        Ok(refusal) if refusal.is(Code::RaftInternal) => {
            let failure = unknown(endpoint, refusal.to_string());
            if may_repeat { Verdict::Continue(failure) } else { Verdict::Break(Err(failure)) }
        }
        Ok(refusal) => Verdict::Break(Err(refusal.into())),
        Err(_) => {
            let failure = unknown(endpoint, format!("it answered {}", response.status));
            if may_repeat { Verdict::Continue(failure) } else { Verdict::Break(Err(failure)) }
        }
    }
}

fn event_of(endpoint: &Url, response: &Response) -> Result<KeysResponse, KeysFailure> {
    let event =
        serde_json::from_slice(&response.body).map_err(|error| no_event(endpoint, &error))?;
    Ok(KeysResponse { event, index: index_of(&response.headers).unwrap_or_default() })
}

fn no_event(endpoint: &Url, error: &serde_json::Error) -> KeysFailure {
    unknown(endpoint, format!("its answer is not an event: {error}"))
}

fn index_of(headers: &HeaderMap) -> Option<u64> {
    headers.get(INDEX)?.to_str().ok()?.parse().ok()
}

fn failed(endpoint: &Url, error: &HttpError) -> KeysFailure {
    if error.nothing_was_sent() {
        KeysFailure::Unreachable { endpoints: endpoint.to_string(), why: cause(error) }
    } else {
        unknown(endpoint, cause(error))
    }
}

fn unknown(endpoint: &Url, why: String) -> KeysFailure {
    KeysFailure::Unknown { endpoint: endpoint.to_string(), why }
}

/// Returns the cause without the endpoint, which the caller adds.
fn cause(error: &HttpError) -> String {
    std::error::Error::source(error).map_or_else(|| error.to_string(), chain)
}

impl Keys for KeysClient {
    fn get<'a>(&'a self, path: &'a str, read: Read) -> Call<'a, KeysResponse> {
        Box::pin(async move { self.send(&KeysRequest::read(path, read)).await })
    }

    fn put<'a>(&'a self, path: &'a str, write: Write) -> Call<'a, KeysResponse> {
        Box::pin(async move { self.send(&KeysRequest::write(path, &write)).await })
    }

    fn delete<'a>(&'a self, path: &'a str, delete: Delete) -> Call<'a, KeysResponse> {
        Box::pin(async move { self.send(&KeysRequest::remove(path, &delete)).await })
    }

    fn watch<'a>(&'a self, path: &'a str, after: u64) -> Call<'a, Event> {
        Box::pin(self.wait(path, true, after + 1))
    }

    fn watch_batch<'a>(&'a self, path: &'a str, after: u64) -> Call<'a, Vec<Event>> {
        let request = move |from| KeysRequest::wait(path, true, from).query(BATCH, "true");
        Box::pin(self.events(request, after + 1))
    }

    fn list<'a>(&'a self, path: &'a str) -> Call<'a, KeysResponse> {
        Box::pin(async move {
            // The short read finds an endpoint that is worth a long wait.
            self.confirm(path).await?;
            let deadline = self.deadline.max(LIST_TIMEOUT);
            self.send_within(&KeysRequest::read(path, Read::ALL), deadline, None).await
        })
    }

    fn cluster_changes(&self) -> u64 {
        self.cluster_changes.load(Ordering::Relaxed)
    }

    fn secret<'a>(&'a self, name: &'a str) -> SecretCall<'a> {
        let client = TrustClient { http: self.http.clone(), endpoints: self.endpoints.clone() };
        Box::pin(async move { client.secret(name).await })
    }

    fn renew<'a>(&'a self, path: &'a str, value: &'a str, ttl: Duration) -> Call<'a, KeysResponse> {
        Box::pin(async move {
            let request = KeysRequest::write(path, &Write::set(value).with_ttl(ttl));
            match self.send(&request.clone().query(RENEW, "true")).await {
                Err(KeysFailure::Refused(_)) => self.send(&request).await,
                answer => answer,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::Arc;

    use tokio::io::AsyncWriteExt as _;

    use super::*;
    use crate::mirror;
    use crate::wire::keys_v2::Action;
    use base::http::scripted::{Reply, ScriptedServer};
    use base::net::{Address, MemoryNet, Net as _};
    use base::tasks::Tasks;

    const FIRST: &str = "http://10.0.0.1:2379";
    const SECOND: &str = "http://10.0.0.2:2379";
    const EVENT: &str =
        r#"{"action":"set","node":{"key":"/a","value":"1","modifiedIndex":7,"createdIndex":7}}"#;
    const AT_7: &str = "X-Etcd-Index: 7\r\n";

    struct Store {
        net: MemoryNet,
        tasks: Tasks,
    }

    impl Store {
        fn new() -> Self {
            Self { net: MemoryNet::default(), tasks: Tasks::default() }
        }

        async fn member(&self, url: &str, replies: Vec<Reply>) -> ScriptedServer {
            let url: Url = url.parse().unwrap();
            ScriptedServer::start(&self.net, &url.origin, &self.tasks, replies).await
        }

        fn client(&self) -> KeysClient {
            let endpoints = [FIRST, SECOND].map(|url| url.parse().unwrap()).to_vec();
            KeysClient::new(HttpClient::new(Arc::new(self.net.clone())), endpoints)
        }
    }

    fn target(request: &KeysRequest) -> (String, String) {
        let encoded = request.encode(&FIRST.parse().unwrap());
        (encoded.target, String::from_utf8(encoded.body.to_vec()).unwrap())
    }

    #[test]
    fn special_characters_are_encoded() {
        let write = Write::set("a b&c=ü").with_ttl(Duration::from_secs(30));
        let request = KeysRequest::write("/x y/ü?", &write.expecting(Expect::Value("1+1".into())));
        let (target, body) = target(&request);
        assert_eq!(target, "/v2/keys/x%20y/%C3%BC%3F?prevValue=1%2B1");
        assert_eq!(body, "value=a+b%26c%3D%C3%BC&ttl=30");
    }

    #[test]
    fn condition_of_a_removal_is_in_the_url() {
        let delete = Delete { recursive: true, dir: false, expect: Expect::Index(9) };
        let (target, body) = target(&KeysRequest::remove("/a", &delete));
        assert_eq!((target.as_str(), body.as_str()), ("/v2/keys/a?recursive=true&prevIndex=9", ""));
    }

    #[tokio::test(start_paused = true)]
    async fn response_has_the_index_of_the_store() {
        let store = Store::new();
        store.member(FIRST, vec![Reply::status(200, AT_7, EVENT)]).await;
        let answer = store.client().get("/a", Read::default()).await.unwrap();
        assert_eq!((answer.event.action, answer.index), (Action::Set, 7));
    }

    #[tokio::test(start_paused = true)]
    async fn next_endpoint_is_tried_and_remembered() {
        let store = Store::new();
        let second = store.member(SECOND, vec![Reply::ok(EVENT), Reply::ok(EVENT)]).await;
        let client = store.client();
        client.put("/a", Write::set("1")).await.unwrap();
        let first = store.member(FIRST, vec![]).await;
        client.put("/a", Write::set("1")).await.unwrap();
        assert_eq!((first.connections(), second.requests().len()), (0, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn clients_of_one_command_wait_for_a_silent_member_once() {
        let store = Store::new();
        let first = store.member(FIRST, vec![Reply::Hang]).await;
        let secret = || Reply::ok(r#""YQ==""#);
        store.member(SECOND, vec![secret(), secret(), Reply::ok(EVENT)]).await;

        let client = store.client();
        for _ in 0..2 {
            assert_eq!(client.secret("a").await.unwrap(), b"a");
        }
        client.put("/a", Write::set("1")).await.unwrap();
        assert_eq!(first.connections(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn unanswered_write_is_unknown_and_not_retried() {
        let store = Store::new();
        store.member(FIRST, vec![Reply::Hang]).await;
        let second = store.member(SECOND, vec![Reply::ok(EVENT)]).await;
        let failed = store.client().put("/a", Write::set("1")).await.unwrap_err();
        assert_eq!(
            failed.to_string(),
            "the store at http://10.0.0.1:2379 did not answer: the deadline passed",
        );
        assert_eq!(second.connections(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn unanswered_read_is_retried_at_the_next_endpoint() {
        let store = Store::new();
        store.member(FIRST, vec![Reply::Hang]).await;
        store.member(SECOND, vec![Reply::ok(EVENT)]).await;
        let begun = Instant::now();
        store.client().get("/a", Read::default()).await.unwrap();
        assert_eq!(begun.elapsed().as_secs(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_endpoint_may_answer_after_the_next_one_is_asked() {
        let store = Store::new();
        let first = Address::Tcp(([10, 0, 0, 1], 2379).into());
        let mut incoming = store.net.bind(&first).await.unwrap();
        store.tasks.spawn_until_stopped("slow member", async move {
            let (mut io, _) = incoming.accept().await.unwrap();
            tokio::time::sleep(Duration::from_secs(3)).await;
            io.write_all(format!("HTTP/1.0 200 OK\r\n\r\n{EVENT}").as_bytes()).await.unwrap();
        });
        let second = store.member(SECOND, vec![Reply::Hang]).await;
        store.client().get("/a", Read::default()).await.unwrap();
        assert_eq!(second.connections(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn refusal_has_the_error_of_the_store() {
        let store = Store::new();
        let body = r#"{"errorCode":105,"message":"Key already exists","cause":"/a","index":7}"#;
        store.member(FIRST, vec![Reply::status(412, "", body)]).await;
        let failed = store.client().put("/a", Write::set("1")).await.unwrap_err();
        assert!(failed.is(Code::NodeExist));
        assert_eq!(failed.to_string(), "105: Key already exists (/a) [7]");
    }

    #[tokio::test(start_paused = true)]
    async fn error_names_all_unreachable_endpoints() {
        let failed = Store::new().client().get("/a", Read::default()).await.unwrap_err();
        assert_eq!(
            failed.to_string(),
            "cannot reach the store at http://10.0.0.1:2379, http://10.0.0.2:2379: connection refused",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn idle_watch_continues_after_the_searched_index() {
        let store = Store::new();
        let head = "HTTP/1.1 200 OK\r\nX-Etcd-Index: 20\r\nTransfer-Encoding: chunked\r\n\r\n";
        let event = format!("{head}{:x}\r\n{EVENT}\r\n0\r\n\r\n", EVENT.len());
        let first = store.member(FIRST, vec![Reply::Raw(head.into()), Reply::Raw(event)]).await;
        let event = store.client().watch("/a", 4).await.unwrap();
        assert_eq!(event.node.unwrap().modified_index, 7);
        let requests = first.requests();
        assert!(requests[0].starts_with("GET /v2/keys/a?wait=true&recursive=true&waitIndex=5 "));
        assert!(requests[1].starts_with("GET /v2/keys/a?wait=true&recursive=true&waitIndex=21 "));
    }

    #[tokio::test(start_paused = true)]
    async fn mirror_lists_again_when_another_cluster_answers() {
        let store = Store::new();
        let of =
            |cluster| Reply::status(200, &format!("{AT_7}X-Etcd-Cluster-Id: {cluster}\r\n"), EVENT);
        // A list is two requests, and the third is the watch.
        store.member(FIRST, ["a1", "a1", "b2", "b2", "b2"].map(of).into()).await;

        let mut changes = mirror::follow(Arc::new(store.client()), "/", &store.tasks);
        for _ in 0..2 {
            let change = changes.recv().await;
            assert_matches!(change, Some(mirror::Change::Listed(_)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn empty_poll_is_repeated() {
        let store = Store::new();
        store.member(FIRST, vec![Reply::ok(""), Reply::ok(EVENT)]).await;
        store.client().watch("/a", 4).await.unwrap();
    }
}
