//! cloud-init's `meta-data`, which the drive `cidata` and VMware's guestinfo have.

use serde_json::Value;

use super::{BadMetadata, Metadata, keys, text};

/// Reads hostname and keys.
pub fn metadata(data: &Value) -> Metadata {
    let names = ["/local-hostname", "/local_hostname", "/hostname"].map(|key| text(data, key));
    let lists = ["public-keys", "public-keys-data", "public_keys_data"].map(|key| &data[key]);
    Metadata {
        hostname: names.into_iter().find(|name| !name.is_empty()).unwrap_or_default(),
        ssh_keys: keys(lists.into_iter().flat_map(texts)),
        ..Metadata::default()
    }
}

/// Returns all texts in a value: keys come as one text, as a list, or by their names.
fn texts(value: &Value) -> Vec<&str> {
    match value {
        Value::String(text) => vec![text],
        Value::Array(list) => list.iter().flat_map(texts).collect(),
        Value::Object(map) => map.values().flat_map(texts).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) => Vec::new(),
    }
}

/// Takes the lines for cloud-init out of user-data that Proxmox has generated, since nobody can change them.
/// The other lines keep their numbers. The hostname moves to the metadata: it is the platform's.
pub fn without_proxmox_lines(user_data: Vec<u8>, metadata: &mut Metadata) -> Vec<u8> {
    let Ok(text) = str::from_utf8(&user_data) else { return user_data };
    let head =
        text.strip_prefix("#cloud-config\nhostname: ").and_then(|rest| rest.split_once('\n'));
    let Some((name, rest)) = head.filter(|(_, rest)| rest.starts_with("manage_etc_hosts: true\n"))
    else {
        return user_data;
    };
    name.clone_into(&mut metadata.hostname);
    let rest = rest
        .replacen("manage_etc_hosts: true\n", "\n", 1)
        .replacen("\nfqdn: ", "\n# fqdn: ", 1)
        .replacen("\nchpasswd:\n  expire: False\n", "\n\n\n", 1)
        .replacen("\nusers:\n  - default\n", "\nusers:\n\n", 1)
        .replacen("\npackage_upgrade: true\n", "\n\n", 1);
    format!("#cloud-config\n\n{rest}").into_bytes()
}

/// Parses YAML or JSON. Each scalar becomes a text, and an empty document null.
pub fn document(bytes: &[u8]) -> Result<Value, BadMetadata> {
    let text = base::text::decode(bytes).unwrap_or_else(|bad| bad.readable);
    // JSON may have tabs where YAML allows none.
    serde_json::from_str(&text).or_else(|_| Ok(base::yaml::parse(&text)?.to_json()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::cloud_config::validate;
    use crate::wire::ssh_keys::tests::ED25519;

    #[test]
    fn keys_come_in_any_form() {
        for keys in ["|\n  a\n  b", "[a, b]", "{one: a, two: [b]}"] {
            let data = document(format!("local-hostname: 7\npublic-keys: {keys}").as_bytes());
            let read = metadata(&data.unwrap());
            assert_eq!(
                (&*read.hostname, read.ssh_keys),
                ("7", vec!["a".to_owned(), "b".to_owned()])
            );
        }
        assert_eq!(metadata(&document(b"").unwrap()), Metadata::default());
        assert!(document(b"a: [").is_err());
    }

    #[test]
    fn only_what_a_person_set_in_proxmox_is_reported() {
        let generated = format!(
            "#cloud-config\nhostname: web\nmanage_etc_hosts: true\nfqdn: web.example\nuser: ada\n\
             ssh_authorized_keys:\n  - {ED25519}\nchpasswd:\n  expire: False\nusers:\n  - default\n\
             package_upgrade: true\n"
        );
        let mut read = Metadata::default();
        let text = String::from_utf8(without_proxmox_lines(generated.into(), &mut read)).unwrap();
        let (config, findings) = validate::read(&text).unwrap();
        let findings: Vec<_> = findings.iter().map(ToString::to_string).collect();
        assert_eq!(findings, ["line 5: warning: unrecognized key \"user\""]);
        assert_eq!(
            (&*read.hostname, &*config.hostname, config.ssh_authorized_keys.len()),
            ("web", "", 1)
        );
        let own = b"#cloud-config\nhostname: own\n".to_vec();
        assert_eq!(without_proxmox_lines(own.clone(), &mut read), own);
    }
}
