//! Command lines of `coreos-cloudinit`, `coreos-metadata`, `coreos-setup-environment`, `update-ssh-keys` and
//! `corebox extensions`. No decisions here.

mod cloudinit_plan;
mod cloudinit_try;
pub mod coreos_cloudinit;
pub mod coreos_metadata;
pub mod coreos_setup_environment;
pub mod extensions;
pub mod update_ssh_keys;
