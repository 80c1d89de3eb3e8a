//! Configuration of updates, and the identity that the update server sees.
//!
//! Each setting comes from the first file that has it, as in CoreOS.

use std::collections::BTreeMap;
use std::path::Path;

use crate::engine::orders::Orders;
use crate::wire::age::PACKAGES_DATE;
use crate::wire::feed;
use crate::wire::omaha::APP_ID;
use crate::wire::payload::key::{BadKey, TrustedKeys};
use base::board::Board;
use base::env_file;
use base::host::Host;
use base::net::tls::TlsFiles;

/// File with the settings of the cluster, which its trust agent writes.
pub const OF_CLUSTER: &str = "/etc/corebox/settings/update.conf";

/// Files with settings. The second and the third belong to the machine, the last two to the system.
const FILES: [&str; 5] =
    [OF_CLUSTER, "/etc/coreos/update.conf", FLATCAR, "/usr/share/coreos/update.conf", RELEASE];

/// File in which the image names its version and its board. No other file can change the board.
const RELEASE: &str = "/usr/share/coreos/release";

/// File that configs for Flatcar write. Its server has the updates of that system.
const FLATCAR: &str = "/etc/flatcar/update.conf";

/// Domains of the public update servers of other systems.
const OTHER_SYSTEMS: [&str; 3] = [".flatcar-linux.net", ".flatcar.org", ".core-os.net"];

/// Description of the system, for images without a file `release`.
const OS_RELEASE: &str = "/usr/lib/os-release";

/// Files that describe the platform.
const OEM_FILES: [&str; 2] = ["/etc/oem-release", "/usr/share/oem/oem-release"];

/// Files with the public keys that sign updates.
const KEY_FILES: [&str; 2] = [
    "/etc/coreos/update-payload-key.pub.pem",
    "/usr/share/update_engine/update-payload-key.pub.pem",
];

/// Value of `SERVER` that disables update checks.
const DISABLED: &str = "disabled";

/// Settings of this machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Config {
    /// URL of the update server or the feed. `None` if there are no update checks.
    pub server: Option<String>,
    /// Group of machines that receive the same version.
    pub group: String,
    /// Name of the machine: the one that its owner chose, or the hostname.
    pub alias: String,
    /// User and password for the download.
    pub login: Option<(String, String)>,
    /// Certificates for the servers.
    pub tls: TlsFiles,
    /// Version of the running system.
    pub version: String,
    /// Day of Debian's index from which it has its packages; empty if that is unknown.
    pub packages_date: String,
    pub board: Board,
    pub app_id: String,
    /// Name and version of the platform.
    pub oem: (String, String),
    pub orders: Orders,
}

impl Config {
    /// Reads the files of a machine. Missing files are empty.
    pub fn read(host: &dyn Host) -> Self {
        let (settings, oem) = (settings(host), merged(host, &OEM_FILES));
        let value = |file: &BTreeMap<String, String>, name: &str| {
            file.get(name).cloned().unwrap_or_default()
        };
        let setting = |name| value(&settings, name);
        let path = |name| Some(setting(name)).filter(|path| !path.is_empty());
        let or = |text: String, default: &str| {
            if text.is_empty() { default.to_owned() } else { text }
        };
        let (user, system) = (setting("DOWNLOAD_USER"), merged(host, &[OS_RELEASE]));
        Self {
            server: Some(setting("SERVER")).filter(|url| !url.is_empty() && url != DISABLED),
            group: or(setting("GROUP"), "stable"),
            alias: or(
                setting("MACHINE_ALIAS"),
                host.hostname()
                    .ok()
                    .filter(|name| base::host::is_named(name))
                    .as_deref()
                    .unwrap_or_default(),
            ),
            tls: TlsFiles {
                authorities: path("CA_FILE"),
                certificate: path("CERT_FILE"),
                key: path("KEY_FILE"),
            },
            login: (!user.is_empty()).then(|| (user, setting("DOWNLOAD_PASSWORD"))),
            version: or(setting("COREOS_RELEASE_VERSION"), &value(&system, "VERSION")),
            packages_date: value(&system, PACKAGES_DATE),
            board: value(&merged(host, &[RELEASE]), "COREOS_RELEASE_BOARD")
                .parse()
                .unwrap_or_default(),
            app_id: or(setting("COREOS_RELEASE_APPID"), APP_ID),
            oem: (value(&oem, "ID"), value(&oem, "VERSION_ID")),
            orders: Orders::read(host),
        }
    }

    /// Returns the URL of the feed, if the server is one.
    pub fn feed(&self) -> Option<&str> {
        self.server.as_deref().filter(|url| feed::is_feed(url))
    }
}

/// Returns all settings by their names, also those for other programs.
pub fn settings(host: &dyn Host) -> BTreeMap<String, String> {
    let of_file = |path: &&str| {
        let mut settings = merged(host, &[path]);
        if has_foreign_server(path, &settings) {
            settings.retain(|name, _| name != "SERVER" && !name.starts_with("DOWNLOAD_"));
        }
        settings
    };
    FILES.iter().rev().flat_map(of_file).collect()
}

fn has_foreign_server(path: &str, settings: &BTreeMap<String, String>) -> bool {
    settings.get("SERVER").is_some_and(|url| {
        let host = url.split(['/', ':']).nth(3).unwrap_or_default();
        url != DISABLED
            && (path == FLATCAR || OTHER_SYSTEMS.iter().any(|domain| host.ends_with(domain)))
    })
}

fn merged(host: &dyn Host, paths: &[&str]) -> BTreeMap<String, String> {
    let text = |path: &&str| host.read(Path::new(path)).unwrap_or_default();
    paths.iter().rev().flat_map(|path| env_file::parse(&text(path))).collect()
}

/// Warns of the lines in the machine's files that set nothing.
pub fn warn_of_bad_line(host: &dyn Host) {
    for path in &FILES[1..3] {
        if let Some(line) =
            env_file::first_bad_line(&host.read(Path::new(path)).unwrap_or_default())
        {
            tracing::warn!("{path} line {line} is ignored: it is not `NAME=VALUE`");
        }
        if has_foreign_server(path, &merged(host, &[path])) {
            tracing::warn!(
                "SERVER of {path} is for another system, and is not asked; name yours in {}",
                FILES[1]
            );
        }
    }
}

/// Error for the keys of this machine.
#[derive(Debug, thiserror::Error)]
pub enum NoKeys {
    #[error("this machine has no key for updates: `{}` is missing", KEY_FILES[1])]
    Missing,
    #[error("cannot use the keys for updates in `{path}`")]
    Bad { path: &'static str, source: BadKey },
}

/// Reads the public keys that sign updates, from the first of the files that exists.
pub fn trusted_keys(host: &dyn Host) -> Result<TrustedKeys, NoKeys> {
    let existing = |path: &&'static str| Some((*path, host.read(Path::new(path)).ok()?));
    let (path, pem) = KEY_FILES.iter().find_map(existing).ok_or(NoKeys::Missing)?;
    TrustedKeys::from_pem(&pem).map_err(|source| NoKeys::Bad { path, source })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use base::host::MemoryHost;

    #[test]
    fn first_file_with_a_setting_counts() {
        let host = MemoryHost::default();
        host.write(FILES[1], "\u{feff}GROUP = beta  # ours\r\nREBOOT_STRATEGY=off\n".as_bytes());
        host.write(FILES[3], b"GROUP=stable\nSERVER='https://update.example/v1/update/'\n");
        host.write(FILES[4], b"COREOS_RELEASE_VERSION=0.2.0\nSERVER=http://other/\n");
        host.write(OEM_FILES[1], b"ID=qemu\nVERSION_ID=0.1\n");
        let config = Config::read(&host);
        assert_eq!(config.group, "beta");
        assert_eq!(config.server.as_deref(), Some("https://update.example/v1/update/"));
        assert_eq!((config.version.as_str(), config.app_id.as_str()), ("0.2.0", APP_ID));
        assert_eq!(config.oem, ("qemu".to_owned(), "0.1".to_owned()));
        for disabled in ["SERVER=disabled", "SERVER="] {
            host.write(FILES[1], disabled.as_bytes());
            assert_eq!(Config::read(&host).server, None, "{disabled}");
        }

        host.write(OF_CLUSTER, b"SERVER='http://cluster/'\n");
        assert_eq!(Config::read(&host).server.as_deref(), Some("http://cluster/"));
    }

    #[test]
    fn missing_or_bad_keys_are_refused() {
        let host = MemoryHost::default();
        assert_matches!(trusted_keys(&host), Err(NoKeys::Missing));
        host.write(KEY_FILES[1], include_bytes!("../wire/payload/key/public.pem"));
        trusted_keys(&host).unwrap();
        host.write(KEY_FILES[0], b"");
        assert_matches!(trusted_keys(&host), Err(NoKeys::Bad { .. }));
    }

    #[test]
    fn file_of_flatcar_is_read_and_its_server_never_asked() {
        let host = MemoryHost::named("a");
        let server = |path, url| {
            host.write(path, format!("GROUP=beta\nSERVER={url}\nDOWNLOAD_USER=u\n").as_bytes());
            let config = Config::read(&host);
            assert_eq!(config.group, "beta");
            config.server.zip(Some(config.login.is_some()))
        };
        host.write(FILES[3], b"SERVER=http://ours/\n");
        let ours = Some(("http://ours/".to_owned(), false));
        assert_eq!(server(FLATCAR, DISABLED), None);
        assert_eq!(server(FLATCAR, "https://nebraska.example/v1/update/"), ours);
        assert_eq!(server(FILES[1], "https://public.update.flatcar-linux.net/v1/update/"), ours);
        assert_eq!(server(FILES[1], "http://own/"), Some(("http://own/".to_owned(), true)));
    }
}
