//! Encrypted sessions with other nodes, by the Noise protocol.
//!
//! ```text
//!   1 · 0        · Noise message 1: number of the first node's session
//!   2 · number   · Noise message 2: number of the second node's session
//!   3 · number   · counter of 8 bytes · sealed packet
//! ```
//! Each frame begins with its kind and the number of the receiver's session, in 3 bytes. No IPv4 packet
//! begins with such a byte. The second node sends nothing in a new session before it has received a packet
//! in it, so that a repeated handshake changes nothing.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use snow::params::NoiseParams;
use snow::{Builder, HandshakeState, Keypair, StatelessTransportState};
use tokio::time::Instant;

use crate::udp::replay::Window;

/// Public key of a node.
pub type PublicKey = [u8; 32];

/// Bytes before and after a sealed packet.
pub const SEALED_BYTES: u32 = 28;

const HEADER_BYTES: usize = 4;
const COUNTER_BYTES: usize = 8;
const TAG_BYTES: usize = 16;
const _: () = assert!(HEADER_BYTES + COUNTER_BYTES + TAG_BYTES == SEALED_BYTES as usize);
/// Longest handshake message.
const HANDSHAKE_BYTES_MAX: usize = 256;

const NOISE: &str = "Noise_IK_25519_AESGCM_SHA256";
/// Both nodes must mean the same version of these frames.
const PROLOGUE: &[u8] = b"corebox udp 1";

/// Age at which a session is replaced, and at which it ends.
const RENEWAL: Duration = Duration::from_mins(2);
const END: Duration = Duration::from_mins(3);
/// Shortest time between two handshakes with a node.
const HANDSHAKE_PAUSE: Duration = Duration::from_secs(1);
/// Number of packets that wait for a session with a node.
const WAITING_MAX: usize = 64;
/// Number of sessions with one node. Both may begin one at once, while the last two still have packets.
const SESSIONS_MAX: usize = 4;

/// Kinds of frames.
const HELLO: u8 = 1;
const ANSWER: u8 = 2;
const SEALED: u8 = 3;

/// Keys of this node. They are new at each start.
pub struct Keys(Keypair);

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}

impl Keys {
    pub fn generate() -> Result<Self, snow::Error> {
        builder()?.generate_keypair().map(Self)
    }

    pub fn public(&self) -> PublicKey {
        self.0.public.as_slice().try_into().unwrap_or_default()
    }
}

fn builder<'a>() -> Result<Builder<'a>, snow::Error> {
    Builder::new(NOISE.parse::<NoiseParams>()?).prologue(PROLOGUE)
}

/// Session with one node.
pub(super) struct Session {
    noise: StatelessTransportState,
    /// The other node.
    pub(super) peer: PublicKey,
    /// Number at the other node.
    remote: u32,
    sent: AtomicU64,
    received: Mutex<Window>,
    begun: Instant,
}

impl Session {
    /// Writes a sealed frame, which is [`SEALED_BYTES`] longer than the packet.
    pub(super) fn seal(&self, packet: &[u8], frame: &mut [u8]) {
        let counter = self.sent.fetch_add(1, Ordering::Relaxed);
        let (start, sealed) = frame.split_at_mut(HEADER_BYTES + COUNTER_BYTES);
        start[..HEADER_BYTES].copy_from_slice(&header(SEALED, self.remote));
        start[HEADER_BYTES..].copy_from_slice(&counter.to_be_bytes());
        let written = self.noise.write_message(counter, packet, sealed);
        debug_assert!(written.is_ok(), "the frame is long enough");
    }

    fn frame(&self, packet: &[u8]) -> Vec<u8> {
        let mut frame = vec![0; packet.len() + SEALED_BYTES as usize];
        self.seal(packet, &mut frame);
        frame
    }

    /// Decrypts a frame into `packet`, and returns the length. `None` for a damaged or repeated one.
    pub(super) fn open(&self, frame: &[u8], packet: &mut [u8]) -> Option<usize> {
        let (counter, sealed) = frame.get(HEADER_BYTES..)?.split_first_chunk::<COUNTER_BYTES>()?;
        let counter = u64::from_be_bytes(*counter);
        let length = self.noise.read_message(counter, sealed, packet).ok()?;
        self.received.lock().accept(counter).then_some(length)
    }
}

fn header(kind: u8, number: u32) -> [u8; HEADER_BYTES] {
    let [_, high, middle, low] = number.to_be_bytes();
    [kind, high, middle, low]
}

/// Returns the number of the session for which a frame is sealed.
pub(super) fn number_of(frame: &[u8]) -> Option<u32> {
    let [kind, rest @ ..] = *frame.first_chunk::<HEADER_BYTES>()?;
    (kind == SEALED).then(|| u32::from_be_bytes([0, rest[0], rest[1], rest[2]]))
}

/// Frames to send after a handshake message.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Reply {
    /// The other node.
    pub(super) peer: PublicKey,
    /// The frames, in their order.
    pub(super) frames: Vec<Vec<u8>>,
}

/// Relation to one node.
#[derive(Default)]
struct Partner {
    /// Session in which packets are sent.
    current: Option<Arc<Session>>,
    /// Handshake that waits for its answer, with its number.
    handshake: Option<(u32, HandshakeState)>,
    /// Time of the last handshake.
    tried: Option<Instant>,
    /// Packets that wait for a session.
    waiting: Vec<Vec<u8>>,
}

#[derive(Default)]
struct State {
    partners: BTreeMap<PublicKey, Partner>,
    /// Sessions by their numbers at this node.
    sessions: BTreeMap<u32, Arc<Session>>,
    last_number: u32,
}

/// Sessions with all nodes.
pub(super) struct Sessions {
    keys: Arc<Keys>,
    state: Mutex<State>,
}

impl Sessions {
    pub(super) fn new(keys: Arc<Keys>) -> Self {
        Self { keys, state: Mutex::default() }
    }

    /// Returns the session for packets to a node, and a handshake to send first if one is due.
    pub(super) fn to(
        &self,
        peer: &PublicKey,
        now: Instant,
    ) -> (Option<Arc<Session>>, Option<Vec<u8>>) {
        let mut state = self.state.lock();
        let current = state.partners.get(peer).and_then(|partner| partner.current.clone());
        let current = current.filter(|session| now < session.begun + END);
        let is_fresh = current.as_ref().is_some_and(|session| now < session.begun + RENEWAL);
        let hello = if is_fresh { None } else { self.hello(&mut state, peer, now) };
        (current, hello)
    }

    /// Begins a handshake, unless there was one just now.
    pub(super) fn greet(&self, peer: &PublicKey, now: Instant) -> Option<Vec<u8>> {
        self.hello(&mut self.state.lock(), peer, now)
    }

    fn hello(&self, state: &mut State, peer: &PublicKey, now: Instant) -> Option<Vec<u8>> {
        let number = state.next_number();
        let partner = state.partners.entry(*peer).or_default();
        if partner.tried.is_some_and(|at| now < at + HANDSHAKE_PAUSE) {
            return None;
        }
        partner.tried = Some(now);
        let noise = builder().and_then(|builder| builder.local_private_key(&self.keys.0.private));
        let noise = noise.and_then(|builder| builder.remote_public_key(peer)?.build_initiator());
        let mut noise = noise.ok()?;
        let frame = handshake_frame(HELLO, 0, &mut noise, number)?;
        partner.handshake = Some((number, noise));
        Some(frame)
    }

    /// Keeps a packet until there is a session. Returns `false` if too many wait.
    pub(super) fn hold(&self, peer: &PublicKey, packet: Vec<u8>) -> bool {
        let mut state = self.state.lock();
        let waiting = &mut state.partners.entry(*peer).or_default().waiting;
        let has_room = waiting.len() < WAITING_MAX;
        if has_room {
            waiting.push(packet);
        }
        has_room
    }

    /// Handles a handshake message. `is_known` decides who may have a session.
    pub(super) fn read_handshake(
        &self,
        frame: &[u8],
        is_known: impl Fn(&PublicKey) -> bool,
        now: Instant,
    ) -> Option<Reply> {
        let (header, message) = frame.split_first_chunk::<HEADER_BYTES>()?;
        let mut state = self.state.lock();
        let mut payload = [0; HANDSHAKE_BYTES_MAX];
        match header[0] {
            HELLO => {
                let noise = builder().ok()?.local_private_key(&self.keys.0.private).ok()?;
                let mut noise = noise.build_responder().ok()?;
                let remote = number_in(&mut noise, message, &mut payload)?;
                let peer = PublicKey::try_from(noise.get_remote_static()?).ok()?;
                if !is_known(&peer) {
                    return None;
                }
                let number = state.next_number();
                let frame = handshake_frame(ANSWER, remote, &mut noise, number)?;
                state.begin(noise, peer, number, remote, now)?;
                Some(Reply { peer, frames: vec![frame] })
            }
            ANSWER => {
                let number = u32::from_be_bytes([0, header[1], header[2], header[3]]);
                let is_asked = |partner: &Partner| matches!(partner.handshake, Some((own, _)) if own == number);
                let (peer, partner) =
                    state.partners.iter_mut().find(|(_, partner)| is_asked(partner))?;
                let peer = *peer;
                let (_, noise) = partner.handshake.as_mut()?;
                // A forged answer leaves the handshake as it is.
                let remote = number_in(noise, message, &mut payload)?;
                let (_, noise) = partner.handshake.take()?;
                let session = state.begin(noise, peer, number, remote, now)?;
                let mut frames = state.use_for_sending(session.clone());
                if frames.is_empty() {
                    // An empty packet tells the other node that the session has begun.
                    frames.push(session.frame(&[]));
                }
                Some(Reply { peer, frames })
            }
            _ => None,
        }
    }

    /// Returns the session with this number.
    pub(super) fn session(&self, number: u32) -> Option<Arc<Session>> {
        self.state.lock().sessions.get(&number).cloned()
    }

    /// Notes that a packet has come in a session. Returns the frames that have waited for it.
    pub(super) fn confirm(&self, session: &Arc<Session>) -> Vec<Vec<u8>> {
        let mut state = self.state.lock();
        let current = state.partners.get(&session.peer).and_then(|known| known.current.as_ref());
        if current.is_some_and(|current| current.begun >= session.begun) {
            return Vec::new();
        }
        state.use_for_sending(session.clone())
    }
}

impl State {
    fn next_number(&mut self) -> u32 {
        self.last_number = (self.last_number + 1) & 0x00ff_ffff;
        self.last_number
    }

    fn begin(
        &mut self,
        noise: HandshakeState,
        peer: PublicKey,
        number: u32,
        remote: u32,
        now: Instant,
    ) -> Option<Arc<Session>> {
        let noise = noise.into_stateless_transport_mode().ok()?;
        let (sent, received) = (AtomicU64::new(0), Mutex::default());
        let session = Arc::new(Session { noise, peer, remote, sent, received, begun: now });
        self.make_room(&peer, now);
        self.sessions.insert(number, session.clone());
        Some(session)
    }

    /// Forgets what has ended, and the oldest session of a node that has too many. Anybody can repeat a
    /// handshake, so the session in use stays.
    fn make_room(&mut self, peer: &PublicKey, now: Instant) {
        self.sessions.retain(|_, session| now < session.begun + END);
        self.partners.retain(|_, partner| {
            let begun = partner.current.as_ref().map(|session| session.begun);
            begun.max(partner.tried).is_some_and(|last| now < last + END)
        });
        let current = self.partners.get(peer).and_then(|partner| partner.current.as_ref());
        let is_in_use = |session| current.is_some_and(|current| Arc::ptr_eq(current, session));
        let own = || self.sessions.iter().filter(|(_, session)| session.peer == *peer);
        let unused = own().filter(|(_, session)| !is_in_use(session));
        if own().count() >= SESSIONS_MAX
            && let Some((&oldest, _)) = unused.min_by_key(|(_, session)| session.begun)
        {
            self.sessions.remove(&oldest);
        }
    }

    fn use_for_sending(&mut self, session: Arc<Session>) -> Vec<Vec<u8>> {
        let partner = self.partners.entry(session.peer).or_default();
        let waiting = std::mem::take(&mut partner.waiting);
        let frames = waiting.iter().map(|packet| session.frame(packet)).collect();
        partner.current = Some(session);
        frames
    }
}

fn handshake_frame(
    kind: u8,
    receiver: u32,
    noise: &mut HandshakeState,
    number: u32,
) -> Option<Vec<u8>> {
    let mut frame = header(kind, receiver).to_vec();
    let mut message = [0; HANDSHAKE_BYTES_MAX];
    let length = noise.write_message(&number.to_be_bytes(), &mut message).ok()?;
    frame.extend_from_slice(&message[..length]);
    Some(frame)
}

/// Reads a handshake message, and returns the number of the sender's session.
fn number_in(noise: &mut HandshakeState, message: &[u8], payload: &mut [u8]) -> Option<u32> {
    let length = noise.read_message(message, payload).ok()?;
    payload[..length].try_into().map(u32::from_be_bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Node {
        keys: PublicKey,
        sessions: Sessions,
    }

    fn node() -> Node {
        let keys = Keys::generate().unwrap();
        Node { keys: keys.public(), sessions: Sessions::new(Arc::new(keys)) }
    }

    /// Delivers a sealed frame, and returns the packet.
    fn deliver(node: &Node, frame: &[u8]) -> Option<Vec<u8>> {
        let session = node.sessions.session(number_of(frame)?)?;
        let mut packet = vec![0; frame.len()];
        let length = session.open(frame, &mut packet)?;
        packet.truncate(length);
        node.sessions.confirm(&session);
        Some(packet)
    }

    /// Lets the first node begin a session. Returns the frames that it sends then.
    fn connect(first: &Node, second: &Node, now: Instant) -> Vec<Vec<u8>> {
        let hello = first.sessions.greet(&second.keys, now).unwrap();
        let answer = second.sessions.read_handshake(&hello, |_| true, now).unwrap();
        assert_eq!((answer.peer, answer.frames.len()), (first.keys, 1));
        let reply = first.sessions.read_handshake(&answer.frames[0], |_| true, now).unwrap();
        assert_eq!(reply.peer, second.keys);
        reply.frames
    }

    #[test]
    fn waiting_packets_follow_the_handshake() {
        let (first, second, now) = (node(), node(), Instant::now());
        assert!(first.sessions.hold(&second.keys, b"early".to_vec()));
        let frames = connect(&first, &second, now);
        assert!(second.sessions.to(&first.keys, now).0.is_none(), "not before the first packet");
        assert_eq!(deliver(&second, &frames[0]).unwrap(), b"early");
        let (session, hello) = second.sessions.to(&first.keys, now);
        assert_eq!(hello, None);
        let frame = session.unwrap().frame(b"back");
        assert_eq!(frame.len(), 4 + SEALED_BYTES as usize);
        assert_eq!(deliver(&first, &frame).unwrap(), b"back");
    }

    #[test]
    fn damaged_and_repeated_frames_are_refused() {
        let (first, second, now) = (node(), node(), Instant::now());
        let frames = connect(&first, &second, now);
        let mut damaged = frames[0].clone();
        *damaged.last_mut().unwrap() ^= 1;
        assert_eq!(deliver(&second, &damaged), None);
        assert_eq!(deliver(&second, &frames[0]).unwrap(), b"");
        assert_eq!(deliver(&second, &frames[0]), None);
        for length in 0..SEALED_BYTES as usize {
            assert_eq!(deliver(&second, &frames[0][..length]), None);
        }
    }

    #[test]
    fn unknown_node_gets_no_answer() {
        let (first, second, now) = (node(), node(), Instant::now());
        let hello = first.sessions.greet(&second.keys, now).unwrap();
        assert_eq!(second.sessions.read_handshake(&hello, |_| false, now), None);
        assert_eq!(node().sessions.read_handshake(&hello, |_| true, now), None, "another key");
        assert_eq!(first.sessions.greet(&second.keys, now), None, "one handshake in a second");
    }

    #[test]
    fn repeated_handshake_does_not_replace_the_session() {
        let (first, second, now) = (node(), node(), Instant::now());
        let hello = first.sessions.greet(&second.keys, now).unwrap();
        let answer = second.sessions.read_handshake(&hello, |_| true, now).unwrap();
        let reply = first.sessions.read_handshake(&answer.frames[0], |_| true, now).unwrap();
        deliver(&second, &reply.frames[0]).unwrap();
        for _ in 0..3 * SESSIONS_MAX {
            second.sessions.read_handshake(&hello, |_| true, now + HANDSHAKE_PAUSE).unwrap();
        }
        assert_eq!(second.sessions.state.lock().sessions.len(), SESSIONS_MAX);
        let frame = first.sessions.to(&second.keys, now).0.unwrap().frame(b"y");
        assert_eq!(deliver(&second, &frame).unwrap(), b"y");
        let (session, _) = second.sessions.to(&first.keys, now);
        let frame = session.unwrap().frame(b"x");
        assert_eq!(deliver(&first, &frame).unwrap(), b"x");
    }

    #[test]
    fn old_session_is_renewed_and_then_ends() {
        let (first, second, now) = (node(), node(), Instant::now());
        connect(&first, &second, now);
        let at = |age| {
            let (session, hello) = first.sessions.to(&second.keys, now + age);
            (session.is_some(), hello.is_some())
        };
        assert_eq!(at(RENEWAL / 2), (true, false));
        assert_eq!(at(RENEWAL), (true, true));
        assert_eq!(at(END), (false, true));
    }

    #[test]
    fn number_of_waiting_packets_is_limited() {
        let (first, second) = (node(), node());
        let held = (0..100).filter(|_| first.sessions.hold(&second.keys, vec![1])).count();
        assert_eq!(held, WAITING_MAX);
    }
}
