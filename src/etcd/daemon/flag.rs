//! An etcd flag, as the tables of its settings describe it.

use base::go_duration;
use base::missing::Feature;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlagSupport {
    /// Supported.
    Used,
    /// Accepted without effect. The text is the reason.
    NoEffect(&'static str),
    /// Refused, unless the value does not need this missing feature.
    Unsupported(Feature),
}

/// Command-line flag. Its environment variable is `ETCD_` and the name in capitals.
#[derive(Debug, Clone, Copy)]
pub struct Flag {
    /// Name without dashes.
    pub name: &'static str,
    pub default: &'static str,
    /// Description for the help.
    pub about: &'static str,
    pub support: FlagSupport,
}

impl Flag {
    /// Returns `true` for a supported flag that is on or off.
    pub fn is_switch(&self) -> bool {
        matches!(self.default, "true" | "false")
    }

    /// Returns `true` for a supported flag whose value is a time such as `5s`.
    pub fn is_time(&self) -> bool {
        self.default.ends_with(['s', 'm']) && go_duration::parse(self.default).is_some()
    }
}

pub(super) const fn used(name: &'static str, default: &'static str, about: &'static str) -> Flag {
    Flag { name, default, about, support: FlagSupport::Used }
}

pub(super) fn parts(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(str::trim).filter(|part| !part.is_empty())
}
