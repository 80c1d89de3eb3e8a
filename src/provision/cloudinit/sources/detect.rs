//! Detects the cloud of a machine from its firmware.

use std::path::Path;

use base::host::Host;

/// Firmware field, a part of its value, and the `--oem` preset of the cloud. The values are those
/// that each cloud documents.
const CLOUDS: &[(&str, &str, &str)] = &[
    ("sys_vendor", "Amazon EC2", "ec2-compat"),
    // Older instances of Amazon run on Xen.
    ("bios_version", ".amazon", "ec2-compat"),
    ("sys_vendor", "OpenStack Foundation", "ec2-compat"),
    ("product_name", "OpenStack ", "ec2-compat"),
    ("product_name", "Google Compute Engine", "gce"),
    ("sys_vendor", "DigitalOcean", "digitalocean"),
    ("product_name", "CloudSigma", "cloudsigma"),
    ("sys_vendor", "VMware", "vmware"),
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
            ("product_name", "OpenStack Nova\n", Some("ec2-compat")),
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
