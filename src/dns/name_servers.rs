//! Asks name servers over TCP, and tells whether all those of a zone have a change.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{self, Name, RData, RecordType};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};

use crate::provider::{Kind, Place, Provider, ProviderError, Record};
use base::net::{Net, dial};
use base::url::Origin;

const PORT: u16 = 53;
const TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which the list of a zone's servers is kept.
const LIST_TIME: Duration = Duration::from_mins(10);
const SERVERS_MAX: usize = 26;

/// Spread of a change among the name servers of a zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Spread {
    /// All that answer have it. Resolvers pass over the others.
    Complete,
    /// This one lacks it.
    Lagging(String),
    /// None answers.
    Unknown,
}

#[derive(Debug)]
pub(crate) struct NameServers {
    net: Arc<dyn Net>,
    provider: Arc<dyn Provider>,
    by_zone: Mutex<BTreeMap<String, (Instant, Vec<String>)>>,
}

impl NameServers {
    pub(crate) fn new(net: Arc<dyn Net>, provider: Arc<dyn Provider>) -> Self {
        Self { net, provider, by_zone: Mutex::default() }
    }

    /// Asks each server for the values of a name.
    pub(crate) async fn spread(
        &self,
        place: Place<'_>,
        kind: Kind,
        is_current: impl Fn(&BTreeSet<String>) -> bool,
    ) -> Spread {
        let servers = self.of(place.zone).await;
        let answers =
            join_all(servers.iter().map(|server| self.values(server, place.name, kind))).await;

        let mut heard = servers
            .iter()
            .zip(answers)
            .filter_map(|(server, values)| Some((server, values?)))
            .peekable();
        if heard.peek().is_none() {
            return Spread::Unknown;
        }
        let lagging = heard.find(|(_, values)| !is_current(values));
        lagging.map_or(Spread::Complete, |(server, _)| Spread::Lagging(server.clone()))
    }

    async fn of(&self, zone: &str) -> Vec<String> {
        if let Some((_, known)) =
            self.by_zone.lock().get(zone).filter(|(at, _)| at.elapsed() < LIST_TIME)
        {
            return known.clone();
        }

        let Ok(mut servers) = self.provider.name_servers(zone).await else { return Vec::new() };
        servers.truncate(SERVERS_MAX);
        self.by_zone.lock().insert(zone.to_owned(), (Instant::now(), servers.clone()));
        servers
    }

    /// Returns `None` unless the server answers with authority.
    async fn values(&self, server: &str, name: &str, kind: Kind) -> Option<BTreeSet<String>> {
        let server = Origin::tcp(server, PORT);
        let question = query(name, record_type(kind)).ok()?;
        let response =
            Message::from_vec(&exchange(&*self.net, &server, &question, TIMEOUT).await.ok()?)
                .ok()?;

        let is_answer =
            matches!(response.response_code, ResponseCode::NoError | ResponseCode::NXDomain);
        let values = records_in(&response.answers, name).map(|record| record.value);
        (is_answer && response.authoritative).then(|| values.collect())
    }
}

pub(crate) fn name_of(text: &str) -> Result<Name, ProviderError> {
    Name::from_ascii(format!("{text}."))
        .map_err(|_| ProviderError::Refused("the name is not valid in DNS".to_owned()))
}

pub(crate) fn query(name: &str, kind: RecordType) -> Result<Message, ProviderError> {
    let mut message = Message::query();
    message.metadata.recursion_desired = false;
    message.add_query(Query::query(name_of(name)?, kind));
    Ok(message)
}

pub(crate) const fn record_type(kind: Kind) -> RecordType {
    match kind {
        Kind::A => RecordType::A,
        Kind::Aaaa => RecordType::AAAA,
        Kind::Txt => RecordType::TXT,
        Kind::Cname => RecordType::CNAME,
        Kind::Ns => RecordType::NS,
        Kind::Special | Kind::Other => RecordType::ANY,
    }
}

/// Returns the records of a name in a section of a response.
pub(crate) fn records_in(section: &[rr::Record], name: &str) -> impl Iterator<Item = Record> {
    let is_own = move |record: &&rr::Record| {
        record.name.to_ascii().trim_end_matches('.').eq_ignore_ascii_case(name)
    };
    section.iter().filter(is_own).filter_map(|record| {
        #[expect(clippy::wildcard_enum_match_arm, reason = "no other type is asked for")]
        let (kind, value) = match &record.data {
            RData::A(address) => (Kind::A, address.to_string()),
            RData::AAAA(address) => (Kind::Aaaa, address.to_string()),
            RData::TXT(text) => (Kind::Txt, String::from_utf8_lossy_owned(text.txt_data.concat())),
            RData::CNAME(target) => (Kind::Cname, target.to_ascii()),
            RData::NS(server) => (Kind::Ns, server.to_ascii()),
            _ => return None,
        };
        Some(Record::new(kind, &value, Some(record.ttl)))
    })
}

/// Sends a message, and returns the bytes of the response.
pub(crate) async fn exchange(
    net: &dyn Net,
    server: &Origin,
    message: &Message,
    limit: Duration,
) -> io::Result<Vec<u8>> {
    let Origin::Tcp { port, .. } = server else { return Err(io::ErrorKind::Unsupported.into()) };
    let bytes = message.to_vec().map_err(io::Error::other)?;
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;

    let exchanged = async {
        let mut stream = dial(net, server.server_name(), *port, None).await?;
        stream.write_all(&[&length.to_be_bytes()[..], &bytes].concat()).await?;
        let mut response = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut response).await.map(|_| response)
    };
    timeout(limit, exchanged).await?
}
