//! Way from the machines to the internet: `slirp4netns` turns their packets into ordinary
//! connections of this computer.
//!
//! Unlike `pasta` of Debian 12, it also starts on a computer without a default route.

use std::net::Ipv4Addr;

use super::{HOST_TIMEOUT, wait_for_start};
use crate::error::LabError;
use crate::lab::Lab;
use crate::process::{Program, RunningProgram};

/// Network between the lab and the gateway. `slirp4netns` has fixed places in it.
const NETWORK: &str = "10.99.1.0/24";
const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 99, 1, 2);
/// Address that stands for this computer's DNS server.
pub(super) const RESOLVER: Ipv4Addr = Ipv4Addr::new(10, 99, 1, 3);
const LAB: &str = "10.99.1.100/24";
const INTERFACE: &str = "gateway";

/// Destinations that the machines may not reach, beside [`NETWORK`], whose addresses stand for this
/// computer's loopback: "this host", loopback, link-local with a cloud's metadata, multicast and
/// broadcast, and the container network, whose packets come here while a machine lacks a route.
const FORBIDDEN: &str = "0.0.0.0/8, 127.0.0.0/8, 169.254.0.0/16, 224.0.0.0/3, 10.244.0.0/16";
/// Services of Alibaba Cloud and Azure for their machines, which are not link-local.
const METADATA: &str = "100.100.100.200, 168.63.129.16";

#[derive(Debug)]
pub(super) struct Gateway<'a> {
    lab: &'a Lab,
    slirp: Option<RunningProgram>,
}

impl<'a> Gateway<'a> {
    /// Starts the gateway. The lab gets its route last, so it stays closed if a step fails.
    pub(super) fn start(lab: &'a Lab) -> Result<Self, LabError> {
        Program::line("nft --file -").inside(lab.id()).input(rules()).run(HOST_TIMEOUT)?;
        Ok(Self { lab, slirp: Some(connect(lab)?) })
    }

    /// Starts the program again if it has ended. A failed start is not repeated.
    pub(super) fn revive(&mut self) -> Result<(), LabError> {
        if self.slirp.take_if(|slirp| slirp.ended().is_some()).is_some() {
            self.slirp = Some(connect(self.lab)?);
        }
        Ok(())
    }
}

fn connect(lab: &Lab) -> Result<RunningProgram, LabError> {
    let net = lab.net();
    // `--enable-sandbox` breaks DNS on some computers whose `resolv.conf` is a link.
    let slirp =
        Program::line("slirp4netns --disable-host-loopback --enable-seccomp --netns-type=path")
            .args([&format!("--cidr={NETWORK}"), &format!("/run/netns/{}", lab.id()), INTERFACE]);
    let running = wait_for_start(slirp, &lab.dir().join("gateway.log"), |_| {
        net.ip(&format!("link set {INTERFACE} up")).is_ok()
    })?;

    net.ip(&format!("addr add {LAB} dev {INTERFACE}"))?;
    net.ip(&format!("route replace default via {ROUTER}"))?;
    Ok(running)
}

/// Returns the rules of the lab's namespace. Its own DNS server may ask [`RESOLVER`].
fn rules() -> String {
    format!(
        r#"table ip lab {{
            chain forward {{
                type filter hook forward priority filter
                oifname "{INTERFACE}" ip daddr {{ {NETWORK}, {FORBIDDEN}, {METADATA} }} jump refuse
            }}
            chain refuse {{
                meta l4proto tcp reject with tcp reset
                reject
            }}
            chain postrouting {{
                type nat hook postrouting priority srcnat
                oifname "{INTERFACE}" masquerade
            }}
        }}
        "#
    )
}
