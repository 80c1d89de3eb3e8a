//! A machine in a cloud with many mistakes in its user-data: it must be reachable.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::sync::Arc;

use testbed::cluster::Cluster;
use testbed::machine::Machine;
use testbed::net::{self, Net};
use testbed::progress::Steps;
use testbed::vm::Spec;

use super::{CHANGE, cloudinit_has_ended, tail};

/// Address of the metadata service of EC2. Here it is an address inside the lab's network, which
/// has no route out.
const SERVICE: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);

const TOKEN: &str = "a-secret";

/// Starts the metadata service with this user-data. Returns a machine that asks it.
pub(super) fn machine(cluster: &Cluster, number: u8, user_data: &str) -> Spec {
    cluster.net().ip(&format!("addr add {SERVICE}/32 dev lo")).unwrap();
    serve(cluster, number, user_data);
    Spec { user_data: None, vendor: Some("Amazon EC2".to_owned()), ..Spec::new(number, "") }
}

/// Checks a machine whose user-data has the lines of `mistakes.yml`.
pub(super) fn check(steps: &Steps, machine: &dyn Machine, user_data: &str) {
    let ssh = machine.ssh();
    cloudinit_has_ended(ssh, "oem-cloudinit.service");
    steps.step("EC2: the valid parts are applied", || {
        assert_eq!(ssh.run("cat /etc/hostname").unwrap(), "Adas-laptop\n");
        let address = machine.address();
        assert_eq!(ssh.run("cat /etc/lab/good").unwrap(), format!("for {address}\n"));
        assert_eq!(ssh.run("stat -c %a /etc/lab/decimal").unwrap(), "600\n");
        assert_eq!(ssh.run("systemctl is-active lab-good.service").unwrap(), "active\n");
        assert_eq!(ssh.run("ls /etc/lab").unwrap(), "decimal\ngood\n");
        let environment = ssh.run("cat /etc/environment").unwrap();
        assert!(environment.contains("COREOS_PUBLIC_IPV4=192.0.2.5"), "{environment}");
    });
    steps.step("EC2: journal, console and login message name the lines", || {
        let wrong = (1..).zip(user_data.lines()).filter(|(_, line)| line.ends_with("wrong"));
        let lines: Vec<_> = wrong.map(|(number, _)| format!("line {number}: ")).collect();
        let journal = ssh.root("journalctl -b --no-pager -o cat -u oem-cloudinit.service").unwrap();
        let console = std::fs::read(machine.console()).unwrap();
        let login = ssh.run("cat /run/motd.d/*").unwrap();
        for (place, text) in [
            ("journal", journal),
            ("console", String::from_utf8_lossy(&console).into_owned()),
            ("login message", login),
        ] {
            for line in &lines {
                assert!(text.contains(line), "the {place} does not name {line}:\n{}", tail(&text));
            }
            assert!(!text.contains(TOKEN), "a secret is in the {place}");
        }
        assert!(lines.len() >= 13, "{lines:?}");
    });
    steps.step("EC2: the login message mentions it", || {
        let shown = ssh.login("exit\n", CHANGE).unwrap();
        assert!(shown.contains("not all that its user-data asks for"), "{shown}");
    });
}

/// Serves the metadata of EC2 to clients with a token.
fn serve(cluster: &Cluster, number: u8, user_data: &str) {
    let answers: BTreeMap<&str, String> = [
        ("/", "meta-data\nuser-data"),
        ("/user-data", user_data),
        ("/meta-data/public-keys", "0=lab"),
        ("/meta-data/public-keys/0/openssh-key", cluster.lab().key().public()),
        ("/meta-data/hostname", "ip-10-99-0-13.ec2.internal"),
        ("/meta-data/local-ipv4", &Net::address(number).to_string()),
        ("/meta-data/public-ipv4", "192.0.2.5"),
    ]
    .map(|(path, text)| (path, text.to_owned()))
    .into();
    let answers = Arc::new(answers);
    let bind = || TcpListener::bind(SocketAddrV4::new(SERVICE, 80));
    let listener = net::enter(cluster.net().namespace(), bind).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(stream) = stream else { return };
            let answers = answers.clone();
            std::thread::spawn(move || answer(stream, &answers));
        }
    });
}

fn answer(mut stream: TcpStream, answers: &BTreeMap<&str, String>) {
    let mut request = [0; 4096];
    // The request fits in one packet.
    let Ok(length) = stream.read(&mut request) else { return };
    let request = String::from_utf8_lossy(&request[..length]).to_ascii_lowercase();
    let mut words = request.split_whitespace();
    let (method, path) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let file = path.strip_prefix("/2009-04-04").and_then(|path| answers.get(path));
    let (status, body) = match (method, file) {
        ("put", _) if path == "/latest/api/token" => ("200 OK", TOKEN),
        _ if !request.contains(&format!("x-aws-ec2-metadata-token: {TOKEN}")) => {
            ("401 Unauthorized", "")
        }
        (_, Some(text)) => ("200 OK", text.as_str()),
        (_, None) => ("404 Not Found", "not found"),
    };
    let length = body.len();
    write!(
        stream,
        "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )
    .ok();
}
