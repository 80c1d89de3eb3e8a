//! Conversion of bond options from the bonding driver to systemd-networkd.

use std::collections::BTreeMap;

use super::address::ip;
use super::error::Mistake;

/// Keys and values of the section `[Bond]`, in the order of the file.
pub(super) type BondOptions = BTreeMap<&'static str, String>;

/// Modes of the bonding driver, by number.
const MODES: &[&str] = &[
    "balance-rr",
    "active-backup",
    "balance-xor",
    "broadcast",
    "802.3ad",
    "balance-tlb",
    "balance-alb",
];

/// Mode that uses LACP.
const LACP: &str = "802.3ad";

/// Format of an option's value.
enum Form {
    /// One of these names, or its number.
    Word(&'static [&'static str]),
    Milliseconds,
    Number,
    Addresses,
}

/// Name for the driver, key for systemd-networkd, and format of the value.
const OPTIONS: &[(&str, &str, Form)] = &[
    ("mode", "Mode", Form::Word(MODES)),
    ("miimon", "MIIMonitorSec", Form::Milliseconds),
    ("updelay", "UpDelaySec", Form::Milliseconds),
    ("downdelay", "DownDelaySec", Form::Milliseconds),
    ("lacp-rate", "LACPTransmitRate", Form::Word(&["slow", "fast"])),
    (
        "xmit-hash-policy",
        "TransmitHashPolicy",
        Form::Word(&["layer2", "layer3+4", "layer2+3", "encap2+3", "encap3+4"]),
    ),
    ("ad-select", "AdSelect", Form::Word(&["stable", "bandwidth", "count"])),
    ("fail-over-mac", "FailOverMACPolicy", Form::Word(&["none", "active", "follow"])),
    ("primary-reselect", "PrimaryReselectPolicy", Form::Word(&["always", "better", "failure"])),
    ("min-links", "MinLinks", Form::Number),
    ("arp-interval", "ARPIntervalSec", Form::Milliseconds),
    ("arp-ip-target", "ARPIPTargets", Form::Addresses),
];

/// Converts one option of the driver. Returns `None` if it has no equivalent.
pub(super) fn option(
    option: &str,
    words: &[&str],
) -> Result<Option<(&'static str, String)>, Mistake> {
    let Some((_, key, form)) = OPTIONS.iter().find(|(name, _, _)| *name == option) else {
        return Ok(None);
    };
    let word = words.first().copied().unwrap_or_default();
    let number = || word.parse::<u32>().map_err(|_| Mistake::value(word, "a number"));
    let value = match form {
        Form::Word(known) => {
            let numbered = word.parse().ok().and_then(|number: usize| known.get(number));
            let found = known.iter().find(|known| **known == word).or(numbered);
            let wrong = || Mistake::value(word, "a value of this bond option");
            (*found.ok_or_else(wrong)?).to_owned()
        }
        Form::Milliseconds => format!("{}ms", number()?),
        Form::Number => number()?.to_string(),
        Form::Addresses => {
            let addresses = words.iter().flat_map(|word| word.split(','));
            let addresses = addresses.filter(|address| !address.is_empty()).map(ip);
            let texts: Result<Vec<_>, _> =
                addresses.map(|address| address.map(|address| address.to_string())).collect();
            texts?.join(" ")
        }
    };
    Ok(Some((*key, value)))
}

/// Returns the bond options of a machine at Packet. `mode` is the driver's number.
pub(super) fn packet_defaults(mode: Option<u64>) -> BondOptions {
    let mode = mode.and_then(|mode| MODES.get(usize::try_from(mode).ok()?)).unwrap_or(&LACP);
    let mut options = BondOptions::from([
        ("Mode", (*mode).to_owned()),
        ("MIIMonitorSec", ".2".to_owned()),
        ("UpDelaySec", ".2".to_owned()),
        ("DownDelaySec", ".2".to_owned()),
    ]);
    if *mode == LACP {
        options.insert("LACPTransmitRate", "fast".to_owned());
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_converted_to_networkd() {
        for (name, words, read) in [
            ("mode", &["4"][..], Some("Mode=802.3ad")),
            ("mode", &["active-backup"], Some("Mode=active-backup")),
            ("miimon", &["100"], Some("MIIMonitorSec=100ms")),
            ("lacp-rate", &["1"], Some("LACPTransmitRate=fast")),
            ("lacp-rate", &["slow"], Some("LACPTransmitRate=slow")),
            ("xmit-hash-policy", &["layer3+4"], Some("TransmitHashPolicy=layer3+4")),
            ("min-links", &["1"], Some("MinLinks=1")),
            ("arp-ip-target", &["192.0.2.1,192.0.2.2"], Some("ARPIPTargets=192.0.2.1 192.0.2.2")),
            ("queue-id", &["7"], None),
        ] {
            let option = option(name, words).unwrap().map(|(key, value)| format!("{key}={value}"));
            assert_eq!(option.as_deref(), read, "{name}");
        }
        for (name, word) in [("mode", "7"), ("mode", "lacp"), ("miimon", "fast"), ("mode", "")] {
            assert!(option(name, &[word]).is_err(), "{name} {word}");
        }
    }
}
