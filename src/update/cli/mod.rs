//! Command lines of the update engine, `omahad`, locksmith, `coreos-install` and `corebox boot`. No decisions here.

pub mod boot;
mod connection;
pub mod coreos_install;
pub mod locksmith;
pub mod locksmithctl;
pub mod locksmithd;
pub mod omahad;
pub mod update_engine;
pub mod update_engine_client;
