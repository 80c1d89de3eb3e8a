//! Validation of peer URLs.

/// Checks a list of URLs. The errors have etcd's wording.
pub fn check(urls: &[String]) -> Result<(), String> {
    urls.iter().try_for_each(|url| check_one(url))
}

/// Checks the URLs of a member that is added or changed. Those of unix sockets have no port.
pub fn check_change(urls: &[String]) -> Result<(), String> {
    if urls.is_empty() {
        return Err("no valid URLs given".to_owned());
    }
    let is_socket = |url: &String| url.starts_with("unix://") || url.starts_with("unixs://");
    urls.iter().filter(|url| !is_socket(url)).try_for_each(|url| check_one(url))
}

fn check_one(url: &str) -> Result<(), String> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    if !["http", "https", "unix", "unixs"].contains(&scheme) {
        return Err(format!("URL scheme must be http, https, unix, or unixs: {url}"));
    }
    let (host, path) = rest.split_once('/').map_or((rest, None), |(host, path)| (host, Some(path)));
    let port = host.rsplit_once(':').map(|(_, port)| port);
    if port.is_none_or(|port| port.parse::<u16>().is_err()) {
        return Err(format!("URL address does not have the form \"host:port\": {url}"));
    }
    if path.is_some() {
        return Err(format!("URL must not contain a path: {url}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_have_etcds_wording() {
        for (url, text) in [
            ("", "URL scheme must be http, https, unix, or unixs: "),
            ("a:1", "URL scheme must be http, https, unix, or unixs: a:1"),
            ("http://a", "URL address does not have the form \"host:port\": http://a"),
            ("http://a:x", "URL address does not have the form \"host:port\": http://a:x"),
            ("http://a:1/", "URL must not contain a path: http://a:1/"),
        ] {
            assert_eq!(check(&["http://b:1".to_owned(), url.to_owned()]), Err(text.to_owned()));
        }
        assert_eq!(check(&["http://[::1]:2380", "https://a:1"].map(str::to_owned)), Ok(()));
    }

    #[test]
    fn changed_members_need_a_url_and_may_have_a_socket() {
        assert_eq!(check_change(&[]).unwrap_err(), "no valid URLs given");
        let refused = check_change(&["http://a:1", "http://x:1/p"].map(str::to_owned));
        assert_eq!(refused.unwrap_err(), "URL must not contain a path: http://x:1/p");
        assert_eq!(check_change(&["https://x:1", "unix:///run/x"].map(str::to_owned)), Ok(()));
    }
}
