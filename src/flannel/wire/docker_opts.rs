//! Options of a Docker daemon that follow from flannel's `subnet.env`.

use std::collections::BTreeMap;

/// Prefix of the variables with a single option.
pub const OPTION_PREFIX: &str = "DOCKER_OPT_";

/// Variables of the written file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// One variable for each option.
    Individual,
    /// One variable with all options.
    Combined,
    Both,
}

/// Error of `FLANNEL_IPMASQ`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("Invalid value of FLANNEL_IPMASQ: {0}")]
pub struct BadIpMasq(String);

/// Returns the options for the variables of `subnet.env`, by their names.
///
/// `others` are variables of the same kind that exist already. `masquerade` is `false` for a daemon
/// that has no option for it.
pub fn options(
    subnet_env: &BTreeMap<String, String>,
    others: BTreeMap<String, String>,
    masquerade: bool,
) -> Result<BTreeMap<String, String>, BadIpMasq> {
    let mut options = others;
    let mut add = |name: &str, option: String| {
        options.insert(format!("{OPTION_PREFIX}{name}"), option);
    };
    let value = |name: &str| subnet_env.get(name).filter(|value| !value.is_empty());
    if let Some(subnet) = value("FLANNEL_SUBNET") {
        add("BIP", format!("--bip={subnet}"));
    }
    if let Some(mtu) = value("FLANNEL_MTU") {
        add("MTU", format!("--mtu={mtu}"));
    }
    match value("FLANNEL_IPMASQ").filter(|_| masquerade).map(String::as_str) {
        None => {}
        // Only one of both may masquerade.
        Some("true") => add("IPMASQ", "--ip-masq=false".to_owned()),
        Some("false") => add("IPMASQ", "--ip-masq=true".to_owned()),
        Some(other) => return Err(BadIpMasq(other.to_owned())),
    }
    Ok(options)
}

/// Formats the file. `combined` is the name of the variable with all options, and `before` its value so
/// far.
pub fn format(
    options: &BTreeMap<String, String>,
    form: Form,
    combined: &str,
    before: &str,
) -> String {
    let individual = options.iter().map(|(name, value)| format!("{name}=\"{value}\"\n"));
    let separator = if before.is_empty() || options.is_empty() { "" } else { " " };
    let all = options.values().map(|option| [" ", option].concat()).collect::<String>();
    let all = format!("{combined}=\"{before}{separator}{all}\"\n");
    match form {
        Form::Individual => individual.collect(),
        Form::Combined => all,
        Form::Both => individual.chain([all]).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::env_file;

    const ENV: &str = "FLANNEL_NETWORK=10.42.0.0/16\nFLANNEL_SUBNET=10.42.9.1/24\nFLANNEL_MTU=1450\n\
                       FLANNEL_IPMASQ=true\n";

    fn check(env: &str, others: &str, form: Form, before: &str, expected: &str) {
        let read = |text: &str| env_file::parse(text.as_bytes());
        let options = options(&read(env), read(others), true).unwrap();
        assert_eq!(format(&options, form, "DOCKER_OPTS", before), expected);
    }

    /// The texts are those in `testbed/golden/flannel.txt`.
    #[test]
    fn file_is_that_of_the_original() {
        let all = "DOCKER_OPT_BIP=\"--bip=10.42.9.1/24\"\nDOCKER_OPT_IPMASQ=\"--ip-masq=false\"\n\
                   DOCKER_OPT_MTU=\"--mtu=1450\"\n";
        check(ENV, "", Form::Individual, "", all);
        let combined = "DOCKER_OPTS=\" --bip=10.42.9.1/24 --ip-masq=false --mtu=1450\"\n";
        check(ENV, "", Form::Both, "", &format!("{all}{combined}"));
        let after = "DOCKER_OPTS=\"--debug -H x  --bip=10.42.9.1/24 --ip-masq=false --mtu=1450\"\n";
        check(ENV, "", Form::Combined, "--debug -H x", after);
        let more = "DOCKER_OPTS=\" --bip=10.42.9.1/24 --ip-masq=false --icc=false --mtu=1450\"\n";
        check(ENV, "DOCKER_OPT_MORE=--icc=false", Form::Combined, "", more);
        check("", "", Form::Both, "", "DOCKER_OPTS=\"\"\n");
    }

    #[test]
    fn masquerading_needs_a_clear_value() {
        let env = env_file::parse(b"FLANNEL_IPMASQ=maybe");
        let refused = options(&env, BTreeMap::new(), true).unwrap_err();
        assert_eq!(refused.to_string(), "Invalid value of FLANNEL_IPMASQ: maybe");
        assert_eq!(options(&env, BTreeMap::new(), false), Ok(BTreeMap::new()));
    }
}
