//! Orders of `corebox update` for this machine, which its trust agent writes.
//!
//! They are not in `update.conf`, since a change of that file restarts `locksmithd`.

use std::path::Path;

use base::env_file;
use base::host::Host;
use rpc::wire::settings::{Settings, UPDATE_START, UPDATES_PAUSED, URGENT_UPDATE, Urgency};

/// File with the orders.
pub const PATH: &str = "/etc/corebox/settings/update-orders.conf";

const PAUSED: &str = "PAUSED";
const START: &str = "START";
const URGENT: &str = "URGENT_VERSION";
const URGENT_UNTIL: &str = "URGENT_UNTIL";

/// Orders for all machines of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Orders {
    /// `true` while only a version that a person names is installed.
    pub is_paused: bool,
    /// Number of the last order to ask at once.
    pub start: u64,
    pub urgency: Urgency,
}

impl Orders {
    /// Reads the file of a machine. Without one there are no orders.
    pub fn read(host: &dyn Host) -> Self {
        let all = env_file::parse(&host.read(Path::new(PATH)).unwrap_or_default());
        let number = |name| all.get(name).and_then(|text| text.parse().ok()).unwrap_or(0);
        let version = all.get(URGENT).cloned().unwrap_or_default();
        Self {
            is_paused: all.get(PAUSED).is_some_and(|text| text == "true"),
            start: number(START),
            urgency: Urgency { version, until: number(URGENT_UNTIL) },
        }
    }

    /// Returns the variables of that file for the settings of a cluster.
    pub fn variables(settings: &Settings) -> Vec<(String, String)> {
        let values = [
            (PAUSED, settings.get(&UPDATES_PAUSED).map(|it| it.to_string())),
            (START, settings.get(&UPDATE_START).map(|it| it.to_string())),
            (URGENT, settings.get(&URGENT_UPDATE).map(|it| it.version)),
            (URGENT_UNTIL, settings.get(&URGENT_UPDATE).map(|it| it.until.to_string())),
        ];
        values.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
    }
}
