//! Azure without its agent: the provisioning CD, and the report that the machine is ready.
//!
//! Only the CD has the custom data, and Azure takes it out after the first report. So the data is saved before.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::{HeaderName, Method};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::{ReadError, local};
use crate::cloudinit::Machine;
use crate::cloudinit::fetch;
use crate::cloudinit::users::program;
use crate::wire::cloud_config::metadata::azure::{custom_data, ready_report};
use base::durable_file::{Attributes, replace};
use base::http::web::WebRequest;

/// Service of the hypervisor that takes the report.
pub(super) const WIRE_SERVER: &str = "http://168.63.129.16/";

/// Directory with the custom data, by the id of the machine. A copy of the disk is another machine.
const SAVED: &str = "/var/lib/corebox/azure";

/// Timeout for the CD. A machine that was made from a used disk gets none.
const CD_TIMEOUT: Duration = Duration::from_mins(1);
const CD_INTERVAL: Duration = Duration::from_secs(1);
const DRIVES: [&str; 2] = ["/dev/sr0", "/dev/sr1"];

/// Work that makes Azure count the machine as created.
#[derive(Debug)]
pub struct ReadyReport {
    wire_server: String,
    /// Custom data to save, with its file.
    unsaved: Option<(PathBuf, Vec<u8>)>,
}

/// Returns the custom data of the machine with this id.
pub(super) async fn read(
    id: &str,
    wire_server: &str,
    machine: &Machine,
) -> Result<(Vec<u8>, ReadyReport), ReadError> {
    let id: String = id.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '-').collect();
    let path = machine.root.at(SAVED).join(format!("custom-data-{id}"));
    let report = |unsaved| ReadyReport { wire_server: wire_server.to_owned(), unsaved };
    if let Some(saved) = local::file(&path)? {
        return Ok((saved, report(None)));
    }
    let data = match wait_for_cd(machine).await? {
        Some(xml) => custom_data(&xml)
            .map_err(|source| ReadError::Metadata { place: "ovf-env.xml".to_owned(), source })?,
        None => Vec::new(),
    };
    Ok((data.clone(), report(Some((path, data)))))
}

/// Returns `ovf-env.xml` of the CD. Its label changes with Azure's versions.
async fn wait_for_cd(machine: &Machine) -> Result<Option<Vec<u8>>, ReadError> {
    let until = Instant::now() + CD_TIMEOUT;
    let place = format!("/run/azure-cd-{}", machine.random.hex(4));
    let run = async |name, words: &[&str]| {
        let words = words.iter().map(|&word| word.to_owned()).collect();
        let ended = machine.host.run(&program(name, words, String::new())).await;
        let failed =
            |source: io::Error| ReadError::Device { what: "the Azure provisioning CD", source };
        ended.map(|ended| ended.code == Some(0)).map_err(failed)
    };
    while Instant::now() < until {
        for drive in DRIVES.iter().filter(|drive| machine.root.at(drive).exists()) {
            let mut xml = Ok(None);
            if run("mount", &["--mkdir", "-r", "-t", "udf,iso9660", drive, &place]).await? {
                xml = local::file(&machine.root.at(Path::new(&place).join("ovf-env.xml")));
                run("umount", &[&place]).await?;
            }
            fs::remove_dir(machine.root.at(&place)).ok();
            if let Some(xml) = xml? {
                return Ok(Some(xml));
            }
        }
        sleep(CD_INTERVAL).await;
    }
    warn!("no provisioning CD, so there is no custom data");
    Ok(None)
}

impl ReadyReport {
    /// Saves the custom data, and sends the report.
    pub async fn send(self, machine: &Machine) -> Result<(), ReadError> {
        if let Some((path, data)) = &self.unsaved {
            replace(path, data, Attributes::mode(0o600))?;
        }
        let url = |part: &str| format!("{}machine?comp={part}", self.wire_server);
        let call = async |mut request: WebRequest| {
            for (name, value) in [("x-ms-version", "2012-11-30"), ("x-ms-agent-name", "corebox")] {
                request.headers.push((HeaderName::from_static(name), value.to_owned()));
            }
            let url = request.url.clone();
            let answer = fetch::download(&*machine.fetch, request).await?;
            answer.ok_or(ReadError::Download(fetch::FetchError::Refused { url, status: 404 }))
        };
        let goal = call(WebRequest::get(url("goalstate"))).await?;
        let body = ready_report(&goal)
            .map_err(|source| ReadError::Metadata { place: url("goalstate"), source })?;
        let body = Some(("text/xml; charset=utf-8", body.into()));
        call(WebRequest { method: Method::POST, body, ..WebRequest::get(url("health")) }).await?;
        info!("reported to Azure that the machine is ready");
        Ok(())
    }
}
