//! A client that sends any request of the table, with or without a certificate and a password.

use std::net::SocketAddrV4;
use std::path::Path;
use std::sync::Arc;

use base::http::client::{HttpClient, Request};
use base::http::dial;
use base::net::tls::{Holder, TlsFiles, Trust};
use base::net::{Alpn, Net, TokioNet};
use base::tasks::Tasks;
use base::url::{Origin, Url};
use bytes::Bytes;
use h2::client::SendRequest;
use http::{HeaderValue, header};
use rpc::trust_http::joining;
use rpc::wire::v3::json;
use testbed::etcd::ANSWER;

/// Proof of a caller's identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Proof {
    None,
    /// The password `pw` of this user.
    Password(&'static str),
    /// A certificate with this name.
    Certificate(&'static str),
    /// None, on a connection that asks to join.
    Joining,
}

/// Client of one port.
pub(super) struct Caller {
    origin: Origin,
    http: HttpClient,
    grpc: SendRequest<Bytes>,
    proof: Proof,
    token: Option<HeaderValue>,
    tasks: Tasks,
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.tasks.stop();
    }
}

/// Returns the path of a method such as `KV/Put`.
pub(super) fn path_of(call: &str) -> String {
    let package = match call.split_once('/').unwrap().0 {
        "Election" => "v3electionpb",
        "Lock" => "v3lockpb",
        "Health" => "grpc.health.v1",
        _ => "etcdserverpb",
    };
    format!("/{package}.{call}")
}

/// Returns a network whose TLS connections show this proof.
pub(super) fn net_of(certificates: &Path, proof: Proof) -> Arc<dyn Net> {
    let file = |name: &str| Some(certificates.join(name).to_string_lossy().into_owned());
    let files = match proof {
        Proof::Certificate(name) => TlsFiles {
            authorities: file("ca.pem"),
            certificate: file(&format!("{name}.pem")),
            key: file(&format!("{name}-key.pem")),
        },
        Proof::None | Proof::Password(_) => TlsFiles::default(),
        Proof::Joining => {
            return joining(&Holder::read(&certificates.join("ca.pem")).unwrap().fingerprint());
        }
    };
    files.secure(Arc::new(TokioNet::default()), Trust::Known).unwrap()
}

impl Caller {
    /// Connects. A caller with a certificate uses TLS.
    pub(super) async fn new(at: SocketAddrV4, certificates: &Path, proof: Proof) -> Self {
        let net = net_of(certificates, proof);
        let scheme = match proof {
            Proof::Certificate(_) | Proof::Joining => "https",
            Proof::None | Proof::Password(_) => "http",
        };
        let Url { origin, .. } = format!("{scheme}://{at}").parse().unwrap();
        let alpn = if proof == Proof::Joining { Alpn::Unnamed } else { Alpn::Http2 };
        let io = dial::connect(&*net, &origin, alpn, None).await.unwrap();
        let (grpc, connection) = h2::client::handshake(io).await.unwrap();
        let tasks = Tasks::default();
        tasks.spawn_until_stopped("connection", async move { drop(connection.await) });
        let mut caller =
            Self { origin, http: HttpClient::new(net), grpc, proof, token: None, tasks };
        caller.log_in().await;
        caller
    }

    /// Gets a token, if the caller has a password and the store gives one.
    pub(super) async fn log_in(&mut self) {
        let Proof::Password(name) = self.proof else { return };
        self.token = None;
        let login = format!(r#"{{"name":"{name}","password":"pw"}}"#);
        let answer = serde_json::from_str(&self.call("Auth/Authenticate", &login).await);
        let answer: serde_json::Value = answer.unwrap_or_default();
        self.token = answer["token"].as_str().map(|token| token.parse().unwrap());
    }

    /// Calls a method of gRPC. Returns the first response as JSON, or the text of the error.
    pub(super) async fn call(&self, call: &str, request: &str) -> String {
        tokio::time::timeout(ANSWER, self.exchange(call, request)).await.expect(call)
    }

    async fn exchange(&self, call: &str, request: &str) -> String {
        let path = path_of(call);
        let method = json::method(&path);
        let encode = |method: &json::Method| json::to_proto(method.input, request.as_bytes());
        let message = method.map_or_default(|method| encode(method).expect(call));
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        let mut head = http::Request::post(format!("{}{path}", self.origin))
            .header(header::CONTENT_TYPE, "application/grpc")
            .header(header::TE, "trailers");
        if let Some(token) = &self.token {
            head = head.header("token", token);
        }
        let mut grpc = self.grpc.clone().ready().await.unwrap();
        let (response, mut body) = grpc.send_request(head.body(()).unwrap(), false).unwrap();
        let is_complete = method.is_none_or(|method| !method.client_streaming);
        // A refusal may come before the message.
        body.send_data([&[0], &length[..], &message].concat().into(), is_complete).ok();
        let (head, mut body) = response.await.expect(call).into_parts();
        let text = |headers: &http::HeaderMap| {
            Some(headers.get("grpc-message")?.to_str().unwrap().replace("%20", " "))
        };
        if let Some(text) = text(&head.headers) {
            return text;
        }
        let mut received = Vec::new();
        while let Some(data) = body.data().await {
            let data = data.expect(call);
            body.flow_control().release_capacity(data.len()).unwrap();
            received.extend_from_slice(&data);
            let Some((&[_, a, b, c, d], rest)) = received.split_first_chunk() else { continue };
            if let Some(message) = rest.get(..u32::from_be_bytes([a, b, c, d]) as usize) {
                let decode =
                    |method: &json::Method| json::from_proto(method.output, message).unwrap();
                return method.map_or_default(decode);
            }
        }
        body.trailers().await.unwrap().as_ref().and_then(text).expect(call)
    }

    /// Sends an HTTP request. Returns the status and the first part of the body.
    pub(super) async fn ask(&self, method: &str, path: &str, body: &str) -> String {
        let mut request = Request::new(method.parse().unwrap(), path);
        if !body.is_empty() {
            request = request.with_body("application/json", body.to_owned());
        }
        let mut http = self.http.clone();
        match (self.proof, &self.token) {
            (_, Some(token)) if path.starts_with("/v3") => {
                request = request.with(header::AUTHORIZATION, token.clone());
            }
            (Proof::Password(name), _) if !path.starts_with("/v3") => {
                http = http.with_user(name, "pw");
            }
            _ => {}
        }
        let answer = async {
            let mut response = http.open(&self.origin, request).await.expect(path);
            let first = response.chunk().await.expect(path).unwrap_or_default();
            format!("{} {}", response.status, String::from_utf8_lossy(&first))
        };
        tokio::time::timeout(ANSWER, answer).await.expect(path)
    }
}
