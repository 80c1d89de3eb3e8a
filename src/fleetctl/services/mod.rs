//! Commands for one service: its deploy, its instances, their logs, and who reaches them.

pub(crate) mod copying;
pub(crate) mod deploying;
pub(crate) mod dns;
pub(crate) mod guarding;
pub(crate) mod instances;
pub(crate) mod logs;
pub(crate) mod one_off;
pub(crate) mod proxy;
pub(crate) mod reach;
pub(crate) mod replaced;
pub(crate) mod stats;
pub(crate) mod why_blocked;
