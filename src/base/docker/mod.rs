//! Client of the Docker Engine API. Its seam is the network, so a test serves [`SOCKET`] on a `MemoryNet`.

mod exec;
pub mod image_name;
pub mod run_line;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::http::client::{HttpClient, HttpError, Request, StreamingResponse};
use crate::net::{Net, TokioNet};
use crate::url::Origin;

pub use exec::Ended;

/// Socket of Docker's daemon.
pub const SOCKET: &str = "/run/docker.sock";
/// Address at which containers reach the machine's resolver, which knows the names of services.
pub const RESOLVER: &str = "169.254.53.53";
const PID_FILE: &str = "/run/docker.pid";
/// Longest body of a refusal.
const REFUSAL_BYTES_MAX: usize = 64 << 10;

/// A request has failed.
#[derive(Debug, thiserror::Error)]
pub enum DockerError {
    #[error("cannot reach Docker")]
    Unreachable(#[from] HttpError),
    #[error("Docker answers {status}: {message}")]
    Refused { status: StatusCode, message: String },
    #[error("cannot read Docker's answer")]
    Answer(#[from] serde_json::Error),
}

impl DockerError {
    fn refusal(status: StatusCode, body: &[u8]) -> Self {
        let body: Value = serde_json::from_slice(body).unwrap_or_default();
        let message = body["message"].as_str().unwrap_or_default().replace(char::is_control, " ");
        Self::Refused { status, message }
    }

    /// Returns `true` if Docker has no such object.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { status, .. } if *status == StatusCode::NOT_FOUND)
    }
}

/// Container as Docker lists it.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Container {
    pub id: String,
    #[serde(rename = "ImageID")]
    pub image_id: String,
    names: Option<Vec<String>>,
    mounts: Option<Vec<Mount>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Mount {
    #[serde(default)]
    source: PathBuf,
    #[serde(rename = "RW")]
    is_writable: bool,
}

impl Container {
    pub fn name(&self) -> Option<&str> {
        Some(self.names.as_ref()?.first()?.trim_start_matches('/'))
    }

    /// Returns the paths of the machine that it may write to.
    pub fn writable_paths(&self) -> impl Iterator<Item = &Path> {
        self.mounts.iter().flatten().filter(|mount| mount.is_writable).map(|mount| &*mount.source)
    }
}

/// Docker's daemon, with a timeout for each request.
#[derive(Debug)]
pub struct Docker {
    http: HttpClient,
    timeout: Duration,
}

impl Docker {
    pub fn new(net: Arc<dyn Net>, timeout: Duration) -> Self {
        Self { http: HttpClient::new(net), timeout }
    }

    /// Returns that of this machine. A request starts it.
    pub fn local(timeout: Duration) -> Self {
        Self::new(Arc::new(TokioNet::default()), timeout)
    }

    /// The same, unless it is off.
    pub fn if_running(timeout: Duration) -> Option<Self> {
        Path::new(PID_FILE).exists().then(|| Self::local(timeout))
    }

    /// Returns the body of an answer that tells of success.
    pub async fn call(&self, request: Request) -> Result<Vec<u8>, DockerError> {
        let response = self.http.call(&Origin::unix(SOCKET), request.within(self.timeout)).await?;
        if response.status.is_success() {
            return Ok(response.body.into());
        }
        Err(DockerError::refusal(response.status, &response.body))
    }

    /// Returns such an answer before its body, which has no timeout.
    pub async fn open(&self, request: Request) -> Result<StreamingResponse, DockerError> {
        let mut response =
            self.http.open(&Origin::unix(SOCKET), request.within(self.timeout)).await?;
        if response.status.is_success() {
            return Ok(response);
        }
        Err(DockerError::refusal(response.status, &response.rest(REFUSAL_BYTES_MAX).await?))
    }

    pub async fn get<T: DeserializeOwned>(&self, target: &str) -> Result<T, DockerError> {
        Ok(serde_json::from_slice(&self.call(Request::get(target)).await?)?)
    }

    /// Returns all about one object, or `None` if Docker does not have it.
    pub async fn find(&self, target: &str) -> Result<Option<Value>, DockerError> {
        match self.get(target).await {
            Err(error) if error.is_not_found() => Ok(None),
            answer => answer.map(Some),
        }
    }

    /// Asks the registry of an image for the digest of its tag, without a pull. `login` is a value of `X-Registry-Auth`.
    pub async fn digest_in_registry(
        &self,
        image: &str,
        login: Option<HeaderValue>,
    ) -> Result<String, DockerError> {
        let mut request = Request::get(format!("/distribution/{image}/json"));
        request.headers.extend(login.map(|it| (HeaderName::from_static("x-registry-auth"), it)));
        let answer: Value = serde_json::from_slice(&self.call(request).await?)?;
        Ok(String::deserialize(&answer["Descriptor"]["digest"])?)
    }

    pub async fn running_containers(&self) -> Result<Vec<Container>, DockerError> {
        self.get("/containers/json").await
    }

    /// Also lists those that have stopped.
    pub async fn all_containers(&self) -> Result<Vec<Container>, DockerError> {
        self.get("/containers/json?all=1").await
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use axum::Router;
    use axum::routing::get;

    use super::*;
    use crate::http::listen;
    use crate::net::{Address, MemoryNet};
    use crate::tasks::Tasks;

    #[tokio::test(start_paused = true)]
    async fn absence_differs_from_a_refusal_and_from_silence() {
        let (net, tasks) = (Arc::new(MemoryNet::default()), Tasks::default());
        let docker = Docker::new(net.clone(), Duration::from_secs(1));
        let inspect = async |name| docker.find(&format!("/networks/{name}")).await;
        assert_matches!(inspect("gone").await, Err(DockerError::Unreachable(_)));

        let refusal = (StatusCode::CONFLICT, r#"{"message": "it is\nin use"}"#);
        let routes = Router::new().route("/networks/busy", get(refusal));
        listen::serve(net.bind(&Address::Unix(SOCKET.into())).await.unwrap(), routes, &tasks);
        assert_eq!(inspect("gone").await.unwrap(), None);
        assert_eq!(
            inspect("busy").await.unwrap_err().to_string(),
            "Docker answers 409 Conflict: it is in use"
        );
    }
}
