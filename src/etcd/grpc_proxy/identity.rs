//! Headers with which a client identifies itself to the members.

use http::HeaderMap;
use tonic::Request;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

use crate::server::claims::{self, PROXIED};

/// Headers of a client that the members read.
const HEADERS: [&str; 5] = [PROXIED, "token", "authorization", "hasleader", "client-api-version"];

/// Identity of a client. Clients with equal ones may share responses.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Identity(Vec<(&'static str, Vec<u8>)>);

impl Identity {
    /// Reads the identity of a client from the headers of its call.
    pub(super) fn of(metadata: &MetadataMap) -> Self {
        let header = |name| Some((name, metadata.get(name)?.as_bytes().to_vec()));
        Self(HEADERS.into_iter().filter_map(header).collect())
    }

    /// Returns the identity of a client that has none.
    pub(super) fn nobody() -> Self {
        let mut headers = HeaderMap::new();
        claims::mark_proxied(&mut headers);
        Self::of(&MetadataMap::from_headers(headers))
    }

    /// Splits a request into its client and its message.
    pub(super) fn split<T>(request: Request<T>) -> (Self, T) {
        (Self::of(request.metadata()), request.into_inner())
    }

    /// Creates a request to a member for this client.
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        for (name, value) in &self.0 {
            // The value was a valid header.
            if let Ok(value) = MetadataValue::<Ascii>::try_from(value.as_slice()) {
                request.metadata_mut().insert(*name, value);
            }
        }
        request
    }

    /// Encodes the identity, to distinguish the responses of clients.
    pub(super) fn encode(&self, to: &mut Vec<u8>) {
        for (name, value) in &self.0 {
            to.extend_from_slice(name.as_bytes());
            to.push(0);
            to.extend_from_slice(value);
            to.push(0);
        }
    }
}
