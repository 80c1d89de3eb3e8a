//! Features that are not supported yet, and the one refusal of everything that needs them.
//!
//! `README.md` lists the same features under "Not supported yet". A test of the suite `tidy`
//! compares the two.

use crate::exit::Hint;

macro_rules! features {
    ($($(#[$doc:meta])+ $feature:ident => $name:literal,)+) => {
        /// A feature that users ask for and that is not supported yet.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Feature {
            $($(#[$doc])+ $feature,)+
        }

        impl Feature {
            /// Every feature.
            pub const ALL: &[Self] = &[$(Self::$feature,)+];

            /// Returns the name that `README.md` uses.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$feature => $name,)+
                }
            }
        }
    };
}

features! {
    /// SRV records, and discovery through a proxy.
    Discovery => "Discovery by DNS",
    /// etcd settings that few clusters change.
    EtcdSettings => "Rare etcd settings",
    /// Commands of `etcdctl` that few people need.
    EtcdctlCommands => "Rare etcdctl commands",
}

/// A command, a flag, a setting or a method that needs a missing feature.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{what}` is not supported yet")]
pub struct Unsupported {
    /// The command, flag, setting or method.
    pub what: String,
    /// The missing feature.
    pub feature: Feature,
}

impl Unsupported {
    /// Refuses `what`, which needs `feature`.
    pub fn new(what: impl Into<String>, feature: Feature) -> Self {
        Self { what: what.into(), feature }
    }
}

impl Hint for Unsupported {
    fn hint(&self) -> Option<String> {
        let hint = match self.feature {
            Feature::Discovery => {
                "name the members: `etcd --initial-cluster`, `etcdctl --endpoints`"
            }
            Feature::EtcdSettings => "leave it out; `etcd --help` lists the flags",
            Feature::EtcdctlCommands => "`etcdctl --help` lists the commands",
        };
        Some(hint.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_have_one_wording() {
        let refusal = Unsupported::new("import", Feature::EtcdctlCommands);
        assert_eq!(refusal.to_string(), "`import` is not supported yet");
    }
}
