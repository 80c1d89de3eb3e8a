//! Omaha 3.0, CoreOS's update protocol: XML over HTTP, for clients and servers.
//!
//! ```text
//!  client                                                     server
//!  Request::to_xml ───────────────▶ element ─▶ Request::parse
//!  Response::parse ◀─ element ◀─────────────── Response::to_xml
//!        └─▶ Response::offer: an update that can be installed
//! ```
//! Source: recordings of `update_engine` 0.4.10 and of go-omaha in `testbed/golden/omaha.txt`. Unknown
//! elements and attributes are ignored, so that later versions can add some.
//!
//! **Not here:** HTTP, and the payload that a response names.

pub mod digest;
mod element;
pub mod error;
pub mod offer;
pub mod request;
pub mod response;
mod writer;

#[cfg(test)]
mod tests;

/// Longest request or response in bytes, as in go-omaha. Usual ones have about 1 KiB.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// App id of the operating system, which is that of CoreOS.
pub const APP_ID: &str = "{e96281a6-d1af-4bde-9a0a-97b76e56dc57}";

/// Version of the protocol.
const PROTOCOL: &str = "3.0";
