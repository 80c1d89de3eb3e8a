//! Requests: a machine reports its apps, asks for updates and reports events.

use super::PROTOCOL;
use super::element::{Element, Limit};
use super::error::BadMessage;
use super::writer::Writer;

/// Largest number of apps in a request or a response. CoreOS has one.
pub(super) const APPS_MAX: Limit = Limit(32, "apps");

/// Largest number of events of an app in a request or a response. `update_engine` sends one.
pub(super) const EVENTS_MAX: Limit = Limit(32, "events");

/// Request of a machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Request {
    /// Name and version of the client, such as `update_engine-0.4.10`.
    pub client: String,
    /// Reason for the request, if the client sends it.
    pub install_source: Option<InstallSource>,
    /// Operating system.
    pub os: Os,
    /// Apps. `update_engine` sends one: the operating system.
    pub apps: Vec<App>,
}

/// Reason for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstallSource {
    /// The client asks from time to time.
    Scheduler,
    /// A person or a program asked for an update.
    OnDemand,
}

/// Operating system of the machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Os {
    /// Code name of the system, such as `Chateau`.
    pub version: String,
    /// Name of the system, such as `CoreOS`.
    pub platform: String,
    /// Version and architecture, such as `1.0.0_x86_64`.
    pub service_pack: String,
    /// Architecture. Only go-omaha's client sends it.
    pub arch: String,
}

/// App of the machine. Texts are empty if the client does not send them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct App {
    /// Id of the app, usually a UUID in braces.
    pub id: String,
    /// Installed version.
    pub version: String,
    /// Name of the group or channel.
    pub track: String,
    /// Random id of this boot.
    pub boot_id: String,
    /// Name of the platform, such as `qemu`.
    pub oem: String,
    /// Version of the platform's files.
    pub oem_version: String,
    /// First version that was installed on the disk.
    pub aleph_version: String,
    pub machine_id: String,
    /// Name of the machine, chosen by its owner. `update_engine` 0.4.10 does not send it.
    pub machine_alias: String,
    /// Board, such as `amd64-usr`.
    pub board: String,
    pub hardware_class: String,
    /// `true` if the client accepts a delta payload.
    pub delta_okay: bool,
    /// `true` if the client reports that the app is in use.
    pub ping: bool,
    /// `true` if the client asks for an update.
    pub update_check: bool,
    /// Beginning of the version that the client wants. Empty for the current version of its group.
    pub target_version: String,
    /// Reason for which an installed update waits for its reboot. Only our client sends it.
    pub waits_for: String,
    /// Events since the last request.
    pub events: Vec<Event>,
}

/// Event of an update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub kind: EventType,
    pub result: EventResult,
    /// Version before the last update. Each update check of `update_engine` sends it: `0.0.0.0` if it is
    /// unknown, and an empty text if it was reported before.
    pub previous_version: Option<String>,
    /// Error code of the client.
    pub error_code: Option<i64>,
    /// Reason for people. Only our client sends it.
    pub reason: Option<String>,
}

/// Type of an event. [`EventType::from`] creates it from its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventType {
    Unknown,
    /// An app was downloaded.
    DownloadComplete,
    /// An app was installed.
    InstallComplete,
    /// The update is complete, or it failed.
    UpdateComplete,
    /// The download of the update begins.
    DownloadStarted,
    /// The download of the update is complete.
    DownloadFinished,
    /// The new version is running.
    Installed,
    /// Type without a variant.
    Other(i64),
}

/// Result of an event. [`EventResult::from`] creates it from its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventResult {
    /// Failure.
    Error,
    Success,
    /// Success; the machine runs the new version after a reboot, or already does.
    SuccessReboot,
    /// The update was deferred.
    Deferred,
    /// Result without a variant.
    Other(i64),
}

impl Request {
    /// Writes the request in the form of `update_engine` 0.4.10.
    pub fn to_xml(&self) -> String {
        let mut xml = Writer::document("    ", "request", |xml| {
            xml.attribute("protocol", PROTOCOL);
            xml.attribute("version", &self.client);
            xml.attribute("updaterversion", &self.client);
            if let Some(source) = self.install_source {
                xml.attribute("installsource", source.name());
            }
            xml.attribute("ismachine", 1);
            xml.element("os", |xml| {
                xml.attribute("version", &self.os.version);
                xml.attribute("platform", &self.os.platform);
                xml.attribute("sp", &self.os.service_pack);
                xml.optional("arch", &self.os.arch);
            });
            self.apps.iter().for_each(|app| app.write(xml));
        });
        xml.push('\n');
        xml
    }

    /// Parses the request of any Omaha 3.0 client.
    pub fn parse(message: &[u8]) -> Result<Self, BadMessage> {
        let root = Element::root(message, "request")?;
        let client = root.attribute("version").unwrap_or_else(|| root.text("updaterversion"));
        Ok(Self {
            client: client.to_owned(),
            install_source: InstallSource::from_name(root.text("installsource")),
            os: root.child("os").map_or_default(Os::read),
            apps: root.children("app", APPS_MAX, App::read)?,
        })
    }
}

impl InstallSource {
    fn name(self) -> &'static str {
        match self {
            Self::Scheduler => "scheduler",
            Self::OnDemand => "ondemandupdate",
        }
    }

    fn from_name(name: &str) -> Option<Self> {
        [Self::Scheduler, Self::OnDemand].into_iter().find(|source| source.name() == name)
    }
}

impl Os {
    fn read(element: &Element) -> Self {
        Self {
            version: element.text("version").to_owned(),
            platform: element.text("platform").to_owned(),
            service_pack: element.text("sp").to_owned(),
            arch: element.text("arch").to_owned(),
        }
    }
}

impl App {
    fn write(&self, xml: &mut Writer) {
        xml.element("app", |xml| {
            xml.attribute("appid", &self.id);
            xml.attribute("version", &self.version);
            xml.attribute("track", &self.track);
            xml.attribute("bootid", &self.boot_id);
            xml.attribute("oem", &self.oem);
            xml.attribute("oemversion", &self.oem_version);
            xml.attribute("alephversion", &self.aleph_version);
            xml.attribute("machineid", &self.machine_id);
            xml.optional("machinealias", &self.machine_alias);
            xml.attribute("lang", "en-US");
            xml.attribute("board", &self.board);
            xml.attribute("hardware_class", &self.hardware_class);
            xml.attribute("delta_okay", self.delta_okay);
            // As in update_engine.
            xml.space();
            if self.ping {
                xml.element("ping", |xml| xml.attribute("active", 1));
            }
            if self.update_check {
                xml.element("updatecheck", |xml| {
                    xml.optional("targetversionprefix", &self.target_version);
                    xml.optional("_waitsfor", &self.waits_for);
                });
            }
            self.events.iter().for_each(|event| event.write(xml));
        });
    }

    fn read(element: &Element) -> Result<Self, BadMessage> {
        let text = |name| element.text(name).to_owned();
        let of_check =
            |name| element.child("updatecheck").map_or("", |check| check.text(name)).to_owned();
        Ok(Self {
            id: text("appid"),
            version: text("version"),
            track: text("track"),
            boot_id: text("bootid"),
            oem: text("oem"),
            oem_version: text("oemversion"),
            aleph_version: text("alephversion"),
            machine_id: text("machineid"),
            machine_alias: text("machinealias"),
            board: text("board"),
            hardware_class: text("hardware_class"),
            delta_okay: element.text("delta_okay") == "true",
            ping: element.child("ping").is_some(),
            update_check: element.child("updatecheck").is_some(),
            target_version: of_check("targetversionprefix"),
            waits_for: of_check("_waitsfor"),
            events: element.children("event", EVENTS_MAX, Event::read)?,
        })
    }
}

impl Event {
    fn write(&self, xml: &mut Writer) {
        xml.element("event", |xml| {
            xml.attribute("eventtype", self.kind.number());
            xml.attribute("eventresult", self.result.number());
            if let Some(version) = &self.previous_version {
                xml.attribute("previousversion", version);
            }
            if let Some(code) = self.error_code {
                xml.attribute("errorcode", code);
            }
            if let Some(reason) = &self.reason {
                xml.attribute("reason", reason);
            }
        });
    }

    fn read(element: &Element) -> Result<Self, BadMessage> {
        let has_code = !element.text("errorcode").is_empty();
        Ok(Self {
            kind: EventType::from(element.number::<i64>("eventtype")?),
            result: EventResult::from(element.number::<i64>("eventresult")?),
            previous_version: element.attribute("previousversion").map(str::to_owned),
            error_code: has_code.then(|| element.number("errorcode")).transpose()?,
            reason: element.attribute("reason").map(str::to_owned),
        })
    }
}

impl EventType {
    /// Returns the number in the protocol.
    pub fn number(self) -> i64 {
        match self {
            Self::Unknown => 0,
            Self::DownloadComplete => 1,
            Self::InstallComplete => 2,
            Self::UpdateComplete => 3,
            Self::DownloadStarted => 13,
            Self::DownloadFinished => 14,
            Self::Installed => 800,
            Self::Other(number) => number,
        }
    }
}

impl From<i64> for EventType {
    fn from(number: i64) -> Self {
        match number {
            0 => Self::Unknown,
            1 => Self::DownloadComplete,
            2 => Self::InstallComplete,
            3 => Self::UpdateComplete,
            13 => Self::DownloadStarted,
            14 => Self::DownloadFinished,
            800 => Self::Installed,
            _ => Self::Other(number),
        }
    }
}

impl EventResult {
    /// Returns the number in the protocol.
    pub fn number(self) -> i64 {
        match self {
            Self::Error => 0,
            Self::Success => 1,
            Self::SuccessReboot => 2,
            Self::Deferred => 9,
            Self::Other(number) => number,
        }
    }
}

impl From<i64> for EventResult {
    fn from(number: i64) -> Self {
        match number {
            0 => Self::Error,
            1 => Self::Success,
            2 => Self::SuccessReboot,
            9 => Self::Deferred,
            _ => Self::Other(number),
        }
    }
}
