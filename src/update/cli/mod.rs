//! Command lines of the update engine, `omahad`, locksmith and `coreos-install`. No decisions here.

mod connection;
pub mod coreos_install;
mod locksmith;
pub mod locksmithctl;
pub mod locksmithd;
pub mod omahad;
pub mod update_engine;
pub mod update_engine_client;
