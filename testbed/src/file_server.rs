//! Plain web server for a directory, behind a redirect to another port, as on a release page.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::error::LabError;
use crate::lab::Lab;
use crate::net::Net;
use crate::process::{Program, RunningProgram};

const FILES_PORT: u16 = 8091;
const REDIRECT_PORT: u16 = 8092;

/// Two servers of busybox on the lab's address.
#[derive(Debug)]
pub struct FileServer {
    _running: [RunningProgram; 2],
}

impl FileServer {
    /// Serves a directory.
    pub fn start(lab: &Lab, files: &Path) -> Result<Self, LabError> {
        let root = lab.folder("redirect")?;
        let path = root.join("cgi-bin/moved");
        let script = format!(
            "#!/bin/sh\nprintf 'Status: 302 Found\\r\\nLocation: http://{}:{FILES_PORT}%s\\r\\n\\r\\n' \"$PATH_INFO\"\n",
            Net::host()
        );
        std::fs::create_dir_all(root.join("cgi-bin"))
            .and_then(|()| std::fs::write(&path, script))
            .and_then(|()| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)))
            .map_err(LabError::file("write", &path))?;

        let serve = |port: u16, folder: &Path| {
            let server =
                Program::line(&format!("busybox httpd -f -vv -p {}:{port} -h", Net::host()));
            let log = lab.dir().join(format!("httpd-{port}.log"));
            server.arg(folder).inside(lab.id()).start(lab.lifetime(), &log)
        };
        Ok(Self { _running: [serve(FILES_PORT, files)?, serve(REDIRECT_PORT, &root)?] })
    }

    /// Returns the URL of the feed in that directory.
    #[must_use]
    pub fn feed_url() -> String {
        format!("http://{}:{REDIRECT_PORT}/cgi-bin/moved/stable.json", Net::host())
    }
}
