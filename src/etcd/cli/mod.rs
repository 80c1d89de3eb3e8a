//! Command lines of `etcd`, `discovery` and `corebox certs`. No decisions here.

pub mod certs;
pub mod discovery;
pub mod etcd;
mod gateway;
mod grpc_proxy;
