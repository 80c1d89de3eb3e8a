//! Frames of messages on connections between members.
//!
//! ```text
//!  MAGIC │ frame(Hello{cluster, from}) ─▶      ◀─ frame(Welcome, MemberVersions)
//!  frame(Request) ─▶                           ◀─ frame(Reply)       repeated
//!  frame: length u32, little-endian │ postcard
//! ```
//! The magic bytes allow HTTP on the same port.

use std::io;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::consensus::messages::{Hello, MemberVersions, Reply, Welcome};
use crate::limits::PEER_FRAME_BYTES_MAX;
use base::net::Io;

/// First bytes of a connection between members.
pub const MAGIC: &[u8; 4] = b"CBX2";

/// Idle time after which the called member closes a connection.
pub const IDLE_MAX: Duration = Duration::from_secs(30);

/// Timeout for the next part of a frame, or for the next `Working`.
pub const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Interval of `Working` while a member works on a request.
pub const WORKING_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum size of a part of a frame, in bytes. Each part must pass within [`SILENCE_MAX`], so a
/// connection needs at least 350 kB/s.
const PART_BYTES: usize = 1 << 20;

/// Memory that is reserved for bytes that have not arrived. With less, a usual frame takes several reads.
const RESERVED_BYTES_MAX: usize = 64 << 10;

/// Maximum size of a [`Hello`] in bytes: two integers.
const HELLO_BYTES_MAX: usize = 20;
/// Maximum size of a [`Welcome`] with [`MemberVersions`] in bytes, with room for fields of later
/// versions.
const WELCOME_BYTES_MAX: usize = 256;

/// Waits for an operation; returns `TimedOut` after `silence`.
pub(super) async fn with_timeout<T>(
    step: impl Future<Output = io::Result<T>>,
    silence: Duration,
) -> io::Result<T> {
    let timed_out = |_| io::Error::from(io::ErrorKind::TimedOut);
    tokio::time::timeout(silence, step).await.map_err(timed_out)?
}

/// Writes one frame. Each part has the timeout [`SILENCE_MAX`].
pub async fn send<T: Serialize>(io: &mut dyn Io, message: &T) -> io::Result<()> {
    send_counted(io, message).await.map(drop)
}

/// Writes one frame like [`send`], and returns its length in bytes.
pub(super) async fn send_counted<T: Serialize>(io: &mut dyn Io, message: &T) -> io::Result<usize> {
    let mut bytes =
        postcard::serialize_with_flavor(message, vec![0; 4]).map_err(io::Error::other)?;
    let length = bytes.len() - 4;
    if length > PEER_FRAME_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "frame too long"));
    }
    let prefix = u32::try_from(length).map_err(io::Error::other)?;
    bytes[..4].copy_from_slice(&prefix.to_le_bytes());
    for part in bytes.chunks(PART_BYTES) {
        with_timeout(io.write_all(part), SILENCE_MAX).await?;
    }
    with_timeout(io.flush(), SILENCE_MAX).await?;
    Ok(length)
}

/// Reads one frame. It must begin within `idle`, and each part has the timeout [`SILENCE_MAX`].
pub async fn receive<T: DeserializeOwned>(io: &mut dyn Io, idle: Duration) -> io::Result<T> {
    receive_counted(io, idle).await.map(|(message, _)| message)
}

/// Reads one frame like [`receive`], and returns its length in bytes too.
pub async fn receive_counted<T: DeserializeOwned>(
    io: &mut dyn Io,
    idle: Duration,
) -> io::Result<(T, usize)> {
    let body = receive_body(io, idle, PEER_FRAME_BYTES_MAX).await?;
    postcard::from_bytes(&body).map(|message| (message, body.len())).map_err(io::Error::other)
}

/// Reads the first frame of a connection. The sender is unknown, so the size limit is small.
pub async fn receive_hello(io: &mut dyn Io) -> io::Result<Hello> {
    let body = receive_body(io, IDLE_MAX, HELLO_BYTES_MAX).await?;
    postcard::from_bytes(&body).map_err(io::Error::other)
}

/// Reads the answer to a [`Hello`].
pub async fn receive_welcome(io: &mut dyn Io) -> io::Result<(Welcome, MemberVersions)> {
    let body = receive_body(io, SILENCE_MAX, WELCOME_BYTES_MAX).await?;
    postcard::from_bytes(&body).map_err(io::Error::other)
}

/// Writes a reply. With `cannot_call` it tells the leader that this member cannot connect to it.
pub async fn send_reply(io: &mut dyn Io, reply: &Reply, cannot_call: bool) -> io::Result<()> {
    if cannot_call { send(io, &(reply, true)).await } else { send(io, reply).await }
}

/// Reads the reply that follows any number of `Working`, and `cannot_call` of [`send_reply`].
pub async fn receive_reply(io: &mut dyn Io) -> io::Result<(Reply, bool)> {
    loop {
        let body = receive_body(io, SILENCE_MAX, PEER_FRAME_BYTES_MAX).await?;
        let (reply, rest) = postcard::take_from_bytes(&body).map_err(io::Error::other)?;
        if !matches!(reply, Reply::Working) {
            return Ok((reply, rest.first() == Some(&1)));
        }
    }
}

async fn receive_body(io: &mut dyn Io, idle: Duration, bytes_max: usize) -> io::Result<Vec<u8>> {
    let length = with_timeout(io.read_u32_le(), idle).await? as usize;
    if length > bytes_max {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "frame too long"));
    }
    // Memory grows with the received bytes, not with the announced length.
    let mut body = Vec::new();
    while body.len() < length {
        let part = PART_BYTES.min(length - body.len());
        body.reserve(part.min(RESERVED_BYTES_MAX));
        let got =
            with_timeout((&mut *io).take(part as u64).read_to_end(&mut body), SILENCE_MAX).await?;
        if got < part {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(body)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hello_has_a_size_limit() {
        let (mut here, mut there) = tokio::io::duplex(1 << 10);
        let longest = Hello { cluster: u64::MAX, from: u64::MAX };
        send(&mut here, &longest).await.unwrap();
        assert_eq!(receive_hello(&mut there).await.unwrap().cluster, u64::MAX);
        here.write_u32_le(21).await.unwrap();
        let refused = receive_hello(&mut there).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::InvalidData);
    }

    #[tokio::test(start_paused = true)]
    async fn complaint_follows_a_reply_in_its_frame() {
        let (mut here, mut there) = tokio::io::duplex(1 << 10);
        for cannot_call in [true, true, false] {
            send_reply(&mut here, &Reply::NotLeader, cannot_call).await.unwrap();
        }
        assert_matches!(receive(&mut there, IDLE_MAX).await.unwrap(), Reply::NotLeader);
        assert_matches!(receive_reply(&mut there).await.unwrap(), (Reply::NotLeader, true));
        assert_matches!(receive_reply(&mut there).await.unwrap(), (Reply::NotLeader, false));
    }
}
