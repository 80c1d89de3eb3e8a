//! Requests to the keeper, since fleetd itself may not change the network.
//!
//! A request is a line, with the address of a container that is about to start or without one. The keeper loads the
//! policy of the file, and answers with an empty line or with the cause of a failure.

use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;

use base::net::{Address, Io, Net};

/// Timeout for an answer. The keeper takes one request at a time.
const ANSWER_TIMEOUT: Duration = Duration::from_mins(2);
/// Longest request or answer, in bytes.
const LINE_BYTES_MAX: u64 = 4 << 10;

/// Returns the keeper's socket below `/run`. A machine without it cannot isolate.
pub fn socket(run: &Path) -> PathBuf {
    run.join("fleet-isolation.sock")
}

/// Waits until the kernel has the present policy, and is ready for a container that is `starting`.
pub async fn ask(net: &dyn Net, run: &Path, starting: Option<Ipv4Addr>) -> io::Result<()> {
    let exchange = async {
        let mut io = net.connect(&Address::Unix(socket(run))).await?;
        let address = starting.map_or_default(|address| address.to_string());
        io.write_all(format!("{address}\n").as_bytes()).await?;
        read_line(&mut io).await
    };

    let answer = timeout(ANSWER_TIMEOUT, exchange).await??;
    if answer.is_empty() { Ok(()) } else { Err(io::Error::other(answer)) }
}

pub(super) async fn read_line(io: &mut Box<dyn Io>) -> io::Result<String> {
    let mut line = String::new();
    BufReader::new(io.take(LINE_BYTES_MAX)).read_line(&mut line).await?;
    line.strip_suffix('\n').map(str::to_owned).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}
