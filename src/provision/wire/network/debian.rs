//! Parser for `/etc/network/interfaces`, as OpenStack and Rackspace write it to config drives.

use std::iter::from_fn;

use super::address::{Cidr, Mac, domain, ip, name};
use super::bond::{self, BondOptions};
use super::commands;
use super::error::{Mistake, NetworkError};
use super::interface::{Automatic, Interfaces, Kind, Network, Route, Setup};

/// Valid VLAN ids (IEEE 802.1Q).
const VLAN_IDS: std::ops::RangeInclusive<u16> = 1..=4094;

/// Stanzas that only `ifup` needs.
const IFUP_KEYWORDS: &[&str] =
    &["auto", "no-auto-down", "no-scripts", "source", "source-dir", "source-directory"];

/// A line joined with its continuations.
#[derive(Debug)]
struct Line<'a> {
    /// Number of the first line, from 1.
    number: usize,
    words: Vec<&'a str>,
}

/// An `iface` stanza.
#[derive(Debug)]
struct Stanza<'a> {
    line: usize,
    name: String,
    method: Method,
    options: Vec<Setting<'a>>,
}

/// An option of an `iface` stanza.
#[derive(Debug)]
struct Setting<'a> {
    line: usize,
    name: String,
    words: Vec<&'a str>,
}

/// Method of address configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    Loopback,
    Manual,
    Static,
    Automatic(Automatic),
}

pub(super) fn parse(text: &str) -> Result<Network, NetworkError> {
    let mut interfaces = Interfaces::default();
    let stanzas = stanzas(text)?;
    for stanza in &stanzas {
        // Every machine configures its loopback interface itself.
        if stanza.method != Method::Loopback {
            add(stanza, &mut interfaces)?;
        }
    }
    interfaces.finish().map_err(|mistake| {
        let named =
            |stanza: &&Stanza<'_>| matches!(&mistake, Mistake::Cycle(name) if *name == stanza.name);
        let line = stanzas.iter().find(named).map_or(1, |stanza| stanza.line);
        mistake.in_line(line)
    })
}

/// Splits a text into lines. Empty lines and comments are dropped.
fn lines(text: &str) -> impl Iterator<Item = Line<'_>> {
    let mut lines = text.lines().map(str::trim).enumerate();
    from_fn(move || {
        let (number, mut line) =
            lines.find(|(_, line)| !line.is_empty() && !line.starts_with('#'))?;
        let mut words = Vec::new();
        loop {
            let before = line.strip_suffix('\\');
            words.extend(before.unwrap_or(line).split_whitespace());
            let Some((_, next)) = before.and_then(|_| lines.next()) else { break };
            line = next;
        }
        // `ifup` does not allow a comment after a value, but people write them.
        let comment = words.iter().position(|word| word.starts_with('#'));
        words.truncate(comment.unwrap_or(words.len()));
        Some(Line { number: number + 1, words })
    })
}

/// Makes `vlan_raw_device` and `vlan-raw-device` equal.
fn normalized(word: &str) -> String {
    word.to_ascii_lowercase().replace('_', "-")
}

fn stanzas(text: &str) -> Result<Vec<Stanza<'_>>, NetworkError> {
    let mut stanzas: Vec<Stanza<'_>> = Vec::new();
    let mut has_options = false;
    for Line { number, words } in lines(text) {
        let Some((first, rest)) = words.split_first() else { continue };
        let keyword = normalized(first);
        if keyword == "iface" {
            let stanza = stanza(number, rest).map_err(|mistake| mistake.in_line(number))?;
            stanzas.push(stanza);
            has_options = true;
        } else if IFUP_KEYWORDS.contains(&&*keyword) || keyword.starts_with("allow-") {
            has_options = false;
        } else if let Some(stanza) =
            stanzas.last_mut().filter(|_| has_options && keyword != "mapping")
        {
            stanza.options.push(Setting { line: number, name: keyword, words: rest.to_vec() });
        } else {
            return Err(Mistake::value(first, "a stanza that is supported").in_line(number));
        }
    }
    Ok(stanzas)
}

fn stanza<'a>(line: usize, words: &[&str]) -> Result<Stanza<'a>, Mistake> {
    let [label, family, method, ..] = words else {
        return Err(Mistake::Missing("the name, the family or the method of `iface`"));
    };
    // `eth0:1` adds an address to `eth0`.
    let name = name(label.split(':').next().unwrap_or(label))?;
    let method = match (*family, *method) {
        ("inet" | "inet6", "loopback") => Method::Loopback,
        ("inet" | "inet6", "manual") => Method::Manual,
        ("inet" | "inet6", "static") => Method::Static,
        ("inet", "dhcp") => Method::Automatic(Automatic::Dhcp),
        ("inet6", "dhcp") => Method::Automatic(Automatic::DhcpIpv6),
        ("inet6", "auto") => Method::Automatic(Automatic::Routers),
        ("inet" | "inet6", _) => return Err(Mistake::value(method, "a method that is supported")),
        _ => return Err(Mistake::value(family, "a family that is supported: `inet` or `inet6`")),
    };
    Ok(Stanza { line, name, method, options: Vec::new() })
}

impl<'a> Stanza<'a> {
    /// Returns the options with any of these names.
    fn all(&self, names: &'static [&'static str]) -> impl Iterator<Item = &Setting<'a>> {
        self.options.iter().filter(|option| names.contains(&&*option.name))
    }

    /// Parses the first word of the last option with this name.
    fn last<T>(
        &self,
        name: &'static str,
        read: impl FnOnce(&'a str) -> Result<T, Mistake>,
    ) -> Result<Option<T>, NetworkError> {
        let setting = self.options.iter().rfind(|option| option.name == name);
        let word = setting.and_then(|setting| Some((setting.line, *setting.words.first()?)));
        word.map(|(line, word)| read(word).map_err(|mistake| mistake.in_line(line))).transpose()
    }

    fn missing(&self, what: &'static str) -> NetworkError {
        Mistake::Missing(what).in_line(self.line)
    }
}

/// Adds the settings of one stanza. An interface may have several stanzas.
fn add(stanza: &Stanza<'_>, interfaces: &mut Interfaces) -> Result<(), NetworkError> {
    let in_line = |mistake: Mistake| mistake.in_line(stanza.line);
    let index = interfaces.named(stanza.name.clone()).map_err(in_line)?;
    match (bond_options(stanza)?, &mut interfaces.at(index).kind) {
        (Some(options), Kind::Bond(known)) => known.extend(options),
        (Some(options), kind) => *kind = Kind::Bond(options),
        (None, Kind::Physical) => add_vlan(stanza, index, interfaces)?,
        (None, Kind::Bond(_) | Kind::Vlan(_)) => {}
    }
    for setting in stanza.all(&["bond-slaves", "slaves"]) {
        for member in setting.words.iter().filter(|word| **word != "none") {
            let member = name(member).and_then(|member| interfaces.named(member));
            let member = member.map_err(|mistake| mistake.in_line(setting.line))?;
            interfaces.at(member).children.insert(index);
        }
    }
    if let Some(bond) = stanza.last("bond-master", name)? {
        let bond = interfaces.named(bond).map_err(in_line)?;
        if interfaces.at(bond).kind == Kind::Physical {
            interfaces.at(bond).kind = Kind::Bond(BondOptions::new());
        }
        interfaces.at(index).children.insert(bond);
    }
    let interface = interfaces.at(index);
    interface.mac = mac(stanza)?.or(interface.mac);
    add_setup(stanza, &mut interface.setup)
}

/// Links a VLAN to its parent interface.
fn add_vlan(
    stanza: &Stanza<'_>,
    index: usize,
    interfaces: &mut Interfaces,
) -> Result<(), NetworkError> {
    if let Some((id, parent)) = vlan(stanza)? {
        interfaces.at(index).kind = Kind::Vlan(id);
        let parent = interfaces.named(parent).map_err(|mistake| mistake.in_line(stanza.line))?;
        interfaces.at(parent).children.insert(index);
    }
    Ok(())
}

/// Parses the options of a bond. Returns `None` for other interfaces, including members, which
/// repeat the options of their bond.
fn bond_options(stanza: &Stanza<'_>) -> Result<Option<BondOptions>, NetworkError> {
    let mut is_bond = stanza.all(&["slaves"]).next().is_some();
    let mut options = BondOptions::new();
    for setting in &stanza.options {
        let Some(option) = setting.name.strip_prefix("bond-") else { continue };
        if option == "master" {
            return Ok(None);
        }
        is_bond = true;
        let read = bond::option(option, &setting.words);
        options.extend(read.map_err(|mistake| mistake.in_line(setting.line))?);
    }
    Ok(is_bond.then_some(options))
}

/// Returns the id and the parent interface of a VLAN, or `None` for other interfaces.
fn vlan(stanza: &Stanza<'_>) -> Result<Option<(u16, String)>, NetworkError> {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let dotted = stanza.name.rsplit_once('.').filter(|(_, id)| is_number(id));
    let plain = stanza.name.strip_prefix("vlan").filter(|id| is_number(id));
    let named = dotted.map(|(_, id)| id).or(plain);
    let parent = stanza.last("vlan-raw-device", name)?;
    let Some(parent) = parent.or(dotted.map(|(parent, _)| parent.to_owned())) else {
        return if plain.is_some() { Err(stanza.missing("`vlan-raw-device`")) } else { Ok(None) };
    };
    let read = |id: &str| {
        let number = id.parse().ok().filter(|id| VLAN_IDS.contains(id));
        number.ok_or_else(|| Mistake::value(id, "the id of a VLAN: 1 to 4094"))
    };
    let id = match (stanza.last("vlan-id", read)?, named) {
        (Some(id), _) => id,
        (None, Some(id)) => read(id).map_err(|mistake| mistake.in_line(stanza.line))?,
        (None, None) => return Err(stanza.missing("`vlan-id`")),
    };
    Ok(Some((id, parent)))
}

/// Parses `hwaddress MAC` or `hwaddress ether MAC`. Other hardware types are ignored.
fn mac(stanza: &Stanza<'_>) -> Result<Option<Mac>, NetworkError> {
    let Some(setting) = stanza.all(&["hwaddress"]).last() else { return Ok(None) };
    let mac = match *setting.words {
        ["ether", mac, ..] => mac,
        [mac] if mac != "random" => mac,
        _ => return Ok(None),
    };
    Mac::parse(mac).map(Some).map_err(|mistake| mistake.in_line(setting.line))
}

fn add_setup(stanza: &Stanza<'_>, setup: &mut Setup) -> Result<(), NetworkError> {
    let bytes = |word: &str| word.parse().map_err(|_| Mistake::value(word, "a number of bytes"));
    setup.mtu_bytes = stanza.last("mtu", bytes)?.or(setup.mtu_bytes);
    for setting in stanza.all(&["dns-nameservers", "dns-nameserver"]) {
        for server in setting.words.iter().flat_map(|word| word.split(',')) {
            if !server.is_empty() {
                setup.dns.push(ip(server).map_err(|mistake| mistake.in_line(setting.line))?);
            }
        }
    }
    for setting in stanza.all(&["dns-search", "dns-domain"]) {
        for word in &setting.words {
            setup.domains.push(domain(word).map_err(|mistake| mistake.in_line(setting.line))?);
        }
    }
    match stanza.method {
        Method::Loopback | Method::Manual => {}
        Method::Automatic(automatic) => setup.automatic = setup.automatic.max(automatic),
        Method::Static => addresses(stanza, setup)?,
    }
    for setting in stanza.all(&["up", "post-up"]) {
        let routes = commands::routes(&setting.words);
        setup.routes.extend(routes.map_err(|mistake| mistake.in_line(setting.line))?);
    }
    Ok(())
}

fn addresses(stanza: &Stanza<'_>, setup: &mut Setup) -> Result<(), NetworkError> {
    let netmask = stanza.last("netmask", Ok)?;
    let address = stanza.last("address", |address| Cidr::parse(address, netmask))?;
    let address = address.ok_or_else(|| stanza.missing("`address`"))?;
    setup.addresses.push(address);
    let metric = |word: &str| word.parse().map_err(|_| Mistake::value(word, "a metric"));
    let metric = stanza.last("metric", metric)?;
    if let Some(gateway) = stanza.last("gateway", ip)? {
        let default_route = Cidr::default_route(gateway);
        // Some clouds assign addresses with a prefix that does not contain the gateway. `ifup`
        // handles them in the same way.
        let on_link = !address.contains(gateway);
        setup.routes.push(Route { metric, on_link, ..Route::via(default_route, gateway) });
    }
    Ok(())
}
