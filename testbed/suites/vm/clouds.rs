//! Machines in clouds. The one in EC2 has many mistakes in its user-data, and must be reachable.

use std::net::SocketAddrV4;

use serde_json::{Value, json};
use testbed::cluster::Cluster;
use testbed::machine::Machine;
use testbed::net::Net;
use testbed::progress::Steps;
use testbed::vm::Spec;

use super::mock::{self, METADATA};
use super::{CHANGE, cloudinit_has_ended, tail};

const TOKEN: &str = "a-secret";

/// Key that `DigitalOcean` has for the machine. Nobody has its private part.
pub(super) const OTHER_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEG2x1xPv/BtyW4T63+MhMAh1tqpjciyIqdoVPoH7+bl cloud";

/// Starts the metadata services: that of EC2 with this user-data, and that of `DigitalOcean` for the machine
/// `droplet_number`. Returns a machine in EC2.
pub(super) fn machine(cluster: &Cluster, number: u8, user_data: &str, droplet_number: u8) -> Spec {
    let files =
        ec2_files(number, "ip-10-99-0-13.ec2.internal", cluster.lab().key().public(), user_data);
    let document = droplet(droplet_number, "droplet", OTHER_KEY).to_string();
    let open = [("/metadata/v1", String::new()), ("/metadata/v1.json", document)];
    mock::serve(cluster.net(), SocketAddrV4::new(METADATA, 80), move |request| {
        match &*request.line {
            "PUT /latest/api/token" => (200, TOKEN.into()),
            line if line.starts_with("GET /metadata/") => mock::file(&open, request),
            _ if !request.headers.contains(&format!("x-aws-ec2-metadata-token: {TOKEN}")) => {
                (401, Vec::new())
            }
            _ => mock::file(&files, request),
        }
    });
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

/// Returns the files of EC2's service.
pub(super) fn ec2_files(
    number: u8,
    name: &str,
    key: &str,
    user_data: &str,
) -> Vec<(&'static str, String)> {
    let files = [
        ("/2009-04-04/", "meta-data\nuser-data"),
        ("/2009-04-04/user-data", user_data),
        ("/2009-04-04/meta-data/public-keys", "0=lab"),
        ("/2009-04-04/meta-data/public-keys/0/openssh-key", key),
        ("/2009-04-04/meta-data/hostname", name),
        ("/2009-04-04/meta-data/local-ipv4", &Net::address(number).to_string()),
        ("/2009-04-04/meta-data/public-ipv4", "192.0.2.5"),
    ];
    files.map(|(path, text)| (path, text.to_owned())).into()
}

/// Returns the metadata of `DigitalOcean`.
pub(super) fn droplet(number: u8, name: &str, key: &str) -> Value {
    let ipv4 = json!({"ip_address": Net::address(number), "netmask": "255.255.255.0", "gateway": Net::host()});
    let public = json!([{"mac": Net::hardware(number), "type": "public", "ipv4": ipv4}]);
    json!({"hostname": name, "public_keys": [key], "dns": {"nameservers": [Net::host()]}, "interfaces": {"public": public}})
}
