//! The accepted keys, and the objects that fleet's services stand for. A refused value leaves the one
//! before it in force.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use crate::certificates::{Certificate, Wish};
use crate::error::ObjectError;
use crate::middleware::Stage;
use crate::proxy::{Endpoint, Policy, Port, Transport};
use crate::services::Services;
use crate::settings::Settings;
use crate::wire::seal::{SealError, SealKey};
use crate::wire::{Frontend, Host, Key, Kind, Object, json};
use base::clock::{Clock as _, SystemClock};
use base::exit::chain;
use rpc::wire::dns::{ZONES, Zones};

/// Directories with keys that are no objects: the state of ACME, and that of the original's `AutoCert`.
const NOT_OBJECTS: [&str; 2] = ["acme/", "autocert_cache/"];

/// Time by which this clock may be behind that of a CA.
const CLOCK_ERROR: Duration = Duration::from_hours(1);

/// Directory of the store that a key comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// vulcand's own.
    Keys,
    /// The healthy instances of fleet's services.
    Services,
    /// The routes of the deployed ones.
    Routes,
}

/// Object in the form that the proxy uses.
#[derive(Debug, Clone)]
pub(crate) enum Checked {
    /// That of a host or of a record, if it has one and the seal key is known.
    Certificate(Option<Arc<Certificate>>),
    Listener(Arc<Port>),
    Backend(Arc<Transport>),
    Server(Endpoint),
    Frontend(Arc<Policy>),
    Middleware(Arc<Stage>),
    /// The object is used as it is.
    Plain,
}

/// Accepted value.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) text: String,
    pub(crate) object: Object,
    pub(crate) checked: Checked,
    pub(crate) source: Source,
}

/// Value that is not in force.
#[derive(Debug)]
struct Refused {
    text: String,
    why: String,
}

#[derive(Debug)]
pub(crate) struct Config {
    settings: Arc<Settings>,
    /// That of the command line, or else the cluster's.
    seal_key: Option<SealKey>,
    /// `true` if the store keeps the cluster's seal key from this balancer, which is then not meant to serve TLS.
    pub(crate) is_without_tls: bool,
    own: BTreeMap<Key, Entry>,
    /// Objects of services. An own one with the same key hides them.
    implied: BTreeMap<Key, Entry>,
    pub(crate) services: Services,
    /// Names whose DNS records the cluster keeps, with the text of their key.
    zones: Option<(String, Zones)>,
    /// By path in the store.
    refused: BTreeMap<String, Refused>,
    /// Keys whose objects have changed since [`Config::take_changes`].
    changed: BTreeSet<Key>,
}

impl Config {
    pub(crate) fn new(settings: Arc<Settings>) -> Self {
        Self {
            seal_key: settings.seal_key.clone(),
            is_without_tls: false,
            settings,
            own: BTreeMap::new(),
            implied: BTreeMap::new(),
            services: Services::default(),
            zones: None,
            refused: BTreeMap::new(),
            changed: BTreeSet::new(),
        }
    }

    /// Sets or removes a key, given by its path below the directory of `source`.
    pub(crate) fn set(&mut self, source: Source, path: &str, text: Option<&str>) {
        match source {
            Source::Services => return self.services.set_instance(path, text),
            Source::Routes => return self.services.set_route(path, text),
            Source::Keys if path == ZONES => {
                self.zones =
                    text.and_then(|text| Some((text.to_owned(), serde_json::from_str(text).ok()?)));
                // They decide about the certificates, as the issuer does.
                self.changed.insert(Key::new(Kind::Issuer, ""));
                return;
            }
            Source::Keys if NOT_OBJECTS.iter().any(|start| path.starts_with(start)) => return,
            Source::Keys => {}
        }
        let full = format!("{}/{path}", self.settings.prefix);
        match (Key::of_store(path), text) {
            (Some(key), _) => self.set_object(source, key, &full, text),
            (None, Some(text)) => self.refuse(&full, text, "vulcand has no such key".to_owned()),
            (None, None) => drop(self.refused.remove(&full)),
        }
    }

    pub(crate) const fn seal_key(&self) -> Option<&SealKey> {
        self.seal_key.as_ref()
    }

    pub(crate) fn zones(&self) -> Option<&Zones> {
        self.zones.as_ref().map(|(_, zones)| zones)
    }

    /// Returns `true` if a listener trusts a proxy, which may speak TLS in its place.
    pub(crate) fn has_proxies(&self) -> bool {
        let names_some = |entry: &&Entry| matches!(&entry.object, Object::Listener(listener) if !listener.trusted_proxies.is_empty());
        !self.settings.trusted_proxies.is_empty()
            || self.list(Kind::Listener, "").values().any(names_some)
    }

    /// Returns `true` if names without a certificate of their own get another one.
    pub(crate) fn has_default_certificate(&self) -> bool {
        let is_default =
            |entry: &&Entry| matches!(&entry.object, Object::Host(host) if host.settings.default);
        self.settings.certificate.is_some() || self.list(Kind::Host, "").values().any(is_default)
    }

    /// Takes the cluster's seal key, and reads the keys again that depend on it.
    pub(crate) fn set_seal_key(&mut self, key: SealKey) {
        self.is_without_tls = false;
        if self.seal_key.replace(key.clone()) == Some(key) {
            return;
        }
        let depends = |path: &str| {
            Key::of_store(path).is_some_and(|key| {
                matches!(key.kind, Kind::Host | Kind::Certificate | Kind::Issuer)
            })
        };
        for (path, text) in self.values(Source::Keys).into_iter().filter(|(path, _)| depends(path))
        {
            // A refused value is the newer one.
            let newer = self.refused.get(&format!("{}/{path}", self.settings.prefix));
            let text = newer.map_or(text, |refused| refused.text.clone());
            self.set(Source::Keys, &path, None);
            self.set(Source::Keys, &path, Some(&text));
        }
    }

    /// Returns the keys of the objects that have no effect without a seal key.
    pub(crate) fn sealed(&self) -> impl Iterator<Item = &Key> {
        let all =
            [Kind::Host, Kind::Issuer].into_iter().flat_map(|kind| below(&self.own, kind, ""));
        all.filter_map(|(key, entry)| {
            let Object::Host(Host { settings, .. }) = &entry.object else { return Some(key) };
            (!settings.key_pair.is_null() || settings.auto_cert.is_some()).then_some(key)
        })
    }

    /// Returns `true` if ACME is on for the cluster, or is meant to be.
    pub(crate) fn has_acme(&self) -> bool {
        below(&self.own, Kind::Issuer, "").next().is_some()
            || self.refusals().any(|(kind, _)| kind == Some(Kind::Issuer))
    }

    /// Returns the names that have had a certificate, also those whose key this balancer cannot open.
    pub(crate) fn certified(&self) -> BTreeSet<String> {
        let prefix = format!("{}/", self.settings.prefix);
        let refused =
            self.refused.keys().filter_map(|path| Key::of_store(path.strip_prefix(&prefix)?));
        let refused = refused.filter(|key| matches!(key.kind, Kind::Host | Kind::Certificate));

        let issued = crate::report::records(self).filter(|record| record.not_after > 0);
        let names = refused.map(|key| key.id).chain(issued.map(|record| record.name.clone()));
        names.map(|name| name.to_ascii_lowercase()).collect()
    }

    /// Returns `true` if ACME is on for the cluster, and this balancer can serve its certificates.
    pub(crate) fn serves_acme(&self) -> bool {
        self.seal_key.is_some() && below(&self.own, Kind::Issuer, "").next().is_some()
    }

    /// Replaces all keys of `source`.
    pub(crate) fn set_all(&mut self, source: Source, all: &BTreeMap<String, String>) {
        for gone in self.values(source).keys().filter(|path| !all.contains_key(*path)) {
            self.set(source, gone, None);
        }
        for (path, text) in all {
            self.set(source, path, Some(text));
        }
    }

    /// Returns the values by their paths below the directory of `source`: those in force, or else the refused
    /// ones. A refused one may keep a frontend closed, or be understood with other settings.
    pub(crate) fn values(&self, source: Source) -> BTreeMap<String, String> {
        match source {
            Source::Services => return self.services.instance_values(),
            Source::Routes => return self.services.route_values(),
            Source::Keys => {}
        }
        let prefix = format!("{}/", self.settings.prefix);
        let refused = self.refused.iter().filter_map(|(path, refused)| {
            Some((path.strip_prefix(&prefix)?.to_owned(), refused.text.clone()))
        });
        refused
            .chain(self.own.iter().map(|(key, entry)| (key.to_string(), entry.text.clone())))
            .chain(self.zones.iter().map(|(text, _)| (ZONES.to_owned(), text.clone())))
            .collect()
    }

    /// Returns the keys whose objects have changed since the last call.
    pub(crate) fn take_changes(&mut self) -> BTreeSet<Key> {
        for service in self.services.take_changed() {
            self.imply(&service);
        }
        std::mem::take(&mut self.changed)
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&Entry> {
        self.own.get(key).or_else(|| self.implied.get(key))
    }

    /// Returns `true` if a service implies the object.
    pub(crate) fn is_implied(&self, key: &Key) -> bool {
        self.implied.contains_key(key)
    }

    pub(crate) fn is_refused(&self, kind: Kind, id: &str) -> bool {
        self.refused.contains_key(&format!("{}/{}", self.settings.prefix, Key::new(kind, id)))
    }

    pub(crate) fn has_own_key(&self, key: &Key) -> bool {
        self.own.contains_key(key)
    }

    /// Returns the objects of a kind by id. `parent` is empty except for servers and middlewares.
    pub(crate) fn list(&self, kind: Kind, parent: &str) -> BTreeMap<&str, &Entry> {
        let layers = [&self.implied, &self.own].into_iter();
        layers
            .flat_map(|layer| below(layer, kind, parent))
            .map(|(key, entry)| (&*key.id, entry))
            .collect()
    }

    /// Returns `true` if a frontend lacks a middleware that may be there to keep clients out.
    pub(crate) fn lacks_guard(&self, frontend: &str) -> bool {
        let places = [format!("{}/", self.settings.prefix), service_place(frontend)];
        places.into_iter().any(|place| {
            let folder = format!("{place}frontends/{frontend}/middlewares/");
            let refused = self.refused.range(folder.clone()..);
            let mut refused =
                refused.map_while(|(path, value)| Some((path.strip_prefix(&folder)?, value)));
            refused.any(|(id, refused)| {
                let value: Value = json::parse(&refused.text).unwrap_or_default();
                let kind = value["Type"].as_str().unwrap_or("auth").to_ascii_lowercase();
                (kind.contains("auth") || kind.contains("allow"))
                    && self.get(&Key::below(Kind::Middleware, frontend, id)).is_none()
            })
        })
    }

    /// Returns a policy with only the route of a refused frontend. Its requests must not reach a wider one.
    pub(crate) fn refused_route(&self, id: &str) -> Option<Policy> {
        let path = format!("{}/{}", self.settings.prefix, Key::new(Kind::Frontend, id));
        let value: Value = json::parse(&self.refused.get(&path)?.text).ok()?;
        let frontend = Frontend {
            id: id.to_owned(),
            route: value["Route"].as_str()?.to_owned(),
            priority: value["Priority"].as_i64(),
            backend_id: "-".to_owned(),
            ..Frontend::default()
        };
        Policy::new(&frontend, &self.settings).ok()
    }

    /// Returns a line for each key that is refused or cannot be opened, with its kind if it is one of vulcand's own.
    pub(crate) fn refusals(&self) -> impl Iterator<Item = (Option<Kind>, String)> {
        let prefix = &self.settings.prefix;
        let refused = self.refused.iter().map(move |(path, refused)| {
            let key =
                path.strip_prefix(prefix).and_then(|rest| Key::of_store(rest.strip_prefix('/')?));
            (key.map(|key| key.kind), format!("{path}: {}", refused.why))
        });
        let sealed = self.sealed().filter(|_| self.seal_key.is_none() && !self.is_without_tls);
        refused.chain(
            sealed
                .map(move |key| (Some(key.kind), format!("{prefix}/{key}: {}", SealError::NoKey))),
        )
    }

    /// Returns a line for each key that has no effect.
    pub(crate) fn problems(&self) -> Vec<String> {
        let prefix = &self.settings.prefix;
        let refused = self.refusals().map(|(_, line)| line);
        let lacking = self.own.iter().filter_map(|(key, entry)| {
            let needed = needs(key, &entry.object).filter(|needed| self.get(needed).is_none())?;
            let kind = needed.kind.name().to_lowercase();
            Some(format!("{prefix}/{key}: there is no {kind} {:?}", needed.id))
        });
        let issuers = below(&self.own, Kind::Issuer, "").skip(1);
        let issuers =
            issuers.map(|(key, _)| format!("{prefix}/{key}: only the first issuer is used"));
        refused.chain(lacking).chain(issuers).collect()
    }

    fn set_object(&mut self, source: Source, key: Key, path: &str, text: Option<&str>) {
        if text.is_some() && self.refused.get(path).map(|refused| &*refused.text) == text {
            return;
        }
        let was_refused = self.refused.remove(path).is_some();
        let known = if source == Source::Keys { &self.own } else { &self.implied }.get(&key);
        // A heartbeat writes the same value again.
        if known.map(|entry| &*entry.text) == text && !was_refused {
            return;
        }
        let read = text.map(|text| (text, self.read(&key, text)));
        let layer = if source == Source::Keys { &mut self.own } else { &mut self.implied };
        match read {
            None => drop(layer.remove(&key)),
            Some((text, Ok((object, checked)))) => {
                layer.insert(key.clone(), Entry { text: text.to_owned(), object, checked, source });
            }
            Some((text, Err(error))) => self.refuse(path, text, chain(&error)),
        }
        self.changed.insert(key);
    }

    fn refuse(&mut self, path: &str, text: &str, why: String) {
        if self.refused.get(path).is_none_or(|known| known.why != why) {
            tracing::warn!(key = path, why, "key refused");
        }
        self.refused.insert(path.to_owned(), Refused { text: text.to_owned(), why });
    }

    /// Sets the objects of a service's route.
    fn imply(&mut self, service: &str) {
        let place = service_place(service);
        let parts = [Kind::Server, Kind::Middleware]
            .into_iter()
            .flat_map(|kind| below(&self.implied, kind, service));
        let refused =
            self.refused.range(place.clone()..).map_while(|(path, _)| path.strip_prefix(&place));
        let own = [Kind::Frontend, Kind::Backend].map(|kind| Key::new(kind, service));
        let known =
            parts.map(|(key, _)| key.clone()).chain(refused.filter_map(Key::of_store)).chain(own);
        let mut wanted: BTreeMap<Key, Option<String>> = known.map(|key| (key, None)).collect();
        wanted.extend(
            self.services.objects(service).into_iter().map(|(key, text)| (key, Some(text))),
        );
        for (key, text) in wanted {
            let path = format!("{place}{key}");
            self.set_object(Source::Services, key, &path, text.as_deref());
        }
        // Its place among equal routes may have changed.
        self.changed.insert(Key::new(Kind::Frontend, service));
    }

    /// Parses and checks the value of a key.
    fn read(&self, key: &Key, text: &str) -> Result<(Object, Checked), ObjectError> {
        let mut object = Object::decode(key.kind, json::parse(text)?)?;
        object.id_mut().clone_from(&key.id);
        self.check(&object).map(|checked| (object, checked))
    }

    pub(crate) fn check(&self, object: &Object) -> Result<Checked, ObjectError> {
        let settings = &*self.settings;
        let is_http = |kind: &str| match kind {
            "http" | "" => Ok(()),
            _ => Err(ObjectError::unexpected("type", kind, "`http`")),
        };
        Ok(match object {
            Object::Host(host) => Checked::Certificate(self.certificate(host)?),
            Object::Listener(listener) => Checked::Listener(Port::new(listener, settings)?.into()),
            Object::Backend(backend) => {
                is_http(&backend.r#type)?;
                Checked::Backend(Transport::new(&backend.settings, settings)?.into())
            }
            Object::Server(server) => Checked::Server(server.url.parse()?),
            Object::Frontend(frontend) => {
                is_http(&frontend.r#type)?;
                Checked::Frontend(Policy::new(frontend, settings)?.into())
            }
            Object::Middleware(middleware) => Checked::Middleware(Stage::new(middleware)?.into()),
            Object::Issuer(issuer) => Wish::of_issuer(issuer).map(|_| Checked::Plain)?,
            Object::Certificate(record) => Checked::Certificate(
                Certificate::open(&record.key_pair, self.seal_key())
                    .map_err(|why| ObjectError::Record(why.into()))?,
            ),
            Object::Challenge(_) => Checked::Plain,
        })
    }

    /// Opens the certificate of a host. One that clients would refuse never replaces one that they take.
    fn certificate(&self, host: &Host) -> Result<Option<Arc<Certificate>>, ObjectError> {
        if host.settings.ocsp["Enabled"] == true {
            return Err(ObjectError::Unsupported("OCSP"));
        }
        host.settings.auto_cert.as_ref().map(|auto| Wish::of_host(&host.name, auto)).transpose()?;
        let new = Certificate::open(&host.settings.key_pair, self.seal_key())?;
        let flaw = |one: &Certificate| {
            let now = SystemClock.now();
            one.flaw(host.own_name(), one.from.clamp(now, now.plus(CLOCK_ERROR)))
        };
        let old = self.own.get(&Key::new(Kind::Host, &host.name)).map(|entry| &entry.checked);
        match (old, new.as_deref().and_then(flaw)) {
            (Some(Checked::Certificate(Some(old))), Some(worse)) if flaw(old).is_none() => {
                Err(ObjectError::WorseCertificate(worse))
            }
            _ => Ok(new),
        }
    }
}

/// Returns the start of the paths under which the refused objects of a service are listed.
fn service_place(service: &str) -> String {
    format!("service {service}: ")
}

fn below<'a>(
    layer: &'a BTreeMap<Key, Entry>,
    kind: Kind,
    parent: &str,
) -> impl Iterator<Item = (&'a Key, &'a Entry)> {
    let from = layer.range(Key::below(kind, parent, "")..);
    from.take_while(move |(key, _)| key.kind == kind && key.parent == parent)
}

/// Returns the object without which this one has no effect.
pub(crate) fn needs(key: &Key, object: &Object) -> Option<Key> {
    if let Object::Frontend(frontend) = object {
        return Some(Key::new(Kind::Backend, &frontend.backend_id));
    }
    key.owner()
}
