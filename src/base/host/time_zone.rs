//! Time zones, as the files of the machine describe them.

use std::io;
use std::path::{Path, PathBuf};

use jiff::tz::TimeZone;

use crate::host::Host;

/// Directory with the time zones.
const ZONES: &str = "/usr/share/zoneinfo";

/// Time zone of this machine. Without this file it is UTC.
const LOCAL_ZONE: &str = "/etc/localtime";

/// A time zone cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BadZone {
    /// There is no such file.
    #[error("cannot read the time zone `{zone}`")]
    Read {
        /// Name of the time zone.
        zone: String,
        source: io::Error,
    },
    #[error("`{}` is not a time zone", path.display())]
    Invalid { path: PathBuf, source: jiff::Error },
}

/// Reads a time zone, such as `Europe/Berlin`. An empty name is that of this machine.
pub fn read(host: &dyn Host, name: &str) -> Result<TimeZone, BadZone> {
    let allowed = |letter: char| letter.is_ascii_alphanumeric() || "/_+-".contains(letter);
    let path = match name {
        "" => PathBuf::from(LOCAL_ZONE),
        _ if name.chars().all(allowed) && !name.starts_with('/') => Path::new(ZONES).join(name),
        _ => {
            let source = io::ErrorKind::InvalidInput.into();
            return Err(BadZone::Read { zone: name.to_owned(), source });
        }
    };
    match host.read(&path) {
        Ok(data) => TimeZone::tzif(name, &data).map_err(|source| BadZone::Invalid { path, source }),
        Err(_) if name.is_empty() || name == "UTC" => Ok(TimeZone::UTC),
        Err(source) => Err(BadZone::Read { zone: name.to_owned(), source }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::MemoryHost;

    #[test]
    fn only_names_of_time_zones_are_read() {
        let host = MemoryHost::default();
        host.write("/etc/passwd", b"root:x:0:0::/root:/bin/sh\n");
        host.write("/usr/share/zoneinfo/tzdata.zi", b"# version 2026a\n");
        for name in ["Europe/Nowhere", "../../../etc/passwd", "/etc/passwd", "tzdata.zi"] {
            let refused = read(&host, name).unwrap_err().to_string();
            assert_eq!(refused, format!("cannot read the time zone `{name}`"));
        }
        host.write("/usr/share/zoneinfo/Bad", b"nonsense");
        let refused = read(&host, "Bad").unwrap_err().to_string();
        assert_eq!(refused, "`/usr/share/zoneinfo/Bad` is not a time zone");
        for name in ["", "UTC"] {
            assert_eq!(read(&host, name).unwrap(), TimeZone::UTC);
        }
    }
}
