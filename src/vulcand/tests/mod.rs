//! One balancer with its store, its servers and its clients, in memory and with a paused clock.

mod bad_input;
mod changes;
mod failures;
mod handshakes;
mod plain_text;
mod protocols;
mod recording;
mod requests;
mod routing;
mod sites;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::client::conn::http2;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::cli::vctl;
use crate::run::{World, run};
use crate::settings::Settings;
use base::cli::output::Output;
use base::clock::{Timestamp, TokioClock};
use base::exit::Exit;
use base::http::client::HttpClient;
use base::http::proxy::Proxies;
use base::net::{self, Accepted, Address, Call, Caller, Io, MemoryNet, Net};
use base::tasks::Tasks;
use rpc::keys::{Delete, Expect, Keys as _, Write};
use store::memory_keys::MemoryKeys;

const PROXY: u16 = 8181;
const API: u16 = 8182;
/// Port of a machine without power: a connection gets no answer.
const VANISHED: u16 = 9999;
/// The same for a whole address.
const VANISHED_HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 9));

/// Network whose clients all have the address 127.0.0.1.
#[derive(Debug, Clone, Default)]
struct Loopback(MemoryNet, Arc<std::sync::atomic::AtomicBool>);

struct FromLoopback(Box<dyn net::Incoming>);

impl net::Incoming for FromLoopback {
    fn accept(&mut self) -> Call<'_, Accepted> {
        Box::pin(async {
            Ok((self.0.accept().await?.0, Caller::at(Some(([127, 0, 0, 1], 1).into()))))
        })
    }

    fn local(&self) -> Address {
        self.0.local()
    }
}

impl Net for Loopback {
    fn bind<'a>(&'a self, address: &'a Address) -> Call<'a, Box<dyn net::Incoming>> {
        Box::pin(async { Ok(Box::new(FromLoopback(self.0.bind(address).await?)) as _) })
    }

    fn connect<'a>(&'a self, address: &'a Address) -> Call<'a, Box<dyn Io>> {
        let is_far = matches!(address, Address::Tcp(to) if to.ip() == VANISHED_HOST);
        if (is_far || *address == at(VANISHED)) && self.1.load(std::sync::atomic::Ordering::Relaxed)
        {
            return Box::pin(std::future::pending());
        }
        self.0.connect(address)
    }

    fn resolve<'a>(&'a self, host: &'a str) -> Call<'a, Vec<IpAddr>> {
        self.0.resolve(if host.parse() == Ok(VANISHED_HOST) { host } else { "127.0.0.1" })
    }

    fn inherited(&self) -> io::Result<Vec<Box<dyn net::Incoming>>> {
        Ok(Vec::new())
    }
}

fn at(port: u16) -> Address {
    SocketAddr::from(([127, 0, 0, 1], port)).into()
}

pub(crate) fn settings() -> Settings {
    Settings {
        prefix: "/vulcand".to_owned(),
        listen: Some(format!("127.0.0.1:{PROXY}")),
        certificate: None,
        interface: Some("127.0.0.1".to_owned()),
        trusted_proxies: Vec::new(),
        has_proxy_protocol: false,
        issuer: None,
        api: format!("127.0.0.1:{API}"),
        seal_key: None,
        client_read: Duration::from_mins(1),
        client_write: Duration::from_mins(1),
        head_bytes_max: 64 << 10,
        dial: Duration::from_secs(5),
        server_read: Duration::from_secs(50),
        trusts_forwarded: false,
        connections_max: 100,
        saved: None,
        stop_mark: None,
        access_log: None,
        kept_log: None,
        severity: "INFO",
    }
}

/// Returns settings with a seal key that repeats this digit.
fn sealing(digit: &str) -> Settings {
    Settings { seal_key: digit.repeat(64).parse().ok(), ..settings() }
}

/// Lets all tasks run until they wait: only then does the paused clock advance.
async fn settle() {
    sleep(Duration::from_millis(10)).await;
}

struct Rig {
    net: Loopback,
    keys: Arc<MemoryKeys>,
    tasks: Tasks,
    balancer: Tasks,
}

impl Rig {
    /// Starts a balancer, and the servers `a`, `b`, `c` and `bad` at the ports from 9001 on.
    async fn with(settings: Settings) -> Self {
        let keys = Arc::new(MemoryKeys::new(Arc::new(TokioClock::starting_at(Timestamp::EPOCH))));
        let mut rig = Self {
            net: Loopback::default(),
            keys,
            tasks: Tasks::default(),
            balancer: Tasks::default(),
        };
        for (port, name) in (9001..).zip(["a", "b", "c", "bad"]) {
            rig.serve(port, move |request| echo(name, request)).await;
        }
        rig.start(settings).await;
        rig
    }

    /// Returns a rig whose frontend `f` sends all requests to the backend `b` with these servers.
    async fn routed(ports: &[u16]) -> Self {
        let rig = Self::with(settings()).await;
        rig.route(ports).await;
        rig
    }

    async fn route(&self, ports: &[u16]) {
        self.put("backends/b/backend", r#"{"Type":"http"}"#).await;
        self.frontend("{}").await;
        for (id, port) in ports.iter().enumerate() {
            self.server(id, *port).await;
        }
    }

    async fn server(&self, id: usize, port: u16) {
        self.put(
            &format!("backends/b/servers/{id}"),
            &format!(r#"{{"url":"http://127.0.0.1:{port}"}}"#),
        )
        .await;
    }

    async fn frontend(&self, settings: &str) {
        let text = format!(
            r#"{{"Type":"http","BackendId":"b","Route":"PathRegexp(`/.*`)","Settings":{settings}}}"#
        );
        self.put("frontends/f/frontend", &text).await;
    }

    async fn start(&mut self, settings: Settings) {
        let world = World {
            id_prefix: Some(String::new()),
            net: Arc::new(self.net.clone()),
            keys: self.keys.clone(),
            services: Some(self.keys.clone()),
            proxies: Proxies::default(),
        };
        let (ready, is_ready) = oneshot::channel();
        self.balancer = Tasks::default();
        self.balancer.spawn("balancer", |stop| async move {
            run(settings, world, stop, || ready.send(()).unwrap()).await.unwrap();
        });
        is_ready.await.unwrap();
    }

    async fn stop(&self) {
        self.balancer.clone().drain(Duration::from_mins(1)).await.unwrap();
    }

    /// Starts a server. The token kills it with its connections.
    async fn serve<F>(
        &self,
        port: u16,
        answer: impl Fn(Request<Incoming>) -> F + Clone + Send + 'static,
    ) -> CancellationToken
    where
        F: Future<Output = Response<Body>> + Send + 'static,
    {
        self.serve_at(at(port), answer).await
    }

    async fn serve_at<F>(
        &self,
        address: Address,
        answer: impl Fn(Request<Incoming>) -> F + Clone + Send + 'static,
    ) -> CancellationToken
    where
        F: Future<Output = Response<Body>> + Send + 'static,
    {
        let mut incoming = self.net.bind(&address).await.unwrap();
        let tasks = self.tasks.child();
        let kill = tasks.stopping();
        tasks.clone().spawn_until_stopped("server", async move {
            while let Ok((io, _)) = incoming.accept().await {
                let answer = answer.clone();
                let service = service_fn(move |request| {
                    let response = answer(request);
                    async { Ok::<_, !>(response.await) }
                });
                let served = http1::Builder::new()
                    .serve_connection(TokioIo::new(io), service)
                    .with_upgrades();
                tasks.spawn_until_stopped("connection", async { drop(served.await) });
            }
        });
        kill
    }

    /// Writes a key. A path without `/` at its beginning is one of vulcand's.
    async fn put(&self, path: &str, value: &str) {
        self.keys.put(&full(path), Write::set(value)).await.unwrap();
        settle().await;
    }

    async fn delete(&self, path: &str) {
        self.keys
            .delete(&full(path), Delete { recursive: true, dir: false, expect: Expect::Anything })
            .await
            .unwrap();
        settle().await;
    }

    async fn dial(&self, port: u16) -> Box<dyn Io> {
        self.net.connect(&at(port)).await.unwrap()
    }

    async fn connect(&self, port: u16) -> io::Result<Client> {
        Ok(self.speak(self.net.connect(&at(port)).await?).await)
    }

    async fn speak(&self, io: Box<dyn Io>) -> Client {
        let (sender, driver) =
            hyper::client::conn::http1::handshake(TokioIo::new(io)).await.unwrap();
        self.tasks.spawn_short(async { drop(driver.with_upgrades().await) });
        Client(sender)
    }

    async fn speak_http2(&self, io: Box<dyn Io>) -> http2::SendRequest<Body> {
        let (sender, driver) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(io)).await.unwrap();
        self.tasks.spawn_short(async { drop(driver.await) });
        sender
    }

    /// Returns the status and the body for a request such as `GET /x`, on a new connection.
    async fn ask(&self, line: &str, body: &str) -> (u16, String) {
        self.connect(PROXY).await.unwrap().ask(line, body).await
    }

    async fn api(&self, line: &str, body: &str) -> (u16, String) {
        self.connect(API).await.unwrap().ask(line, body).await
    }

    /// Sends bytes, and returns all that comes until the connection is closed.
    async fn raw(&self, text: &str) -> String {
        let (mut reader, mut writer) = tokio::io::split(self.dial(PROXY).await);
        let mut answer = String::new();
        // The balancer may close the connection before it has read everything.
        let (_, read) =
            tokio::join!(writer.write_all(text.as_bytes()), reader.read_to_string(&mut answer));
        read.unwrap();
        answer
    }

    /// Returns the response to a `GET` of a URL such as `host/x`, with headers such as `a: 1`.
    async fn get(&self, url: &str, headers: &[&str]) -> Response<Incoming> {
        let pairs = headers.iter().map(|line| line.split_once(": ").unwrap());
        let request = pairs.fold(request(&format!("GET {url}")), |request, (name, value)| {
            request.header(name, value)
        });
        self.connect(PROXY).await.unwrap().send(request.body(Body::empty()).unwrap()).await
    }

    /// Returns the name of the server that answers such a request, or else the status.
    async fn who(&self, url: &str, headers: &[&str]) -> String {
        name(read(self.get(url, headers).await).await)
    }

    /// Opens a connection of HTTP/2 on which the test opens the windows.
    async fn http2(&self) -> h2::client::SendRequest<Bytes> {
        let (sender, driver) = h2::client::Builder::new()
            .initial_connection_window_size(1 << 30)
            .handshake(self.dial(PROXY).await)
            .await
            .unwrap();
        self.tasks.spawn_short(async { drop(driver.await) });
        sender
    }

    /// Returns the output of `vctl status`.
    async fn status(&self) -> String {
        self.vctl(&["status"]).await.1
    }

    /// Runs `vctl` with words that have no spaces. It must succeed.
    async fn must(&self, line: &str) -> String {
        let (exit, text) = self.vctl(&line.split(' ').collect::<Vec<_>>()).await;
        assert_eq!(exit, Exit::Ok, "{line}: {text}");
        text
    }

    /// Runs `vctl`, and returns its output and its errors.
    async fn vctl(&self, words: &[&str]) -> (Exit, String) {
        let command = (vctl::APPLET.command)();
        let words: Vec<_> = ["vctl"].iter().chain(words).map(Into::into).collect();
        let words = (vctl::APPLET.rewrite)(&command, &words);
        let (mut output, kept) = Output::kept();
        let http = HttpClient::new(Arc::new(self.net.clone()));
        let exit =
            vctl::run(&command.try_get_matches_from(words).unwrap(), http, &mut output).await;
        (exit, kept.out() + &kept.err())
    }
}

/// Returns the name of the server that has answered, or else the status.
fn name((status, body): (u16, String)) -> String {
    if status == 200 { body.split(':').next().unwrap().to_owned() } else { status.to_string() }
}

fn full(path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("/vulcand/{path}") }
}

/// Connection of HTTP/1.1.
struct Client(SendRequest<Body>);

impl Client {
    async fn send(&mut self, request: Request<Body>) -> Response<Incoming> {
        self.0.ready().await.unwrap();
        self.0.send_request(request).await.unwrap()
    }

    async fn ask(&mut self, line: &str, body: &str) -> (u16, String) {
        read(self.send(request(line).body(body.to_owned().into()).unwrap()).await).await
    }
}

/// Begins a request such as `GET /x` or `GET host/x`.
fn request(line: &str) -> http::request::Builder {
    let (method, url) = line.split_once(' ').unwrap();
    let (host, path) = url.split_at(url.find('/').unwrap());
    Request::builder()
        .method(method)
        .uri(path)
        .header("host", if host.is_empty() { "h" } else { host })
}

async fn read(response: Response<Incoming>) -> (u16, String) {
    let status = response.status().as_u16();
    (status, String::from_utf8(response.collect().await.unwrap().to_bytes().into()).unwrap())
}

/// Says what was asked, as the servers of the recording do. `/slow` takes ten seconds.
async fn echo(name: &str, request: Request<Incoming>) -> Response<Body> {
    let (head, body) = request.into_parts();
    let shown = head.headers.iter().filter(|(name, _)| {
        ["x", "host", "cookie"].iter().any(|prefix| name.as_str().starts_with(prefix))
    });
    let mut words: Vec<String> =
        shown.map(|(name, value)| format!("{name}={}", value.to_str().unwrap())).collect();
    words.sort();
    let body = body.collect().await.map_or_default(http_body_util::Collected::to_bytes);
    words.extend((!body.is_empty()).then(|| format!("body={}", String::from_utf8_lossy(&body))));
    if head.uri == "/slow" {
        sleep(Duration::from_secs(10)).await;
    }
    let text = format!("{name}: {} {} {}\n", head.method, head.uri, words.join(" "));
    Response::builder().status(if name == "bad" { 500 } else { 200 }).body(text.into()).unwrap()
}
