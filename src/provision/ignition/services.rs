//! Checks the files of a config that other parts of the system read, since nobody could correct them later.

use std::path::Path;

use super::error::{IgnitionError, at, refuse};
use super::tree::Tree;
use crate::wire::butane::from_cloud_config::{CLOUD_CONFIG, SERVICES};
use crate::wire::cloud_config::finding::Kind;
use crate::wire::cloud_config::substitute::{Addresses, substitute};
use crate::wire::cloud_config::tls_secret::TlsSecret;
use crate::wire::cloud_config::user_data::{self, UserData};
use crate::wire::cloud_config::validate;
use crate::wire::extension::{Extension, LIST};
use crate::wire::ignition::config::Unit;
use crate::wire::trust::Membership;

pub(super) fn check(units: &[Unit], tree: &Tree<'_>) -> Result<(), IgnitionError> {
    for path in tree.planned_below(Path::new(LIST)) {
        let Some(name) = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".conf"))
        else {
            continue;
        };
        let extension = Extension::parse(name, tree.text(path)?.unwrap_or_default().as_bytes());
        extension.or_else(refuse).map_err(at("file", &path.to_string_lossy()))?;
    }
    if tree.planned_below(Path::new(CLOUD_CONFIG)).next().is_none() {
        return Ok(());
    }
    cloud_config(&tree.text(CLOUD_CONFIG)?.unwrap_or_default(), units)
        .map_err(at("file", CLOUD_CONFIG))
}

pub(super) fn cloud_config(text: &str, units: &[Unit]) -> Result<(), IgnitionError> {
    let [private_ipv4, public_ipv4, private_ipv6, public_ipv6] =
        ["192.0.2.1", "192.0.2.2", "2001:db8::1", "2001:db8::2"].map(str::to_owned);
    let examples = Addresses { private_ipv4, private_ipv6, public_ipv4, public_ipv6 };
    let UserData::CloudConfig(text) = user_data::kind(substitute(text, &examples).text) else {
        return refuse("its first line must be `#cloud-config`");
    };
    let (config, findings) = validate::read(&text).or_else(refuse)?;
    if let Some(mistake) = findings.iter().find(|finding| finding.kind == Kind::Error) {
        return refuse(mistake.to_string());
    }
    let is_service = |name: &str| {
        name == "etcd-member.service"
            || SERVICES.iter().any(|(section, unit)| *unit == name && *section != "locksmith")
    };
    match units.iter().find(|unit| unit.enabled == Some(true) && is_service(&unit.name)) {
        Some(unit)
            if config.coreos.tls_secret != TlsSecret::Absent
                || config.coreos.membership != Membership::Absent =>
        {
            refuse(format!(
                "{} is enabled, so it would start without the certificates of `tls-secret`; \
             let this file start the services",
                unit.name
            ))
        }
        Some(_) | None => Ok(()),
    }
}
