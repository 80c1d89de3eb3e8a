//! Login of a container registry. It is a secret with the content of Docker's `config.json`.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use http::HeaderValue;
use serde_json::{Map, Value, json};

use base::docker::image_name::{HUB, registry_host};

/// Start of the names of these secrets.
pub const PREFIX: &str = "registry.";

/// Returns the name of a registry's secret.
pub fn secret_name(registry: &str) -> String {
    format!("{PREFIX}{}", registry_host(registry).replace(':', "_"))
}

/// Returns the value of that secret.
pub fn secret_value(registry: &str, user: &str, password: &str) -> String {
    let host = registry_host(registry);
    // Docker knows its default registry by this name alone.
    let host = if host == HUB { format!("https://index.{HUB}/v1/") } else { host };
    json!({"auths": {host: {"auth": STANDARD.encode(format!("{user}:{password}"))}}}).to_string()
}

/// Returns such a value as Docker's API takes it, in the header `X-Registry-Auth`.
pub fn header(value: &[u8]) -> Option<HeaderValue> {
    let config: Value = serde_json::from_slice(value).ok()?;
    let (server, login) = config["auths"].as_object()?.iter().next()?;
    let pair = String::from_utf8(STANDARD.decode(login["auth"].as_str()?).ok()?).ok()?;
    let (user, password) = pair.split_once(':')?;

    let fields = json!({"username": user, "password": password, "serveraddress": server});
    let mut header = HeaderValue::try_from(URL_SAFE.encode(fields.to_string())).ok()?;
    header.set_sensitive(true);
    Some(header)
}

/// Joins the values of several such secrets.
pub fn joined(values: &[Vec<u8>]) -> String {
    let logins = |value: &Vec<u8>| {
        serde_json::from_slice::<Value>(value).ok()?.get("auths")?.as_object().cloned()
    };
    json!({"auths": values.iter().filter_map(logins).flatten().collect::<Map<_, _>>()}).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::docker::image_name::registry_of;

    #[test]
    fn image_finds_the_login_of_its_registry() {
        for (image, typed) in [
            ("postgres:17", "https://index.docker.io/v1/"),
            ("ada/shop", "docker.io"),
            ("images.example:5000/shop:1", "Images.example:5000"),
            ("localhost/shop", "localhost"),
        ] {
            assert_eq!(secret_name(&registry_of(image)), secret_name(typed));
        }
        let values =
            ["a.example", "b.example"].map(|host| secret_value(host, "u", "p").into_bytes());
        let both = r#"{"auths":{"a.example":{"auth":"dTpw"},"b.example":{"auth":"dTpw"}}}"#;
        assert_eq!(joined(&values), both);
    }
}
