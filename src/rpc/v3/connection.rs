//! HTTP/2 connection to a member, with the clients of its gRPC services.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use http::{HeaderValue, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::oneshot;
use tonic::body::Body;
use tonic::{Code, Status};
use tower_service::Service;

use crate::v3::Settings;
use crate::wire::v3::etcdserverpb as pb;
use crate::wire::v3::etcdserverpb::auth_client::AuthClient;
use crate::wire::v3::etcdserverpb::cluster_client::ClusterClient;
use crate::wire::v3::etcdserverpb::kv_client::KvClient;
use crate::wire::v3::etcdserverpb::lease_client::LeaseClient;
use crate::wire::v3::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::wire::v3::etcdserverpb::watch_client::WatchClient;
use crate::wire::v3::v3electionpb::election_client::ElectionClient;
use crate::wire::v3::v3lockpb::lock_client::LockClient;
use base::exit::chain;
use base::http::client::Login;
use base::http::dial;
use base::http::streams::Streams;
use base::net::{Alpn, Layer, Layered, Net};
use base::tasks::Tasks;
use base::url::{Origin, Url};

/// Clients of the gRPC services of one member, over one connection.
#[derive(Debug, Clone)]
pub struct Services {
    /// Endpoint of the member.
    pub at: Url,
    pub kv: KvClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub watch: WatchClient<Channel>,
    /// Members.
    pub cluster: ClusterClient<Channel>,
    /// Users and roles.
    pub auth: AuthClient<Channel>,
    /// Status and maintenance.
    pub maintenance: MaintenanceClient<Channel>,
    channel: Channel,
}

/// An endpoint cannot be used.
#[derive(Debug)]
pub(super) enum DialError {
    /// There is no connection, for this reason.
    Failed(String),
    /// The store refuses the user. Other endpoints would do so too.
    Refused(Status),
}

impl Services {
    /// Connects, and waits until the server has sent data. A connection alone is not enough,
    /// because the kernel also accepts connections for a process that hangs.
    pub(super) async fn dial(
        net: &dyn Net,
        tasks: &Tasks,
        settings: &Settings,
        endpoint: &Url,
    ) -> Result<Self, DialError> {
        let failed = |error: &dyn std::error::Error| DialError::Failed(chain(error));
        let io = dial::connect(net, &endpoint.origin, Alpn::Http2, None).await;
        let (sender, first_byte) = oneshot::channel();
        let layer = FirstByteNotifier(Some(sender));
        let io = Layered { io: io.map_err(|error| failed(&error))?, layer };
        let ping_interval = Some(settings.ping_interval).filter(|interval| !interval.is_zero());
        let mut builder = http2::Builder::new(Streams(tasks.clone()));
        builder
            .timer(TokioTimer::new())
            .keep_alive_interval(ping_interval)
            .keep_alive_timeout(settings.ping_timeout);
        let (requests, connection) =
            builder.handshake(TokioIo::new(io)).await.map_err(|error| failed(&error))?;
        let mut connection = Box::pin(connection);
        tokio::select! {
            biased;
            ended = &mut connection => {
                let closed = || "the server closed the connection".to_owned();
                let mut why = ended.map_or_else(|error| chain(&error), |()| closed());
                // In TLS 1.3 the client learns only now what the server thinks of its certificate.
                if endpoint.origin.is_encrypted() {
                    why.push_str("; perhaps it accepts no client without a certificate, or not this one");
                } else if why.contains("frame with invalid size") {
                    // These are the first bytes of a TLS alert.
                    why.push_str("; perhaps it serves only `https://`");
                }
                return Err(DialError::Failed(why));
            }
            _ = first_byte => {}
        }
        tasks.spawn("connection", |stop| async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                // Open calls fail with the reason.
                _ = connection => {}
            }
        });
        Ok(Self::new(endpoint, Channel { requests, token: None }, settings))
    }

    /// Returns the services for the user of the settings.
    pub(super) async fn logged_in(mut self, settings: &Settings) -> Result<Self, DialError> {
        let token = match &settings.login {
            None => return Ok(self),
            Some(Login::Token(token)) => token.clone(),
            Some(Login::Password { user, password }) => {
                let request =
                    pb::AuthenticateRequest { name: user.clone(), password: password.clone() };
                match self.auth.authenticate(request).await {
                    Ok(answer) => answer.into_inner().token,
                    // Then everybody may do everything.
                    Err(status) if status.code() == Code::FailedPrecondition => return Ok(self),
                    Err(status) if status.code() == Code::Unavailable => {
                        return Err(DialError::Failed(status.message().to_owned()));
                    }
                    Err(status) => return Err(DialError::Refused(status)),
                }
            }
        };
        let mut token =
            HeaderValue::try_from(token).map_err(|error| DialError::Failed(error.to_string()))?;
        token.set_sensitive(true);
        let channel = Channel { token: Some(token), ..self.channel };
        Ok(Self::new(&self.at, channel, settings))
    }

    fn new(at: &Url, channel: Channel, settings: &Settings) -> Self {
        let origin = origin(&at.origin);
        let parts = || (channel.clone(), origin.clone());
        let (request, response) = (settings.request_bytes_max, settings.response_bytes_max);
        let kv = KvClient::with_origin(parts().0, parts().1);
        let watch = WatchClient::with_origin(parts().0, parts().1);
        Self {
            at: at.clone(),
            kv: kv.max_encoding_message_size(request).max_decoding_message_size(response),
            lease: LeaseClient::with_origin(parts().0, parts().1)
                .max_decoding_message_size(response),
            watch: watch.max_decoding_message_size(response),
            cluster: ClusterClient::with_origin(parts().0, parts().1),
            auth: AuthClient::with_origin(parts().0, parts().1),
            maintenance: MaintenanceClient::with_origin(parts().0, parts().1),
            channel,
        }
    }

    /// Sends a gRPC call as it is.
    pub async fn forward(
        mut self,
        request: http::Request<Body>,
    ) -> Result<http::Response<Incoming>, Status> {
        let (mut head, body) = request.into_parts();
        let mut uri = origin(&self.at.origin).into_parts();
        uri.path_and_query = head.uri.into_parts().path_and_query;
        let uri = Uri::from_parts(uri);
        head.uri = uri.map_err(|_| Status::invalid_argument("the call has no path"))?;
        self.channel.call(http::Request::from_parts(head, body)).await
    }

    pub fn lock(&self) -> LockClient<Channel> {
        LockClient::with_origin(self.channel.clone(), origin(&self.at.origin))
    }

    pub fn election(&self) -> ElectionClient<Channel> {
        ElectionClient::with_origin(self.channel.clone(), origin(&self.at.origin))
    }

    pub(super) fn is_open(&self) -> bool {
        !self.channel.requests.is_closed()
    }
}

/// Converts an origin to the URI in HTTP/2 requests.
fn origin(origin: &Origin) -> Uri {
    let text = format!("{}://{}", origin.http_scheme(), origin.host_header());
    text.parse().unwrap_or_else(|_| Uri::from_static("http://localhost"))
}

/// Transport for the generated gRPC clients.
#[derive(Debug, Clone)]
pub struct Channel {
    requests: SendRequest<Body>,
    /// Token of the user.
    token: Option<HeaderValue>,
}

impl Service<http::Request<Body>> for Channel {
    type Response = http::Response<Incoming>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Status>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.requests.poll_ready(cx).map_err(|error| connection_error(&error))
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        if let Some(token) = &self.token {
            request.headers_mut().insert("token", token.clone());
        }
        let response = self.requests.send_request(request);
        Box::pin(async move { response.await.map_err(|error| connection_error(&error)) })
    }
}

fn connection_error(error: &hyper::Error) -> Status {
    Status::unavailable(format!("connection error: desc = \"{}\"", chain(error)))
}

/// Sends a notification when the first byte is received.
struct FirstByteNotifier(Option<oneshot::Sender<()>>);

impl Layer for FirstByteNotifier {
    fn poll_read(
        &mut self,
        io: Pin<&mut impl AsyncRead>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = io.poll_read(context, buffer);
        if buffer.filled().len() > before
            && let Some(first_byte) = self.0.take()
        {
            // The receiver is dropped if the dial was cancelled.
            first_byte.send(()).ok();
        }
        read
    }
}
