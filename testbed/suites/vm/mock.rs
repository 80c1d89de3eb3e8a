//! Web servers in the lab's own network: metadata services, and files for the machines.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::sync::Arc;

use testbed::net::{self, Net};

/// Address of most metadata services. Here it is inside the lab's network, which has no route out.
pub(super) const METADATA: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);

/// Request to a mock.
pub(super) struct Request {
    /// Method and path, such as `GET /`.
    pub(super) line: String,
    /// Headers in lower case.
    pub(super) headers: String,
    pub(super) body: String,
}

/// Answers requests with a status and a body, until the test ends.
pub(super) fn serve(
    net: &Net,
    at: SocketAddrV4,
    answer: impl Fn(&Request) -> (u16, Vec<u8>) + Send + Sync + 'static,
) {
    if *at.ip() != Net::host() {
        net.ip(&format!("addr add {}/32 dev lo", at.ip())).unwrap();
    }
    let (listener, answer) =
        (net::enter(net.namespace(), || TcpListener::bind(at)).unwrap(), Arc::new(answer));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let answer = answer.clone();
            std::thread::spawn(move || {
                let (status, body) = answer(&read(&stream)?);
                let length = body.len();
                write!(
                    stream,
                    "HTTP/1.1 {status} Lab\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
                )?;
                stream.write_all(&body)
            });
        }
    });
}

fn read(stream: &TcpStream) -> io::Result<Request> {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut head)? > 2 {}
    let (line, headers) = head.split_once(" HTTP/").unwrap_or_default();
    let headers = headers.to_ascii_lowercase();
    let length =
        headers.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = String::new();
    reader.take(length.unwrap_or(0)).read_to_string(&mut body)?;
    Ok(Request { line: line.to_owned(), headers, body })
}

/// Returns the file that a request asks for, or 404.
pub(super) fn file(files: &[(&str, String)], request: &Request) -> (u16, Vec<u8>) {
    let found = files.iter().find(|(path, _)| request.line.strip_prefix("GET ") == Some(path));
    found.map_or((404, Vec::new()), |(_, text)| (200, text.clone().into()))
}
