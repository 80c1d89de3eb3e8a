//! The way to a release, and the page of the update server in a browser.

use std::fs;
use std::path::Path;
use std::time::Duration;

use testbed::etcd::ANSWER;
use testbed::process::{Lifetime, Program};
use testbed::wait;
use update::omahad::Store;
use update::wire::omaha::APP_ID;

#[path = "../../xtask/src/pages.rs"]
mod pages;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// Timeouts for a block of the page, and for a browser.
const BUILD: Duration = Duration::from_mins(40);
const BROWSER: Duration = Duration::from_mins(2);
const ADDRESS: &str = "127.32.0.1:8000";

#[test]
fn soak_releases_are_made_as_the_page_says() {
    let folder = tempfile::tempdir().unwrap();
    let (keys, data) = (folder.path().join("keys"), folder.path().join("data"));
    let page = fs::read_to_string(format!("{ROOT}/docs/operate/release.md")).unwrap();
    let trusted = [&["first"][..], &["first", "second"], &["second"]];
    for (block, trusted) in pages::blocks(&page).unwrap().iter().zip(trusted) {
        let start =
            format!("cd '{ROOT}'; omahad() {{ '{}' omahad \"$@\"; }}", testbed::binary().display());
        let shell = |script: &str| {
            let shell = Program::line("bash -euo pipefail -c").arg(format!("{start}\n{script}"));
            shell.env("KEYS", &keys).env("DATA", &data).run(BUILD).unwrap()
        };
        block.check("release.md", &shell(&block.script)).unwrap();
        let public = trusted.iter().map(|name| shell(&format!("omahad key $KEYS/{name}.pem")));
        let in_image = "fsck.erofs --extract=$DATA/usr target/dist/usr.erofs >&2; cat $DATA/usr/share/update_engine/*; rm -r $DATA/usr";
        assert_eq!(shell(in_image), public.collect::<String>());
    }
}

/// Sends a request of a machine.
fn tell(number: u8, version: &str, xml: &str) -> Result<String, testbed::error::LabError> {
    let request = format!(
        "<request protocol='3.0'><app appid='{APP_ID}' version='{version}' track='stable' machineid='{number:032x}' \
         machinealias='web-{number}'>{xml}</app></request>"
    );
    let curl = Program::line(&format!(
        "curl -sf --interface 127.32.1.{number} http://{ADDRESS}/v1/update/ -d"
    ));
    curl.arg(request).run(ANSWER)
}

/// Shows a file in Chromium, which resolves no name.
fn chromium(file: &Path, flags: &str) -> String {
    let line = format!(
        "chromium --headless --no-sandbox --disable-background-networking --hide-scrollbars {flags}"
    );
    let browser = Program::line(&line).arg("--host-resolver-rules=MAP * ~NOTFOUND");
    let profile = format!("--user-data-dir={}", file.with_extension("profile").display());
    browser.arg(profile).arg(file).run(BROWSER).unwrap()
}

/// Leaves its screenshots in `target/omahad-page`.
#[test]
fn soak_page_fits_a_phone_and_the_dark() {
    let folder = Path::new(ROOT).join("target/omahad-page");
    fs::remove_dir_all(&folder).ok();
    for version in ["1.9.0", "1.10.0"] {
        Store::new(&folder)
            .add((version, base::board::Board::default()), 0, |out| out.write_all(b"payload"))
            .unwrap();
    }
    let omahad = |line: &str| {
        Program::new(testbed::binary())
            .args(["omahad", "--data-dir"])
            .arg(&folder)
            .args(line.split(' '))
    };
    let _server =
        omahad(&format!("--addr {ADDRESS}")).start(Lifetime::Owned, &folder.join("log")).unwrap();
    let get = || Program::line(&format!("curl -sf http://{ADDRESS}/")).run(ANSWER);
    wait::until("the server", ANSWER, get).unwrap();
    for line in ["promote stable 1.10.0", "group stable --rate 3/1h"] {
        omahad(line).run(ANSWER).unwrap();
    }
    wait::until("the rules", ANSWER, || {
        get().ok().filter(|page| page.contains("3 updates")).ok_or("old ones")
    })
    .unwrap();
    for number in 1..=8 {
        tell(number, if number > 5 { "1.10.0" } else { "1.9.0" }, "<updatecheck/>").unwrap();
    }
    tell(1, "1.9.0", "<updatecheck _waitsfor='lock: semaphore is at 0'/>").unwrap();
    tell(2, "1.9.0", "<event eventtype='13' eventresult='1'/>").unwrap();
    tell(3, "1.9.0", "<event eventtype='3' eventresult='0' errorcode='44' reason='1.10.0: health check web failed'/>").unwrap();
    let (page, frame) = (folder.join("page.html"), folder.join("frame.html"));
    fs::write(&page, get().unwrap()).unwrap();
    // A window cannot be as narrow as a phone.
    let measure = "let page = this.contentDocument.documentElement, style = getComputedStyle(page); \
        document.title = [page.scrollWidth, style.color, page.querySelector('progress').position].join(' ')";
    fs::write(
        &frame,
        format!("<iframe src=page.html width=360 height=900 onload=\"{measure}\"></iframe>"),
    )
    .unwrap();
    for (name, scheme, text) in [("light", 1, "rgb(0, 0, 0)"), ("dark", 0, "rgb(255, 255, 255)")] {
        let scheme = format!(
            "--blink-settings=preferredColorScheme={scheme} --allow-file-access-from-files"
        );
        let seen = chromium(&frame, &format!("{scheme} --dump-dom"));
        assert!(seen.contains(&format!("<title>360 {text} 0.375</title>")), "{seen}");
        for (file, kind, size) in [(&page, "wide", "1000,600"), (&frame, "phone", "500,1000")] {
            chromium(
                file,
                &format!(
                    "{scheme} --window-size={size} --screenshot={}/{kind}-{name}.png",
                    folder.display()
                ),
            );
        }
    }
}
