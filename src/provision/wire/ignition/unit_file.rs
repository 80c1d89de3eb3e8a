//! Settings and names of systemd's units.

use std::fmt::Write as _;

/// Section, key and value.
pub(crate) type Setting<'a> = (&'a str, &'a str, String);

/// Parses a unit file or a drop-in (`systemd.syntax(7)`).
pub(crate) fn parse(text: &str) -> Result<Vec<Setting<'_>>, String> {
    let is_comment = |line: &&str| line.starts_with(['#', ';']);
    let mut lines = text.lines().map(str::trim).filter(|line| !is_comment(line));
    let (mut settings, mut section) = (Vec::new(), None);
    while let Some(line) = lines.next() {
        if let Some(header) = line.strip_prefix('[') {
            let (name, rest) = header.split_once(']').ok_or("unable to find end of section")?;
            if !rest.is_empty() {
                return Err(format!("found garbage after section name {name}"));
            }
            section = Some(name);
        } else if let Some(section) = section.filter(|_| !line.is_empty()) {
            let (key, value) =
                line.split_once('=').ok_or_else(|| format!("a line of [{section}] has no `=`"))?;
            let mut value = value.trim().to_owned();
            while value.ends_with('\\') {
                value.pop();
                value.extend([" ", lines.next().unwrap_or_default()]);
            }
            settings.push((section, key.trim(), value));
        }
    }
    Ok(settings)
}

/// Returns the words of a setting that is a list. An empty value resets it.
pub(crate) fn words(settings: &[Setting<'_>], section: &str, key: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (.., value) in settings.iter().filter(|it| (it.0, it.1) == (section, key)) {
        if value.is_empty() {
            words.clear();
        }
        words.extend(value.split_whitespace().map(|word| word.trim_matches('"').to_owned()));
    }
    words
}

/// Returns the template of a name with `@`, and its instance, which is empty for the template itself.
pub(crate) fn instance(name: &str) -> Option<(String, &str)> {
    let (prefix, rest) = name.split_once('@')?;
    let (instance, suffix) = rest.rsplit_once('.')?;
    Some((format!("{prefix}@.{suffix}"), instance))
}

/// Converts a path as `systemd-escape --path` does.
pub(crate) fn escaped_path(path: &str) -> String {
    let names: Vec<_> = path.split('/').filter(|name| !name.is_empty()).collect();
    let mut escaped = String::new();
    for byte in names.join("/").bytes() {
        let is_plain = byte.is_ascii_alphanumeric() || b":_".contains(&byte);
        match byte {
            b'/' => escaped.push('-'),
            b'.' if !escaped.is_empty() => escaped.push('.'),
            _ if is_plain => escaped.push(byte.into()),
            _ => write!(escaped, "\\x{byte:02x}").unwrap_or_default(),
        }
    }
    if escaped.is_empty() { "-".to_owned() } else { escaped }
}
