//! A cluster of `corebox cluster new --acme`, with Let's Encrypt's test CA `pebble` on the lab's host.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;

use crate::cluster::{Cluster, Kind};
use crate::error::LabError;
use crate::name_servers::{NameServers, SECONDARY};
use crate::net::Net;
use crate::operator::{NAME, Operator};
use crate::process::{Lifetime, Program, RunningProgram};
use base::net::tls::{Secret, Subject};

/// The members. In a flat lab the CA reaches each name at the first one.
pub const MEMBERS: [u8; 3] = [1, 2, 3];
/// Worker whose token lets it serve TLS.
pub const BALANCER: u8 = 4;
/// Port of the CA.
pub const PORT: u16 = 14000;
const BOOT: Duration = Duration::from_mins(3);

/// Service with a page for `shop.example`.
pub const UNIT: &str = "[Service]\nExecStart=/usr/bin/busybox httpd -f -p 8080 -h /usr/share/corebox/example\n\
    [X-Service]\nInstances=2\nPort=8080\nRoute=Host(`shop.example`)\nHealthyAfter=1s\nResponseHeader=X-Lab: 1\n";

/// Source of the CA's answers from DNS.
#[derive(Debug)]
enum Names {
    /// Each name leads to the first member.
    Fixed {
        _server: RunningProgram,
    },
    Zones {
        _servers: NameServers,
    },
}

/// The cluster with its CA.
#[derive(Debug)]
pub struct Site {
    /// The CA.
    pub pebble: RunningProgram,
    _names: Names,
    log: PathBuf,
    /// Lines that the config of a member needs for this CA.
    settings: String,
    pub operator: Operator,
    pub cluster: Cluster,
}

impl Site {
    /// Starts a CA whose certificates last so many seconds, the members, and a worker that may serve TLS.
    pub fn start(validity: u32) -> Result<Self, LabError> {
        let (mut site, member) = Self::without_machines(Kind::Containers, validity)?;
        let Self { cluster, operator, .. } = &mut site;
        MEMBERS.into_iter().try_for_each(|number| cluster.add(number, &member))?;
        cluster.fleet_ready(1, &MEMBERS, BOOT)?;
        operator.run(&format!(
            "sed \"s/token: .*/token: $(corebox token new --metadata balancer=true)/\" {NAME}/worker.yml > {NAME}/edge.yml"
        ))?;
        cluster.add(BALANCER, &operator.config("edge")?)?;
        cluster.fleet_ready(1, &[1, 2, 3, BALANCER], BOOT)?;
        Ok(site)
    }

    /// Starts only the CA. Also returns the config of the members, whose `write_files` ends before `coreos:`.
    pub fn without_machines(kind: Kind, validity: u32) -> Result<(Self, String), LabError> {
        Self::in_lab_of(Cluster::empty(kind, Lifetime::Owned)?, validity)
    }

    /// The same in a lab like a hoster, whose [zones](crate::name_servers) are empty.
    pub fn at_a_hoster(kind: Kind, validity: u32) -> Result<Self, LabError> {
        Ok(Self::in_lab_of(Cluster::at_a_hoster(kind)?, validity)?.0)
    }

    fn in_lab_of(mut cluster: Cluster, validity: u32) -> Result<(Self, String), LabError> {
        let operator = Operator::of(&cluster)?;
        let (dir, host) = (operator.home.clone(), Net::host());
        let secret = Secret::new(crate::inputs::TLS_SECRET);
        let (authority, own) = secret.authority().map_err(LabError::file("fill", &dir))?;
        let subject = Subject { name: "pebble".to_owned(), hosts: vec![host.to_string()] };
        let issued = secret.issue(&authority, &subject).map_err(LabError::file("fill", &dir))?;
        let config = json!({"pebble": {
            "listenAddress": format!("{host}:{PORT}"), "managementListenAddress": format!("{host}:15000"),
            "certificate": "cert.pem", "privateKey": "key.pem", "httpPort": 80, "tlsPort": 443,
            "certificateValidityPeriod": validity,
        }});
        for (name, text) in [
            ("ca.pem", &*own.certificate),
            ("cert.pem", &issued.certificate),
            ("key.pem", &issued.key),
            ("pebble.json", &config.to_string()),
            ("shop@.service", UNIT),
        ] {
            fs::write(dir.join(name), text).map_err(LabError::file("write", &dir.join(name)))?;
        }
        let start = |line: &str, log: &str| {
            let program =
                Program::line("env -u http_proxy -u HTTP_PROXY -C").arg(&dir).args(line.split(' '));
            program.inside(cluster.lab().id()).start(Lifetime::Owned, &dir.join(log))
        };
        let (names, resolver) = if cluster.net().is_hoster() {
            (
                Names::Zones { _servers: NameServers::start(cluster.lab(), &operator)? },
                format!("{SECONDARY}:53"),
            )
        } else {
            let line = format!(
                "pebble-challtestsrv -dns01 127.0.0.1:8053 -http01= -https01= -tlsalpn01= -management 127.0.0.1:8055 \
                 -defaultIPv6= -defaultIPv4 {}",
                Net::address(MEMBERS[0])
            );
            (Names::Fixed { _server: start(&line, "names.log")? }, "127.0.0.1:8053".to_owned())
        };
        // Three refused nonces in a row would cost a test its time, and no reuse makes each renewal a whole order.
        let pebble = format!(
            "PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 PEBBLE_AUTHZREUSE=0 pebble -config pebble.json -dnsserver {resolver}"
        );
        let pebble = start(&pebble, "pebble.log")?;

        let members = MEMBERS.map(|number| Net::address(number).to_string()).join(",");
        operator.run(&format!(
            "corebox cluster new {NAME} --members {members} --acme ops@shop.example"
        ))?;
        cluster.credentials = Some(operator.credentials()?);
        let settings = format!(
            "      VULCAND_ACME_DIRECTORY=https://{host}:{PORT}/dir\n      SSL_CERT_FILE=/etc/pebble.pem\n  \
             - {{path: /etc/pebble.pem, content: {}}}\ncoreos:\n",
            json!(own.certificate)
        );
        operator.until(
            &format!("curl -sSf --cacert ca.pem https://{host}:15000/roots/0 > root.pem"),
            BOOT,
        )?;
        let log = dir.join("pebble.log");
        let site = Self { pebble, _names: names, log, settings, operator, cluster };
        let member = site.member_config()?;
        Ok((site, member))
    }

    /// Returns the operator's present config of the members, for this CA.
    pub fn member_config(&self) -> Result<String, LabError> {
        Ok(self.operator.config("member")?.replacen("coreos:\n", &self.settings, 1))
    }

    /// Returns the command that fetches the page by HTTPS from one balancer.
    #[must_use]
    pub fn curl(number: u8) -> String {
        let address = Net::address(number);
        format!(
            "curl -sSfi -m 20 --cacert root.pem --resolve shop.example:443:{address} https://shop.example/"
        )
    }

    /// Returns the number of certificates that the CA has issued.
    #[must_use]
    pub fn issued(&self) -> usize {
        fs::read_to_string(&self.log)
            .unwrap_or_default()
            .matches("Issued certificate serial")
            .count()
    }
}
