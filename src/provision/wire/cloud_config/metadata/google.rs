//! ssh keys in the metadata of a project or an instance of Google Compute Engine.

/// Parses lines of `USER:KEY`. All keys are for `core`, whatever the user. Keys with an expiry date
/// are dropped, because nothing would remove them in time.
pub fn ssh_keys(lines: &str) -> Vec<String> {
    let keys = lines.lines().filter(|line| !line.contains("\"expireOn\""));
    let keys = keys.filter_map(|line| Some(line.split_once(':')?.1.trim().to_owned()));
    keys.filter(|key| !key.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiring_key_is_dropped() {
        let lines = "ada:ssh-ed25519 AAAA ada\r\n\ncore:ssh-rsa BBBB a:b\nnonsense\n\
            bo:ssh-rsa CCCC google-ssh {\"userName\":\"bo\",\"expireOn\":\"2018-01-01T00:00:00\"}";
        assert_eq!(ssh_keys(lines), ["ssh-ed25519 AAAA ada", "ssh-rsa BBBB a:b"]);
    }
}
