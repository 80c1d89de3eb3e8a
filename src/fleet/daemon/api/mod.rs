//! HTTP API of fleetd.
//!
//! ```text
//!   socket, direct ─▶ server ─▶ routes ─┬─▶ handlers, also for services, stacks and data ─▶ view, registry
//!                                       └─▶ discovery
//! ```
//! **Not here:** the JSON types (`wire`), and the client (`client`).

mod data_handlers;
pub mod direct;
pub mod discovery;
mod entities;
pub mod handlers;
pub mod inventory;
mod release_handlers;
pub mod routes;
pub mod server;
pub mod service_handlers;
mod stack_handlers;
pub mod unit_body;
