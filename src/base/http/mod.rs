//! HTTP clients and servers on the seam `net`.
//!
//! ```text
//!  download: retries ─▶ web: URLs with redirects ─▶ client: HTTP/1.1 ─▶ dial
//!
//!  Incoming ─▶ listen ─▶ protocol ─┬─▶ HTTP/1.1: one request at a time, with deadlines
//!                                  └─▶ HTTP/2: authority ─▶ connection_task, one task for all requests
//! ```
//! `body` reads a request's body within its limits. `guard` decides about the clients of the agents'
//! ports. `upgrade` gives a connection to another protocol, at either end.
//! Only clients use `streams`. `scripted` is a server for the tests of clients.
//!
//! **Not here:** routes and responses, which are in the products.

mod authority;
pub mod body;
mod certified;
pub mod client;
mod connection_task;
mod deadlines;
pub mod dial;
pub mod download;
pub mod guard;
pub mod listen;
pub mod protocol;
pub mod proxy;
pub mod scripted;
pub mod streams;
pub mod upgrade;
pub mod web;

/// Largest write to a connection in bytes, and length of a piece of a long response.
///
/// Measured for a range of 5000 keys: 64 KiB takes about 690 µs of CPU time on the server and
/// 710 µs on the client. 32 KiB takes 630 and 870 µs, 128 KiB takes 730 and 680 µs. A write has
/// several HTTP/2 frames, because common clients accept at most 16 KiB in one.
pub const WRITE_BYTES: usize = 64 << 10;
