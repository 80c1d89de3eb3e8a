//! Parser for the guestinfo settings that describe the network of a VMware machine.

use std::collections::BTreeMap;

use super::address::{Cidr, Mac, domain, ip, name};
use super::error::{Mistake, NetworkError, Position};
use super::interface::{Automatic, Interface, Interfaces, Network, Route, Setup};

/// Largest number of name servers and of domains. Each interface gets all of them.
const NAMES_MAX: usize = 64;

#[derive(Debug, Clone, Copy)]
struct Settings<'a>(&'a BTreeMap<String, String>);

pub(super) fn parse(settings: &BTreeMap<String, String>) -> Result<Network, NetworkError> {
    let settings = Settings(settings);
    let names = Setup {
        dns: settings.list("dns.server", ip)?,
        domains: settings.list("dns.domain", domain)?,
        ..Setup::default()
    };
    let mut interfaces = Interfaces::default();
    let mut nameless = None;
    for number in 0.. {
        let prefix = format!("interface.{number}");
        let Some(interface) = interface(settings, &prefix, &names)? else { break };
        if interface.name.is_empty() && interface.mac.is_none() {
            nameless.get_or_insert_with(|| prefix.clone());
        }
        interfaces.add(interface).map_err(|mistake| mistake.at(Position::Key(prefix)))?;
    }
    let network =
        interfaces.finish().map_err(|mistake| mistake.at(Position::Key("interface".to_owned())))?;
    // A single interface without a name matches every physical one.
    match nameless {
        Some(prefix) if network.interfaces.len() > 1 => {
            Err(Mistake::Missing("`name` or `mac`").at(Position::Key(prefix)))
        }
        Some(_) | None => Ok(network),
    }
}

/// Parses one interface. Returns `None` if it has neither addresses nor routes nor DHCP.
fn interface(
    settings: Settings<'_>,
    prefix: &str,
    names: &Setup,
) -> Result<Option<Interface>, NetworkError> {
    let automatic = settings.read(&format!("{prefix}.dhcp"), |value| match value {
        "yes" => Ok(Automatic::Dhcp),
        "no" => Ok(Automatic::Nothing),
        _ => Err(Mistake::value(value, "`yes` or `no`")),
    })?;
    let interface = Interface {
        name: settings.read(&format!("{prefix}.name"), name)?.unwrap_or_default(),
        mac: settings.read(&format!("{prefix}.mac"), Mac::parse)?,
        setup: Setup {
            automatic: automatic.unwrap_or_default(),
            addresses: addresses(settings, prefix)?,
            routes: routes(settings, prefix)?,
            ..names.clone()
        },
        ..Interface::default()
    };
    let setup = &interface.setup;
    let says_nothing = setup.automatic == Automatic::Nothing
        && setup.addresses.is_empty()
        && setup.routes.is_empty();
    Ok((!says_nothing).then_some(interface))
}

fn addresses(settings: Settings<'_>, prefix: &str) -> Result<Vec<Cidr>, NetworkError> {
    let read = |number: usize| {
        settings.read(&format!("{prefix}.ip.{number}.address"), |text| Cidr::parse(text, None))
    };
    (0..).map_while(|number| read(number).transpose()).collect()
}

fn routes(settings: Settings<'_>, prefix: &str) -> Result<Vec<Route>, NetworkError> {
    let read = |number: usize| {
        let prefix = format!("{prefix}.route.{number}");
        let gateway = settings.read(&format!("{prefix}.gateway"), ip)?;
        let destination =
            settings.read(&format!("{prefix}.destination"), |text| Cidr::parse(text, None))?;
        match (gateway, destination) {
            (Some(gateway), Some(destination)) => Ok(Some(Route::via(destination, gateway))),
            (None, None) => Ok(None),
            (None, Some(_)) => Err(Mistake::Missing("`gateway`").at(Position::Key(prefix))),
            (Some(_), None) => Err(Mistake::Missing("`destination`").at(Position::Key(prefix))),
        }
    };
    (0..).map_while(|number| read(number).transpose()).collect()
}

impl Settings<'_> {
    /// Parses a setting. An empty one counts as missing, as VMware's tools write it.
    fn read<T>(
        self,
        key: &str,
        read: impl FnOnce(&str) -> Result<T, Mistake>,
    ) -> Result<Option<T>, NetworkError> {
        let value = self.0.get(key).map(|value| value.trim()).filter(|value| !value.is_empty());
        value
            .map(|value| read(value).map_err(|mistake| mistake.at(Position::Key(key.to_owned()))))
            .transpose()
    }

    /// Parses `key.0`, `key.1` and so on, up to the first missing one.
    fn list<T>(
        self,
        key: &'static str,
        read: impl Fn(&str) -> Result<T, Mistake>,
    ) -> Result<Vec<T>, NetworkError> {
        let list: Result<Vec<_>, _> = (0..=NAMES_MAX)
            .map_while(|number| self.read(&format!("{key}.{number}"), &read).transpose())
            .collect();
        let list = list?;
        if list.len() > NAMES_MAX {
            let mistake = Mistake::TooMany { what: "name servers or domains", most: NAMES_MAX };
            return Err(mistake.at(Position::Key(key.to_owned())));
        }
        Ok(list)
    }
}
