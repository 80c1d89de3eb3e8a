//! Names of objects, and their paths in the store and in the API.

use std::fmt;

/// Kind of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Host,
    Listener,
    Backend,
    Server,
    Frontend,
    Middleware,
    Issuer,
    Certificate,
    Challenge,
}

impl Kind {
    /// Returns the name that the API uses.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Host => "Host",
            Self::Listener => "Listener",
            Self::Backend => "Backend",
            Self::Server => "Server",
            Self::Frontend => "Frontend",
            Self::Middleware => "Middleware",
            Self::Issuer => "Issuer",
            Self::Certificate => "Certificate",
            Self::Challenge => "Challenge",
        }
    }
}

/// Name of an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) kind: Kind,
    /// Backend of a server, or frontend of a middleware. Otherwise it is empty.
    pub(crate) parent: String,
    pub(crate) id: String,
}

impl Key {
    pub(crate) fn new(kind: Kind, id: &str) -> Self {
        Self::below(kind, "", id)
    }

    pub(crate) fn below(kind: Kind, parent: &str, id: &str) -> Self {
        Self { kind, parent: parent.to_owned(), id: id.to_owned() }
    }

    /// Reads the segments of a path of the API. The id is empty for a collection.
    pub(crate) fn of_api(segments: &[&str]) -> Option<Self> {
        let (kind, parent, rest) = match segments {
            ["backends", parent, "servers", rest @ ..] => (Kind::Server, *parent, rest),
            ["frontends", parent, "middlewares", rest @ ..] => (Kind::Middleware, *parent, rest),
            ["hosts", rest @ ..] => (Kind::Host, "", rest),
            ["listeners", rest @ ..] => (Kind::Listener, "", rest),
            ["backends", rest @ ..] => (Kind::Backend, "", rest),
            ["frontends", rest @ ..] => (Kind::Frontend, "", rest),
            ["issuers", rest @ ..] => (Kind::Issuer, "", rest),
            ["certificates", rest @ ..] => (Kind::Certificate, "", rest),
            ["challenges", rest @ ..] => (Kind::Challenge, "", rest),
            _ => return None,
        };
        (rest.len() < 2).then(|| Self::below(kind, parent, rest.first().unwrap_or(&"")))
    }

    /// Reads a path below vulcand's directory of the store.
    pub(crate) fn of_store(path: &str) -> Option<Self> {
        let segments: Vec<&str> = path.split('/').collect();
        let key = Self::of_api(&segments).or_else(|| Self::of_api(segments.split_last()?.1))?;
        (!key.id.is_empty() && key.to_string() == path).then_some(key)
    }

    /// Returns the path in the API. In the store, the object and all its parts are at or below it.
    pub(crate) fn folder(&self) -> String {
        let Self { parent, id, .. } = self;
        match self.kind {
            Kind::Host => format!("hosts/{id}"),
            Kind::Listener => format!("listeners/{id}"),
            Kind::Backend => format!("backends/{id}"),
            Kind::Server => format!("backends/{parent}/servers/{id}"),
            Kind::Frontend => format!("frontends/{id}"),
            Kind::Middleware => format!("frontends/{parent}/middlewares/{id}"),
            Kind::Issuer => format!("issuers/{id}"),
            Kind::Certificate => format!("certificates/{id}"),
            Kind::Challenge => format!("challenges/{id}"),
        }
    }

    /// Returns the object that this one is a part of.
    pub(crate) fn owner(&self) -> Option<Self> {
        match self.kind {
            Kind::Server => Some(Self::new(Kind::Backend, &self.parent)),
            Kind::Middleware => Some(Self::new(Kind::Frontend, &self.parent)),
            Kind::Host
            | Kind::Listener
            | Kind::Backend
            | Kind::Frontend
            | Kind::Issuer
            | Kind::Certificate
            | Kind::Challenge => None,
        }
    }
}

/// The path below vulcand's directory of the store.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let last = match self.kind {
            Kind::Host => "/host",
            Kind::Backend => "/backend",
            Kind::Frontend => "/frontend",
            Kind::Listener
            | Kind::Server
            | Kind::Middleware
            | Kind::Issuer
            | Kind::Certificate
            | Kind::Challenge => "",
        };
        write!(f, "{}{last}", self.folder())
    }
}
