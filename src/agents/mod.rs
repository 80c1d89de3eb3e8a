//! Layer 6: the daemons and their HTTP servers. They do not use each other's code, but communicate
//! through `rpc::client` and `wire`, like programs on different machines.

pub mod environment;
pub mod provision;
pub mod ssh_keys;
