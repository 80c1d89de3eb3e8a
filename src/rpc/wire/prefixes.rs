//! Default directories of the products in the store. The rights of roles apply to these.

/// Directory of fleet. Workers know no other.
pub const FLEET: &str = "/_coreos.com/fleet";
/// Directory of the healthy instances of services.
pub const SERVICES: &str = "/services";
/// Directory of flannel's network.
pub const NETWORK: &str = "/coreos.com/network";
/// Directory of the reboot lock.
pub const REBOOT_LOCK: &str = "/coreos.com/updateengine/rebootlock";

/// Directory of vulcand.
pub const VULCAND: &str = "/vulcand";
/// Directory of its frontends.
pub const FRONTENDS: &str = "/vulcand/frontends";
/// Directory of its hosts, which have the owner's own certificates.
pub const HOSTS: &str = "/vulcand/hosts";
/// Its ports beside the default one.
pub const LISTENERS: &str = "/vulcand/listeners";
/// Its account for ACME.
pub const ISSUERS: &str = "/vulcand/issuers";
/// Directory of its certificates from ACME.
pub const CERTIFICATES: &str = "/vulcand/certificates";
/// Directories that it writes when it orders certificates.
pub const OF_ACME: [&str; 4] =
    ["/vulcand/acme", CERTIFICATES, "/vulcand/challenges", "/vulcand/issuers"];

/// Prefix of the v3 keys of Kubernetes, with its Secrets.
pub const KUBERNETES: &str = "/registry";
