//! Minimal HTTP client for tests: one request for each connection, with a timeout.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{SocketAddrV4, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::error::LabError;
use crate::net::Net;
use crate::tls::Credentials;

/// Size limit of a response in bytes. The whole registry of a test cluster has less than 1 MiB.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;

/// Response of a server.
#[derive(Debug, Clone)]
pub struct HttpResponse {
    pub status: u16,
    /// Status line and headers, unparsed.
    pub head: String,
    pub body: String,
    /// Server and request, for error messages.
    pub target: String,
}

impl HttpResponse {
    /// Returns the value of a header.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| {
            let (key, value) = line.split_once(':')?;
            key.eq_ignore_ascii_case(name).then(|| value.trim())
        })
    }

    /// Parses the body as JSON. Fails unless the status is a success.
    pub fn json(&self) -> Result<Value, LabError> {
        let good = (200..300).contains(&self.status);
        let parsed = good.then(|| serde_json::from_str(&self.body).ok()).flatten();
        parsed.ok_or_else(|| self.unexpected())
    }

    /// Returns an error for an unexpected response.
    #[must_use]
    pub fn unexpected(&self) -> LabError {
        let body: String = self.body.chars().take(300).collect();
        LabError::Response {
            target: self.target.clone(),
            response: format!("{} {body:?}", self.status),
        }
    }
}

/// Sends a request to a server on the lab's network.
pub fn ask(
    net: &Net,
    server: SocketAddrV4,
    request: &Request<'_>,
    limit: Duration,
) -> Result<HttpResponse, LabError> {
    let stream = net.connect(server, limit).and_then(|stream| limited(stream, limit));
    exchange(stream, &request.text(), &request.target(server))
}

/// Like [`ask`], with TLS.
pub fn ask_encrypted(
    net: &Net,
    server: SocketAddrV4,
    credentials: &Credentials,
    request: &Request<'_>,
    limit: Duration,
) -> Result<HttpResponse, LabError> {
    let stream = net.connect(server, limit).and_then(|stream| limited(stream, limit));
    let stream = stream.and_then(|stream| credentials.encrypt(stream, *server.ip()));
    exchange(stream, &request.text(), &request.target(server))
}

/// Sends a `GET` to a server on the lab's network.
pub fn get(
    net: &Net,
    server: SocketAddrV4,
    path: &str,
    limit: Duration,
) -> Result<HttpResponse, LabError> {
    ask(net, server, &Request { method: "GET", path, body: None }, limit)
}

/// Sends a request to a server on this host.
pub fn ask_local(
    server: SocketAddrV4,
    request: &Request<'_>,
    limit: Duration,
) -> Result<HttpResponse, LabError> {
    ask_local_as(server, None, request, limit)
}

/// Like [`ask_local`], with a token in the header `Authorization`, if there is one.
pub fn ask_local_as(
    server: SocketAddrV4,
    token: Option<&str>,
    request: &Request<'_>,
    limit: Duration,
) -> Result<HttpResponse, LabError> {
    let header = token.map_or(String::new(), |token| format!("Authorization: {token}\r\n"));
    exchange(connect(server, limit), &request.text_with(&header), &request.target(server))
}

/// Sends a `GET` to a server on this host for an endless response, and returns the lines of its
/// body.
pub fn follow_local(
    server: SocketAddrV4,
    path: &str,
    limit: Duration,
) -> Result<impl Iterator<Item = io::Result<String>>, LabError> {
    let request = Request { method: "GET", path, body: None };
    let target = request.target(server);
    let failed = |source| LabError::Request { target: target.clone(), source };
    let mut stream = connect(server, limit).map_err(failed)?;
    stream.write_all(request.text().as_bytes()).map_err(failed)?;
    let mut lines = BufReader::new(stream).lines();
    while let Some(line) = lines.next().transpose().map_err(failed)? {
        if line.is_empty() {
            return Ok(lines);
        }
    }
    Err(failed(io::ErrorKind::UnexpectedEof.into()))
}

/// Response from this host that may arrive late or never end. Its parts can be read as they arrive.
#[derive(Debug)]
pub struct PartialResponse {
    stream: TcpStream,
    bytes: Vec<u8>,
    target: String,
}

impl PartialResponse {
    /// Sends a request, and waits for the head of the response.
    pub fn ask(
        server: SocketAddrV4,
        request: &Request<'_>,
        limit: Duration,
    ) -> Result<Self, LabError> {
        let target = request.target(server);
        let failed = |source| LabError::Request { target: target.clone(), source };
        let mut stream = connect(server, limit).map_err(failed)?;
        stream.write_all(request.text().as_bytes()).map_err(failed)?;
        let (mut bytes, mut part) = (Vec::new(), [0; 4096]);
        while !bytes.windows(4).any(|end| end == b"\r\n\r\n") {
            match stream.read(&mut part).map_err(failed)? {
                0 => return Err(failed(io::ErrorKind::UnexpectedEof.into())),
                length => bytes.extend_from_slice(&part[..length]),
            }
        }
        stream.set_nonblocking(true).map_err(failed)?;
        Ok(Self { stream, bytes, target })
    }

    /// Returns the part of the response received so far.
    pub fn received(&mut self) -> Result<HttpResponse, LabError> {
        let failed = |source| LabError::Request { target: self.target.clone(), source };
        match self.stream.read_to_end(&mut self.bytes) {
            // `read_to_end` keeps the bytes that it read before the error.
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(failed(error)),
            _ => parsed(&self.bytes, &self.target).map_err(failed),
        }
    }
}

fn connect(server: SocketAddrV4, limit: Duration) -> io::Result<TcpStream> {
    limited(TcpStream::connect_timeout(&server.into(), limit)?, limit)
}

/// Sets the timeout of each read and write.
fn limited(stream: TcpStream, limit: Duration) -> io::Result<TcpStream> {
    stream.set_read_timeout(Some(limit))?;
    stream.set_write_timeout(Some(limit))?;
    Ok(stream)
}

/// Sends a request to a server on a unix socket.
pub fn ask_socket(
    socket: &Path,
    request: &Request<'_>,
    limit: Duration,
) -> Result<HttpResponse, LabError> {
    let target = format!("{}:{} ({})", socket.display(), request.path, request.method);
    let failed = |source| LabError::Request { target: target.clone(), source };
    let stream = UnixStream::connect(socket).map_err(failed)?;
    stream.set_read_timeout(Some(limit)).map_err(failed)?;
    stream.set_write_timeout(Some(limit)).map_err(failed)?;
    exchange(Ok(stream), &request.text(), &target)
}

/// Request to a server.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// Method, in capitals.
    pub method: &'a str,
    /// Path and query.
    pub path: &'a str,
    /// Content type and body.
    pub body: Option<(&'a str, &'a str)>,
}

impl Request<'_> {
    /// Server, path and method, for error messages.
    fn target(&self, server: SocketAddrV4) -> String {
        format!("http://{server}{} ({})", self.path, self.method)
    }

    /// Encodes the request. With HTTP 1.0 the server neither keeps the connection open nor sends
    /// chunks.
    fn text(&self) -> String {
        self.text_with("")
    }

    /// Like [`Self::text`], with more header lines.
    fn text_with(&self, headers: &str) -> String {
        let Self { method, path, body } = self;
        let content = body.map_or(String::new(), |(kind, body)| {
            format!("Content-Type: {kind}\r\nContent-Length: {}\r\n", body.len())
        });
        let body = body.map_or("", |(_, body)| body);
        format!("{method} {path} HTTP/1.0\r\nHost: lab\r\n{headers}{content}\r\n{body}")
    }
}

fn exchange(
    stream: io::Result<impl Read + Write>,
    request: &str,
    target: &str,
) -> Result<HttpResponse, LabError> {
    let failed = |source| LabError::Request { target: target.to_owned(), source };
    let mut stream = stream.map_err(failed)?;
    stream.write_all(request.as_bytes()).map_err(failed)?;
    let mut bytes = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut bytes).map_err(failed)?;
    parsed(&bytes, target).map_err(failed)
}

fn parsed(bytes: &[u8], target: &str) -> io::Result<HttpResponse> {
    let text = String::from_utf8_lossy(bytes);
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status =
        status.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "no HTTP response"))?;
    Ok(HttpResponse {
        status,
        head: head.to_owned(),
        body: body.to_owned(),
        target: target.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_parsed() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        theirs.write_all(b"HTTP/1.0 201 Created\r\nX-Etcd-Index: 7\r\n\r\n{\"a\":1}").unwrap();
        theirs.shutdown(std::net::Shutdown::Write).unwrap();
        let request = Request { method: "GET", path: "/", body: None };
        let response = exchange(Ok(ours), &request.text(), "it").unwrap();
        assert_eq!(response.status, 201);
        assert_eq!(response.header("x-etcd-index"), Some("7"));
        assert_eq!(response.json().unwrap()["a"], 1);
    }
}
