//! Netlink socket for single requests and whole batches.
//!
//! The kernel answers a request before the system call that sends it returns. So no read has to wait.

#![expect(clippy::wildcard_enum_match_arm, reason = "the kernel has many other messages")]

use std::io;

use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkBuffer, NetlinkDeserializable, NetlinkHeader,
    NetlinkMessage, NetlinkPayload, NetlinkSerializable,
};
use rtnetlink::sys::{Socket, SocketAddr};

/// Number of requests in a datagram. The kernel drops the answers that do not fit into the receive
/// buffer, which holds those to about 300 requests.
const BATCH_MAX: usize = 90;

/// Size of the header of a message in bytes.
const HEADER_BYTES: usize = 16;

/// Socket to one part of the kernel, in the network namespace of the calling thread.
#[derive(Debug)]
pub struct KernelSocket(Socket);

impl KernelSocket {
    /// Opens a socket for a netlink protocol.
    pub fn open(protocol: isize) -> io::Result<Self> {
        let mut socket = Socket::new(protocol)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        socket.set_non_blocking(true)?;
        // An answer then has only the header of its request.
        socket.set_cap_ack(true)?;
        Ok(Self(socket))
    }

    /// Sends requests with these flags, and returns the result of each.
    pub fn send<T>(
        &self,
        requests: impl IntoIterator<Item = (T, u16)>,
    ) -> io::Result<Vec<io::Result<()>>>
    where
        T: NetlinkSerializable + NetlinkDeserializable,
    {
        let mut results = Vec::new();
        let mut requests = requests.into_iter().peekable();
        while requests.peek().is_some() {
            let mut batch = Vec::new();
            let mut count = 0;
            for (message, flags) in requests.by_ref().take(BATCH_MAX) {
                push(&mut batch, message, flags | NLM_F_ACK, count);
                count += 1;
            }
            results.extend(self.exchange::<T>(&batch, count)?);
        }
        Ok(results)
    }

    /// Sends messages that take effect together or not at all. `begin` and `end` enclose them.
    pub fn transact<T>(&self, begin: T, requests: Vec<(T, u16)>, end: T) -> io::Result<()>
    where
        T: NetlinkSerializable + NetlinkDeserializable,
    {
        let mut batch = Vec::new();
        let count = requests.len();
        push(&mut batch, begin, 0, count);
        for (number, (message, flags)) in requests.into_iter().enumerate() {
            push(&mut batch, message, flags | NLM_F_ACK, number);
        }
        push(&mut batch, end, 0, count);
        self.exchange::<T>(&batch, count)?.into_iter().collect()
    }

    /// Sends a datagram with `count` requests, and returns the result of each.
    fn exchange<T: NetlinkDeserializable>(
        &self,
        batch: &[u8],
        count: usize,
    ) -> io::Result<Vec<io::Result<()>>> {
        self.0.send(batch, 0)?;
        let unanswered = || Err(io::Error::other("the kernel did not answer"));
        let mut results: Vec<_> = (0..count).map(|_| unanswered()).collect();
        loop {
            let datagram = match self.0.recv_from_full() {
                Ok((datagram, _)) => datagram,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(results),
                Err(error) => return Err(error),
            };
            let mut refused = Ok(());
            for_each::<T>(&datagram, |number, payload| {
                let NetlinkPayload::Error(error) = payload else { return };
                let result = if error.code.is_some() { Err(error.to_io()) } else { Ok(()) };
                match results.get_mut(number) {
                    Some(place) => *place = result,
                    None => refused = result,
                }
            })?;
            refused?;
        }
    }

    /// Returns all entries of a table.
    pub fn list<T>(&self, request: T) -> io::Result<Vec<T>>
    where
        T: NetlinkSerializable + NetlinkDeserializable,
    {
        self.read(request, NLM_F_DUMP)
    }

    /// Returns the answer to a question.
    pub fn ask<T>(&self, request: T) -> io::Result<Option<T>>
    where
        T: NetlinkSerializable + NetlinkDeserializable,
    {
        self.read(request, NLM_F_ACK).map(|found| found.into_iter().next())
    }

    fn read<T>(&self, request: T, flags: u16) -> io::Result<Vec<T>>
    where
        T: NetlinkSerializable + NetlinkDeserializable,
    {
        let mut datagram = Vec::new();
        push(&mut datagram, request, flags, 0);
        self.0.send(&datagram, 0)?;
        let mut found = Vec::new();
        let mut end = None;
        loop {
            for_each::<T>(&self.0.recv_from_full()?.0, |_, payload| match payload {
                NetlinkPayload::InnerMessage(message) => found.push(message),
                NetlinkPayload::Done(_) => end = Some(Ok(())),
                NetlinkPayload::Error(error) if error.code.is_none() => end = Some(Ok(())),
                NetlinkPayload::Error(error) => end = Some(Err(error.to_io())),
                _ => {}
            })?;
            if let Some(end) = end {
                return end.map(|()| found);
            }
        }
    }
}

/// Adds a message to a datagram.
fn push<T: NetlinkSerializable>(datagram: &mut Vec<u8>, message: T, flags: u16, number: usize) {
    let message = NetlinkPayload::InnerMessage(message);
    let mut message = NetlinkMessage::new(NetlinkHeader::default(), message);
    message.header.flags = NLM_F_REQUEST | flags;
    message.header.sequence_number = u32::try_from(number).unwrap_or(u32::MAX);
    message.finalize();
    let at = datagram.len();
    datagram.resize(at + message.buffer_len().next_multiple_of(4), 0);
    message.serialize(&mut datagram[at..]);
}

/// Calls `each` for every message of a datagram, with the number of its request.
fn for_each<T: NetlinkDeserializable>(
    mut datagram: &[u8],
    mut each: impl FnMut(usize, NetlinkPayload<T>),
) -> io::Result<()> {
    while datagram.len() >= HEADER_BYTES {
        let bytes = NetlinkBuffer::new(datagram).length() as usize;
        let message = NetlinkMessage::<T>::deserialize(datagram).map_err(io::Error::other)?;
        each(message.header.sequence_number as usize, message.payload);
        datagram = datagram.get(bytes.next_multiple_of(4)..).unwrap_or_default();
    }
    Ok(())
}
