//! IPv4 packets with TCP or UDP: cuts a long one into segments, and joins segments to a long one.
//!
//! The kernel passes long packets, which stand for many segments. Their transport checksum is partial:
//! it has the sum of the addresses only, and the last device completes it.

use tun_rs::VirtioNetHdr;

use crate::checksum::{fold, sum, word};

/// Flag and kinds in the description of a packet (`linux/virtio_net.h`).
const PARTIAL: u8 = 1;
const SINGLE: u8 = 0;
const LONG_TCP: u8 = 1;
const LONG_UDP: u8 = 5;

/// Protocol numbers.
const TCP: u8 = 6;
const UDP: u8 = 17;

/// Flags of TCP.
const FIN: u8 = 0x01;
const PSH: u8 = 0x08;
const ACK: u8 = 0x10;
const CWR: u8 = 0x80;

/// Longest headers: those of IPv4 and TCP with all options.
const HEADERS_MAX: usize = 120;
/// Largest number of segments in a joined packet.
pub(super) const SEGMENTS_MAX: usize = 128;
/// Longest IPv4 packet.
pub(super) const PACKET_BYTES_MAX: usize = 65_535;

/// Headers of a packet, in memory of their own.
#[derive(Debug, Clone, Copy)]
struct Headers {
    bytes: [u8; HEADERS_MAX],
    shape: Shape,
}

/// Positions of the headers in a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Shape {
    protocol: u8,
    /// Length of the IPv4 header.
    network: usize,
    /// Length of both headers.
    headers: usize,
}

impl Shape {
    /// Finds the headers. Returns `None` for fragments and for other protocols.
    pub(super) fn of(packet: &[u8]) -> Option<Self> {
        let start = packet.first_chunk::<20>().filter(|start| start[0] >> 4 == 4)?;
        let is_fragment = u16::from_be_bytes([start[6], start[7]]) & 0x3fff != 0;
        let network = usize::from(start[0] & 15) * 4;
        let protocol = start[9];
        let transport = match protocol {
            TCP => usize::from(*packet.get(network + 12)? >> 4) * 4,
            UDP => 8,
            _ => return None,
        };
        let headers = network + transport;
        let shortest = if protocol == TCP { 20 } else { 8 };
        let is_whole = network >= 20 && transport >= shortest && headers <= packet.len();
        (is_whole && !is_fragment).then_some(Self { protocol, network, headers })
    }

    /// Returns `true` if the kernel takes joined packets of this protocol.
    pub(super) const fn can_be_joined(&self, joins_udp: bool) -> bool {
        self.protocol == TCP || joins_udp
    }

    /// Returns the position of the transport checksum.
    const fn checksum(&self) -> usize {
        self.network + if self.protocol == TCP { 16 } else { 6 }
    }
}

impl Headers {
    fn of(packet: &[u8], shape: Shape) -> Self {
        let mut bytes = [0; HEADERS_MAX];
        bytes[..shape.headers].copy_from_slice(&packet[..shape.headers]);
        Self { bytes, shape }
    }

    fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.shape.headers]
    }

    fn set(&mut self, at: usize, value: u16) {
        self.bytes[at..at + 2].copy_from_slice(&value.to_be_bytes());
    }

    fn sequence(&self) -> u32 {
        sequence(&self.bytes, self.shape)
    }

    /// Writes the lengths for a payload, and both checksums. That of the transport is partial.
    fn set_payload_bytes(&mut self, payload: usize) {
        let Shape { network, headers, protocol } = self.shape;
        let transport = truncated(headers - network + payload);
        self.set(2, truncated(headers + payload));
        self.set(10, 0);
        self.set(10, !fold(sum(&self.bytes[..network])));
        if protocol == UDP {
            self.set(network + 4, transport);
        }
        let addresses = sum(&self.bytes[12..20]);
        self.set(self.shape.checksum(), fold(addresses + word(protocol) + word(transport)));
    }

    /// Completes the partial transport checksum.
    fn complete(&mut self, payload: &[u8]) {
        let Shape { network, headers, protocol } = self.shape;
        // The partial sum is in the place of the checksum, so it is part of the sum.
        let total = !fold(sum(&self.bytes[network..headers]) + sum(payload));
        let is_zero = total == 0 && protocol == UDP;
        self.set(self.shape.checksum(), if is_zero { u16::MAX } else { total });
    }
}

/// Form of a packet's transport checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Checksums {
    /// Complete, as on any network.
    Complete,
    /// Partial, for a receiver that knows.
    Partial,
}

/// Passes the packets for which `packet` stands to `each`, as headers and payload.
///
/// Packets with a complete checksum are passed as they are.
pub(super) fn cut(
    packet: &[u8],
    offload: VirtioNetHdr,
    checksums: Checksums,
    mut each: impl FnMut(Checksums, &[u8], &[u8]),
) {
    if offload.flags & PARTIAL == 0 {
        return each(Checksums::Complete, packet, &[]);
    }
    let start = usize::from(offload.csum_start);
    let place = start + usize::from(offload.csum_offset);
    let is_transport = |shape: &Shape| (shape.network, shape.checksum()) == (start, place);
    let Some(shape) = Shape::of(packet).filter(is_transport) else {
        // The checksum is that of a packet inside, as in a tunnel of a container. Such a packet is never long.
        let Some((front, rest)) = packet.split_at_checked(place + 2) else { return };
        let total = !fold(sum(&packet[start..]));
        let total = if total == 0 { u16::MAX } else { total };
        return each(Checksums::Complete, &[&front[..place], &total.to_be_bytes()].concat(), rest);
    };
    let original = Headers::of(packet, shape);
    let payload = &packet[shape.headers..];
    let size = match offload.gso_type {
        SINGLE => payload.len().max(1),
        _ => usize::from(offload.gso_size).max(1),
    };
    let count = payload.len().div_ceil(size).max(1);
    let mut headers = original;
    for number in 0..count {
        let part = &payload[number * size..payload.len().min((number + 1) * size)];
        if count > 1 {
            let id = u16::from_be_bytes([original.bytes[4], original.bytes[5]]);
            headers.set(4, id.wrapping_add(truncated(number)));
            if shape.protocol == TCP {
                let at = shape.network;
                let sequence = original.sequence().wrapping_add(wrapped(number * size));
                headers.bytes[at + 4..at + 8].copy_from_slice(&sequence.to_be_bytes());
                let mut flags = original.bytes[at + 13];
                if number + 1 < count {
                    flags &= !(FIN | PSH);
                }
                if number > 0 {
                    flags &= !CWR;
                }
                headers.bytes[at + 13] = flags;
            }
        }
        headers.set_payload_bytes(part.len());
        if checksums == Checksums::Complete {
            headers.complete(part);
        }
        each(checksums, headers.as_slice(), part);
    }
}

/// Packet that grows by the segments that follow it.
pub(super) struct Joined<'a> {
    headers: Headers,
    /// Payloads of the segments.
    parts: Vec<&'a [u8]>,
    segment: usize,
    length: usize,
    is_open: bool,
}

impl<'a> Joined<'a> {
    /// Begins with a packet whose checksum is partial or correct. `parts` gives its memory.
    pub(super) fn begin(packet: &'a [u8], shape: Shape, mut parts: Vec<&'a [u8]>) -> Self {
        let payload = &packet[shape.headers..];
        parts.clear();
        parts.push(payload);
        let headers = Headers::of(packet, shape);
        let is_plain = shape.protocol == UDP || headers.bytes[shape.network + 13] == ACK;
        Self {
            headers,
            parts,
            segment: payload.len(),
            length: payload.len(),
            is_open: is_plain && !payload.is_empty(),
        }
    }

    /// Adds a packet, if it is the next segment of this one.
    pub(super) fn push(&mut self, packet: &'a [u8], shape: Shape) -> bool {
        let payload = &packet[shape.headers..];
        if !self.is_open
            || shape != self.headers.shape
            || payload.is_empty()
            || payload.len() > self.segment
            || self.parts.len() == SEGMENTS_MAX
            || shape.headers + self.length + payload.len() > PACKET_BYTES_MAX
            || !self.is_followed_by(packet)
        {
            return false;
        }
        self.is_open = payload.len() == self.segment;
        if shape.protocol == TCP {
            let flags = packet[shape.network + 13];
            self.headers.bytes[shape.network + 13] |= flags;
            self.is_open &= flags == ACK;
        }
        self.length += payload.len();
        self.parts.push(payload);
        true
    }

    /// Compares everything that does not differ between the segments of one packet.
    fn is_followed_by(&self, next: &[u8]) -> bool {
        let (shape, own) = (self.headers.shape, &self.headers.bytes);
        let at = shape.network;
        // Not the length, the number and the checksum of the packet.
        let is_same_flow = own[..2] == next[..2]
            && own[6..10] == next[6..10]
            && own[12..at + 4] == next[12..at + 4];
        if shape.protocol == UDP {
            return is_same_flow;
        }
        let expected = self.headers.sequence().wrapping_add(wrapped(self.length));
        is_same_flow
            && sequence(next, shape) == expected
            && next[at + 13] & !(PSH | FIN) == ACK
            && own[at + 8..at + 13] == next[at + 8..at + 13]
            && own[at + 14..at + 16] == next[at + 14..at + 16]
            && own[at + 18..shape.headers] == next[at + 18..shape.headers]
    }

    /// Returns the description for the kernel, the headers of the whole packet, and its payload.
    pub(super) fn finish(&mut self) -> (VirtioNetHdr, &[u8], &[&'a [u8]]) {
        self.headers.set_payload_bytes(self.length);
        let shape = self.headers.shape;
        let is_long = self.parts.len() > 1;
        let offload = VirtioNetHdr {
            flags: PARTIAL,
            gso_type: match shape.protocol {
                _ if !is_long => SINGLE,
                UDP => LONG_UDP,
                _ => LONG_TCP,
            },
            hdr_len: truncated(shape.headers),
            gso_size: if is_long { truncated(self.segment) } else { 0 },
            csum_start: truncated(shape.network),
            csum_offset: truncated(shape.checksum() - shape.network),
        };
        (offload, self.headers.as_slice(), &self.parts)
    }

    /// Returns the memory of `parts` for the next packet.
    pub(super) fn into_parts(self) -> Vec<&'a [u8]> {
        self.parts
    }
}

/// Returns `true` for a packet whose length and transport checksum are correct.
pub(super) fn is_correct(packet: &[u8], shape: Shape) -> bool {
    let length = usize::from(u16::from_be_bytes([packet[2], packet[3]]));
    let transport = truncated(packet.len() - shape.network);
    let addresses = sum(&packet[12..20]) + word(shape.protocol) + word(transport);
    length == packet.len() && fold(addresses + sum(&packet[shape.network..])) == u16::MAX
}

fn sequence(packet: &[u8], shape: Shape) -> u32 {
    let at = shape.network + 4;
    u32::from_be_bytes([packet[at], packet[at + 1], packet[at + 2], packet[at + 3]])
}

/// Lengths in a packet have 16 bits.
#[expect(clippy::cast_possible_truncation, reason = "no packet is longer")]
const fn truncated(length: usize) -> u16 {
    length as u16
}

#[expect(clippy::cast_possible_truncation, reason = "sequence numbers wrap around")]
const fn wrapped(offset: usize) -> u32 {
    offset as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a packet with a partial checksum, and a payload that counts.
    fn packet(protocol: u8, payload: usize) -> Vec<u8> {
        let mut packet = vec![0; 20];
        packet[0] = 0x45;
        packet[9] = protocol;
        packet[12..20].copy_from_slice(&[10, 0, 0, 1, 10, 0, 0, 2]);
        if protocol == TCP {
            packet.extend([0, 1, 0, 2, 255, 255, 255, 255, 0, 0, 0, 9]);
            packet.extend([5 << 4, ACK | PSH, 1, 0, 0, 0, 0, 0]);
        } else {
            packet.extend([0, 1, 0, 2, 0, 0, 0, 0]);
        }
        packet.extend((0..payload).map(|number| truncated(number).to_be_bytes()[1]));
        packet
    }

    fn long(protocol: u8, gso_size: u16, gso_type: u8) -> VirtioNetHdr {
        let csum_offset = if protocol == TCP { 16 } else { 6 };
        VirtioNetHdr { flags: PARTIAL, gso_type, hdr_len: 0, gso_size, csum_start: 20, csum_offset }
    }

    fn segments(protocol: u8, payload: usize, checksums: Checksums) -> Vec<Vec<u8>> {
        let gso = if protocol == TCP { LONG_TCP } else { LONG_UDP };
        let mut segments = Vec::new();
        cut(
            &packet(protocol, payload),
            long(protocol, 1000, gso),
            checksums,
            |found, headers, payload| {
                assert_eq!(found, checksums);
                segments.push([headers, payload].concat());
            },
        );
        segments
    }

    #[test]
    fn segments_are_joined_to_the_same_packet() {
        for (protocol, gso) in [(TCP, LONG_TCP), (UDP, LONG_UDP)] {
            for checksums in [Checksums::Complete, Checksums::Partial] {
                let segments = segments(protocol, 3500, checksums);
                assert_eq!(segments.len(), 4);
                let shape = Shape::of(&segments[0]).unwrap();
                for segment in &segments {
                    assert_eq!(is_correct(segment, shape), checksums == Checksums::Complete);
                }
                let mut joined = Joined::begin(&segments[0], shape, Vec::new());
                assert!(segments[1..].iter().all(|segment| joined.push(segment, shape)));
                assert!(!joined.push(&segments[3], shape), "nothing follows a shorter one");
                let (offload, headers, parts) = joined.finish();
                assert_eq!((offload.gso_type, offload.gso_size), (gso, 1000));
                let mut expected = Headers::of(&packet(protocol, 3500), shape);
                expected.set_payload_bytes(3500);
                assert_eq!(headers, expected.as_slice());
                assert_eq!(parts.concat(), packet(protocol, 3500)[shape.headers..]);
            }
        }
    }

    #[test]
    fn segments_with_a_gap_or_of_another_flow_are_not_joined() {
        let segments = segments(TCP, 3000, Checksums::Complete);
        let shape = Shape::of(&segments[0]).unwrap();
        assert_eq!(segments[0][33], ACK, "only the last one has the flag PSH");
        let mut joined = Joined::begin(&segments[0], shape, Vec::new());
        assert!(!joined.push(&segments[2], shape));
        let mut other = segments[1].clone();
        other[15] = 9;
        assert!(!joined.push(&other, shape));
        assert!(joined.push(&segments[1], shape));
    }

    #[test]
    fn single_packet_gets_its_checksum() {
        for (protocol, payload) in [(TCP, 0), (TCP, 7), (UDP, 0), (UDP, 1001)] {
            let packet = packet(protocol, payload);
            let offload = long(protocol, 0, SINGLE);
            cut(&packet, offload, Checksums::Complete, |_, headers, payload| {
                let made = [headers, payload].concat();
                assert!(is_correct(&made, Shape::of(&made).unwrap()), "{protocol} {payload:?}");
            });
        }
    }

    #[test]
    fn packet_inside_a_tunnel_gets_its_checksum() {
        let mut inner = packet(TCP, 101);
        let shape = Shape::of(&inner).unwrap();
        let mut headers = Headers::of(&inner, shape);
        headers.set_payload_bytes(101);
        inner[..40].copy_from_slice(headers.as_slice());
        // The headers of UDP, VXLAN and Ethernet.
        let outer = packet(UDP, 22);
        let offload = VirtioNetHdr { csum_start: 70, ..long(TCP, 0, SINGLE) };
        let mut made = Vec::new();
        cut(&[&outer[..], &inner].concat(), offload, Checksums::Partial, |form, front, rest| {
            assert_eq!(form, Checksums::Complete);
            made = [front, rest].concat();
        });
        assert_eq!(made[..50], outer);
        assert!(is_correct(&made[50..], shape));
    }

    #[test]
    fn fragments_and_parts_have_no_shape() {
        let mut fragment = packet(TCP, 100);
        fragment[6] = 0x20;
        assert_eq!(Shape::of(&fragment), None);
        for length in 0..40 {
            assert_eq!(Shape::of(&packet(TCP, 0)[..length]), None);
        }
        let mut options = packet(UDP, 0);
        options[0] = 0x4f;
        assert_eq!(Shape::of(&options), None);
    }
}
