//! The sources of each cloud, and the cloud that the firmware of a machine names.

use std::path::Path;

use super::{Cloud, Source};
use crate::wire::network::NetworkKind;
use base::host::Host;

/// Sources and format of the network data for one cloud.
#[derive(Debug)]
pub struct Preset {
    /// Name for `--oem`.
    pub name: &'static str,
    /// Sources, of which the first available one is used.
    pub sources: fn() -> Vec<Source>,
    /// Format of the network data to apply.
    pub network: Option<NetworkKind>,
}

const CONFIG_DRIVE: &str = "/media/configdrive";

const AUTO: Option<NetworkKind> = Some(NetworkKind::Auto);

/// All presets.
pub const PRESETS: &[Preset] = &[
    Preset {
        name: "digitalocean",
        sources: || vec![service(Cloud::DigitalOcean), drive()],
        network: AUTO,
    },
    Preset {
        name: "ec2-compat",
        sources: || vec![service(Cloud::Ec2), drive()],
        network: Some(NetworkKind::Ec2),
    },
    Preset { name: "gce", sources: || vec![service(Cloud::Google)], network: None },
    Preset {
        name: "openstack",
        sources: || vec![service(Cloud::OpenStack), drive()],
        network: AUTO,
    },
    Preset { name: "hetzner", sources: || vec![service(Cloud::Hetzner)], network: AUTO },
    Preset { name: "azure-imds", sources: || vec![service(Cloud::Azure)], network: None },
    Preset {
        name: "rackspace-onmetal",
        sources: || vec![drive()],
        network: Some(NetworkKind::Debian),
    },
    Preset {
        name: "azure",
        sources: || vec![Source::Waagent("/var/lib/waagent".into())],
        network: None,
    },
    Preset { name: "cloudsigma", sources: || vec![Source::CloudSigma], network: None },
    Preset {
        name: "packet",
        sources: || vec![service(Cloud::Packet)],
        network: Some(NetworkKind::Packet),
    },
    Preset {
        name: "vmware",
        sources: || vec![Source::Guestinfo],
        network: Some(NetworkKind::Vmware),
    },
];

/// Returns the metadata service of a cloud at its usual address.
pub fn service(cloud: Cloud) -> Source {
    Source::Service(cloud, cloud.address().to_owned())
}

fn drive() -> Source {
    Source::ConfigDrive(CONFIG_DRIVE.into())
}

/// Returns the preset with this name.
pub fn named(name: &str) -> Option<&'static Preset> {
    PRESETS.iter().find(|preset| preset.name == name)
}

/// Firmware field, a part of its value, and the `--oem` preset of the cloud. The values are those
/// that each cloud documents.
const CLOUDS: &[(&str, &str, &str)] = &[
    ("sys_vendor", "Amazon EC2", "ec2-compat"),
    // Older instances of Amazon run on Xen.
    ("bios_version", ".amazon", "ec2-compat"),
    ("sys_vendor", "OpenStack Foundation", "openstack"),
    ("product_name", "OpenStack ", "openstack"),
    ("chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77", "azure-imds"),
    ("sys_vendor", "Hetzner", "hetzner"),
    ("product_name", "Google Compute Engine", "gce"),
    ("sys_vendor", "DigitalOcean", "digitalocean"),
    ("product_name", "CloudSigma", "cloudsigma"),
    ("sys_vendor", "VMware", "vmware"),
    // Some of these run on VMware, whose machines may have their config in the guestinfo.
    ("chassis_asset_tag", "OpenStack ", "openstack"),
    ("chassis_asset_tag", "OpenTelekomCloud", "openstack"),
    ("chassis_asset_tag", "SAP CCloud VM", "openstack"),
    ("chassis_asset_tag", "HUAWEICLOUD", "openstack"),
    ("chassis_asset_tag", "Samsung Cloud Platform", "openstack"),
];

/// Returns the preset for the cloud of `host`.
pub fn detect(host: &dyn Host) -> Option<&'static str> {
    let field = |name: &str| host.read(&Path::new("/sys/class/dmi/id").join(name));
    let is = |(name, value, _): &&(&str, &str, &str)| {
        field(name).is_ok_and(|found| String::from_utf8_lossy(&found).contains(value))
    };
    CLOUDS.iter().find(is).map(|(_, _, preset)| *preset)
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::host::MemoryHost;

    #[test]
    fn firmware_identifies_the_cloud() {
        for (field, value, expected) in [
            ("sys_vendor", "Amazon EC2\n", Some("ec2-compat")),
            ("bios_version", "4.11.amazon\n", Some("ec2-compat")),
            ("product_name", "OpenStack Nova\n", Some("openstack")),
            ("chassis_asset_tag", "OpenStack Compute\n", Some("openstack")),
            ("chassis_asset_tag", "OpenTelekomCloud\n", Some("openstack")),
            ("sys_vendor", "Hetzner\n", Some("hetzner")),
            ("sys_vendor", "Microsoft Corporation\n", None),
            ("product_name", "Google Compute Engine\n", Some("gce")),
            ("sys_vendor", "DigitalOcean\n", Some("digitalocean")),
            ("sys_vendor", "VMware, Inc.\n", Some("vmware")),
            ("sys_vendor", "QEMU\n", None),
            ("product_name", "Standard PC (Q35 + ICH9, 2009)\n", None),
        ] {
            let host = MemoryHost::named("a");
            host.write(&format!("/sys/class/dmi/id/{field}"), value.as_bytes());
            assert_eq!(detect(&host), expected, "{value}");
        }
        assert_eq!(detect(&MemoryHost::named("a")), None);
    }
}
