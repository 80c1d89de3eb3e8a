//! Command lines of `vulcand` and `vctl`.

pub mod vctl;
pub mod vulcand;
