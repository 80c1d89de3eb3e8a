//! Client of an apiserver, for the few calls that a node needs.

use std::sync::Arc;
use std::time::Duration;

use http::header::ACCEPT;
use http::{HeaderValue, Method, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::API_PORT;
use crate::FOLDER;
use crate::GATEWAY_PORT;
use crate::files::{KUBELET, PROXY};
use crate::objects::{
    Failure, Metadata, NodeObject, NodeRow, NodeTable, Pod, PodList, VersionInfo,
};
use crate::version::Version;
use base::http::client::{HttpClient, HttpError, Request, Response};
use base::net::TokioNet;
use base::net::tls::{Authorities, ClientTls, ClientTlsOptions, KeyPair, SecureNet};
use base::url::Origin;
use provision::cloudinit::Root;

const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    #[error("the Kubernetes API does not answer")]
    Unreachable(#[source] HttpError),
    #[error("the Kubernetes API sent an invalid response")]
    Malformed(#[source] serde_json::Error),
    #[error("{message}")]
    Refused { status: StatusCode, message: String },
}

impl ApiError {
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { status: StatusCode::NOT_FOUND, .. })
    }
}

/// Client. Clones share the connections.
#[derive(Debug, Clone)]
pub(crate) struct Api {
    http: HttpClient,
    /// Client that may list all nodes.
    for_lists: HttpClient,
    origin: Origin,
}

impl Api {
    /// Uses the gateway, and the certificates of a directory below [`FOLDER`]. They are read with each new connection.
    /// A worker has only those of its programs.
    pub(crate) fn new(root: &Root, identity: &str) -> Self {
        let client = |identity| {
            let file = |name| root.at(format!("{FOLDER}/{identity}/{name}"));
            let tls = ClientTls::new(ClientTlsOptions {
                authorities: Authorities::File(file("ca.pem")),
                identity: Some(KeyPair { certificate: file("cert.pem"), key: file("key.pem") }),
                ..ClientTlsOptions::default()
            });
            HttpClient::new(Arc::new(SecureNet::new(Arc::new(TokioNet::default()), tls)))
        };
        let [http, for_lists] =
            if crate::has_token(root) { [KUBELET, PROXY] } else { [identity; 2] }.map(client);
        Self { http, for_lists, origin: Origin::tcp("127.0.0.1", GATEWAY_PORT).with_tls() }
    }

    /// Returns the version of the apiserver on one machine, if it is ready.
    pub(crate) async fn probe(&self, host: &str) -> Option<Version> {
        let api = Self { origin: Origin::tcp(host, API_PORT).with_tls(), ..self.clone() };
        api.call(Request::get("/readyz")).await.ok()?;
        let info: VersionInfo = api.read(Request::get("/version")).await.ok()?;
        Version::parse(&info.git_version)
    }

    pub(crate) async fn node(&self, name: &str) -> Result<Option<NodeObject>, ApiError> {
        match self.read(Request::get(format!("/api/v1/nodes/{name}"))).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => found.map(Some),
        }
    }

    /// Returns a row for each node that a query selects. Whole nodes are a hundred times as large.
    pub(crate) async fn nodes(&self, query: &str) -> Result<Vec<NodeRow>, ApiError> {
        let table = HeaderValue::from_static("application/json;as=Table;v=v1;g=meta.k8s.io");
        let request = Request::get(format!("/api/v1/nodes?includeObject=None&{query}"));
        let api = Self { http: self.for_lists.clone(), ..self.clone() };
        Ok(api.read::<NodeTable>(request.with(ACCEPT, table)).await?.rows.unwrap_or_default())
    }

    pub(crate) async fn pods_on(&self, node: &str) -> Result<Vec<Pod>, ApiError> {
        let request = Request::get(format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{node}"));
        Ok(self.read::<PodList>(request).await?.items.unwrap_or_default())
    }

    pub(crate) async fn patch_node(&self, name: &str, patch: &Value) -> Result<(), ApiError> {
        let request = Request::new(Method::PATCH, format!("/api/v1/nodes/{name}"));
        self.call(request.with_body("application/merge-patch+json", patch.to_string()))
            .await
            .map(drop)
    }

    pub(crate) async fn delete_node(&self, name: &str) -> Result<(), ApiError> {
        match self.call(Request::new(Method::DELETE, format!("/api/v1/nodes/{name}"))).await {
            Err(error) if error.is_not_found() => Ok(()),
            deleted => deleted.map(drop),
        }
    }

    pub(crate) async fn evict(&self, pod: &Metadata) -> Result<(), ApiError> {
        let path = format!("/api/v1/namespaces/{}/pods/{}/eviction", pod.namespace, pod.name);
        let eviction =
            json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}});
        let request = Request::new(Method::POST, path);
        self.call(request.with_body("application/json", eviction.to_string())).await.map(drop)
    }

    pub(crate) async fn read<T: DeserializeOwned>(&self, request: Request) -> Result<T, ApiError> {
        serde_json::from_slice(&self.call(request).await?.body).map_err(ApiError::Malformed)
    }

    async fn call(&self, request: Request) -> Result<Response, ApiError> {
        let response = self.http.call(&self.origin, request.within(TIMEOUT)).await;
        let response = response.map_err(ApiError::Unreachable)?;
        let status = response.status;
        if status.is_success() {
            return Ok(response);
        }
        let reason = serde_json::from_slice(&response.body).ok().and_then(Failure::reason);
        let message = reason.unwrap_or_else(|| format!("the API answers with {status}"));
        Err(ApiError::Refused { status, message })
    }
}
