//! Headless Chromium, driven by `chromedriver`. It resolves no name.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::time::{Duration, Instant};

use base64::Engine as _;
use serde_json::{Value, json};

use crate::error::LabError;
use crate::process::{Lifetime, Program, RunningProgram};
use crate::wait;

/// Timeout for a command, and for a condition on the page. Its server may be an emulated machine.
const TIMEOUT: Duration = Duration::from_mins(5);

/// A browser with one tab. Dropping it ends the browser.
#[derive(Debug)]
pub struct Browser {
    /// URL of the session.
    session: String,
    _driver: RunningProgram,
}

impl Browser {
    /// Starts a browser that keeps its files in a directory.
    pub fn start(dir: &Path) -> Result<Self, LabError> {
        let log = dir.join("chromedriver.log");
        let driver = Program::line("chromedriver --port=0").start(Lifetime::Owned, &log)?;
        let port = wait::until("chromedriver", TIMEOUT, || {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            let rest = text.split_once("successfully on port ").map(|(_, rest)| rest);
            rest.and_then(|rest| rest.split_once('.')?.0.parse().ok()).ok_or(text.clone())
        })?;
        let flags = "--headless --disable-gpu --disable-background-networking --disable-component-update --hide-scrollbars";
        let mut flags: Vec<_> = flags.split(' ').map(str::to_owned).collect();
        flags.push("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1".to_owned());
        flags.push(format!("--user-data-dir={}", dir.join("chromium").display()));
        flags.extend(rustix::process::geteuid().is_root().then(|| "--no-sandbox".to_owned()));
        let wishes =
            json!({"goog:chromeOptions": {"args": flags}, "goog:loggingPrefs": {"browser": "ALL"}});
        let url = format!("http://{}/session", SocketAddrV4::new(Ipv4Addr::LOCALHOST, port));
        let session = send("POST", &url, &json!({"capabilities": {"alwaysMatch": wishes}}))?;
        let id = session["sessionId"].as_str().unwrap_or_default();
        Ok(Self { session: format!("{url}/{id}"), _driver: driver })
    }

    /// Sends a command to the driver, and returns its value.
    pub fn call(&self, path: &str, body: &Value) -> Result<Value, LabError> {
        send("POST", &format!("{}/{path}", self.session), body)
    }

    pub fn open(&self, url: &str) -> Result<(), LabError> {
        self.call("url", &json!({"url": url})).map(drop)
    }

    /// Returns the value of a JavaScript expression.
    pub fn value(&self, expression: &str) -> Result<Value, LabError> {
        self.call("execute/sync", &json!({"script": format!("return {expression}"), "args": []}))
    }

    /// Waits until an element has a text, and returns the time that this took.
    pub fn sees(&self, selector: &str, text: &str) -> Result<Duration, LabError> {
        let (start, read) =
            (Instant::now(), format!("document.querySelector('{selector}').textContent"));
        wait::until_exactly(&format!("`{text}` in {selector}"), TIMEOUT, || {
            let shown = self.value(&read).map_err(|error| error.to_string())?;
            let shown = shown.as_str().unwrap_or_default();
            if shown.contains(text) { Ok(()) } else { Err(shown.to_owned()) }
        })?;
        Ok(start.elapsed())
    }

    /// Sets the size of the screen, and the scheme `light` or `dark`.
    pub fn set_screen(&self, (width, height): (u32, u32), scheme: &str) -> Result<(), LabError> {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.devtools("Emulation.setDeviceMetricsOverride", &size)?;
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.devtools("Emulation.setEmulatedMedia", &media).map(drop)
    }

    /// Saves the screen as a PNG file.
    pub fn screenshot(&self, path: &Path) -> Result<(), LabError> {
        let shot = self.devtools("Page.captureScreenshot", &json!({}))?;
        let png = base64::engine::general_purpose::STANDARD
            .decode(shot["data"].as_str().unwrap_or_default());
        let png = png.map_err(|error| LabError::Missing(format!("no screenshot: {error}")))?;
        std::fs::write(path, png).map_err(LabError::file("write", path))
    }

    /// Returns the messages of the console since the last call.
    pub fn console(&self) -> Result<Value, LabError> {
        self.call("se/log", &json!({"type": "browser"}))
    }

    fn devtools(&self, command: &str, parameters: &Value) -> Result<Value, LabError> {
        self.call("goog/cdp/execute", &json!({"cmd": command, "params": parameters}))
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Chromium would outlive its driver.
        send("DELETE", &self.session, &json!({})).ok();
    }
}

fn send(method: &str, url: &str, body: &Value) -> Result<Value, LabError> {
    let curl = Program::line("curl -sS --noproxy * --json @- -X").args([method, url]);
    let text = curl.input(body.to_string()).run(TIMEOUT)?;
    let answer = serde_json::from_str::<Value>(&text).ok();
    let answer = answer.filter(|answer| answer["value"].get("error").is_none());
    answer
        .map(|mut answer| answer["value"].take())
        .ok_or(LabError::Response { target: url.to_owned(), response: text })
}
