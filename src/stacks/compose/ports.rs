//! The keys `ports` and `expose`.

use crate::compose::draft::{Draft, Network};
use crate::compose::tree::{Item, Value};
use crate::compose::{Note, Notes};

/// Parses a port, or `FIRST-LAST`.
pub(super) fn range(text: &str) -> Option<std::ops::RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
}

pub(super) fn expose(draft: &mut Draft, item: &Item) -> Result<(), Note> {
    for port in item.list() {
        let port = port.text()?.trim_end_matches("/tcp");
        draft.ports.extend(port.parse::<u16>().is_ok().then(|| port.to_owned()));
    }
    Ok(())
}

/// Adds one element of `ports`.
pub(super) fn publish(draft: &mut Draft, item: &Item, notes: &mut Notes) -> Result<(), Note> {
    if draft.network != Network::Bridge {
        notes.warn(item.note("it has no effect with this `network_mode`"));
        return Ok(());
    }
    if !draft.membership.has_way_out() {
        notes.warn(item.note("it has no effect, since all networks of the service are `internal`"));
        return Ok(());
    }
    let (address, outer, inner, protocol) = if let Value::Text(text) = &item.value {
        let (mapping, protocol) = text.split_once('/').unwrap_or((text, ""));
        let mut parts = mapping.rsplitn(3, ':');
        let [inner, outer, address] = [(); 3].map(|()| parts.next().unwrap_or_default());
        (address, outer, inner, protocol)
    } else {
        item.only(&["target", "published", "host_ip", "protocol", "mode", "name", "app_protocol"])?;
        let of = |key| item.text_of(key).map(Option::unwrap_or_default);
        (of("host_ip")?, of("published")?, of("target")?, of("protocol")?)
    };
    let protocol = if protocol.is_empty() { "tcp".to_owned() } else { protocol.to_lowercase() };
    let address = address.trim_matches(['[', ']']);
    if range(inner).is_none_or(|ports| ports.contains(&0))
        || !(outer.is_empty() || range(outer).is_some())
        || !(address.is_empty() || address.parse::<std::net::IpAddr>().is_ok())
        || !["tcp", "udp"].contains(&&*protocol)
    {
        return Err(
            item.note("a port is written like `8080:80`, `127.0.0.1:8080:80` or `53:53/udp`")
        );
    }
    let end = if protocol == "udp" { "/udp" } else { "" };
    let start = match (address, outer) {
        ("", "") => String::new(),
        ("", _) => format!("{outer}:"),
        _ if address.contains(':') => format!("[{address}]:{outer}:"),
        _ => format!("{address}:{outer}:"),
    };
    let mapping = format!("{start}{inner}{end}");
    if draft.mappings.get(&format!("{outer}{end}")) == Some(&mapping) {
        return Ok(());
    }
    draft.flag("-p", &mapping);
    draft.ports.extend((end.is_empty() && !inner.contains('-')).then(|| inner.to_owned()));
    if range(outer).is_some_and(|ports| !ports.contains(&0)) {
        draft.set("Publish", format_args!("{outer}{end}"));
        draft.mappings.insert(format!("{outer}{end}"), mapping);
    } else if outer.contains('-') {
        draft.needs_admin(&item.note(""), "publish a range that begins with 0");
    }
    Ok(())
}
