//! Name server for `NAME.service.cluster`, from the [`Directory`]. It answers no other names.
//!
//! | name | records |
//! |---|---|
//! | `NAME.service.cluster`, `_NAME._tcp.service.cluster` | A, AAAA and SRV of all healthy instances |
//! | the same for one of `Names=` | A has the steady address in their place |
//! | `INSTANCE.NAME.service.cluster` | those of one |
//! | `service.cluster` | SOA, which also comes with each answer that has no records |

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{SOA, SRV};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::daemon::services::directory::{Directory, Entry};
use base::net::{Address, Incoming, Io, Net};
use base::tasks::Tasks;

/// Domain of all names.
const DOMAIN: &str = "service.cluster.";

/// Most instances in one answer, so that it fits a message. Each answer begins with the next instance.
const INSTANCES_MAX: usize = 100;

/// Longest message over UDP, and the most that a client may ask for.
const DATAGRAM_BYTES_MAX: u16 = 4_096;

/// Connections that are served at once.
const CONNECTIONS_MAX: usize = 64;

/// Timeout for a query and its answer on a connection.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay after an error of a socket.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Answers queries.
#[derive(Debug)]
struct NameServer {
    directory: Arc<Directory>,
    turn: AtomicUsize,
}

/// Serves UDP and TCP at an address until the tasks stop.
#[expect(
    clippy::disallowed_types,
    reason = "the network's seam has no datagrams; `answer` is tested without one"
)]
pub async fn serve(
    net: &dyn Net,
    at: SocketAddr,
    directory: Arc<Directory>,
    tasks: &Tasks,
) -> io::Result<()> {
    let socket = tokio::net::UdpSocket::bind(at).await?;
    let incoming = net.bind(&Address::Tcp(at)).await?;
    let server = Arc::new(NameServer { directory, turn: AtomicUsize::new(0) });
    tasks.spawn_until_stopped("dns-tcp", server.clone().accept(incoming, tasks.clone()));
    tasks.spawn_until_stopped("dns-udp", async move {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX.into()];
        loop {
            let Ok((bytes, client)) = socket.recv_from(&mut buffer).await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            if let Some(answer) = server.answer(&buffer[..bytes], true) {
                socket.send_to(&answer, client).await.ok();
            }
        }
    });
    Ok(())
}

impl NameServer {
    async fn accept(self: Arc<Self>, mut incoming: Box<dyn Incoming>, tasks: Tasks) {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        while let Ok(permit) = permits.clone().acquire_owned().await {
            let Ok((mut io, _)) = incoming.accept().await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            let server = self.clone();
            tasks.spawn_until_stopped("dns-connection", async move {
                while let Ok(Some(())) = timeout(EXCHANGE_TIMEOUT, server.exchange(&mut io)).await {
                }
                drop(permit);
            });
        }
    }

    async fn exchange(&self, io: &mut Box<dyn Io>) -> Option<()> {
        let mut query = vec![0; io.read_u16().await.ok()?.into()];
        io.read_exact(&mut query).await.ok()?;
        let answer = self.answer(&query, false)?;
        let length = u16::try_from(answer.len()).ok()?.to_be_bytes();
        io.write_all(&[&length[..], &answer].concat()).await.ok()
    }

    /// Returns the answer to a message, or `None` if it is not a query.
    fn answer(&self, bytes: &[u8], is_datagram: bool) -> Option<Vec<u8>> {
        let request = Message::from_vec(bytes)
            .ok()
            .filter(|message| message.metadata.message_type == MessageType::Query)?;
        let mut response = Message::response(request.metadata.id, request.metadata.op_code);
        response.metadata.recursion_desired = request.metadata.recursion_desired;
        // Some resolvers take an empty answer without this flag for a referral.
        response.metadata.authoritative = true;
        response.metadata.recursion_available = true;
        response.queries.clone_from(&request.queries);
        if request.edns.is_some() {
            let mut edns = Edns::new();
            edns.set_max_payload(DATAGRAM_BYTES_MAX);
            response.set_edns(edns);
        }
        response.metadata.response_code = match (&request.queries[..], request.metadata.op_code) {
            _ if request.edns.as_ref().is_some_and(|edns| edns.version() > 0) => {
                ResponseCode::BADVERS
            }
            ([query], OpCode::Query) => {
                self.fill(query, &mut response).err().unwrap_or(ResponseCode::NoError)
            }
            _ => ResponseCode::NotImp,
        };
        let is_settled = matches!(
            response.metadata.response_code,
            ResponseCode::NoError | ResponseCode::NXDomain
        );
        if is_settled && response.answers.is_empty() {
            response.add_authority(start_of_authority()?);
        }
        let answer = response.to_vec().ok()?;
        let fits =
            !is_datagram || answer.len() <= request.max_payload().min(DATAGRAM_BYTES_MAX).into();
        if fits { Some(answer) } else { response.truncate().to_vec().ok() }
    }

    /// Adds the records. Their TTL is 0, so that no cache names an instance that has left.
    fn fill(&self, query: &Query, response: &mut Message) -> Result<(), ResponseCode> {
        let asked = query.name().to_ascii().to_ascii_lowercase();
        if asked == DOMAIN {
            response.add_answers(
                start_of_authority().filter(|_| query.query_type() == RecordType::SOA),
            );
            return Ok(());
        }
        let name = asked
            .strip_suffix(DOMAIN)
            .and_then(|name| name.strip_suffix('.'))
            .ok_or(ResponseCode::Refused)?;
        // It has names below it, and NXDOMAIN would deny those too (RFC 8020).
        if name == "_tcp" {
            return Ok(());
        }
        let name =
            name.strip_suffix("._tcp").and_then(|name| name.strip_prefix('_')).unwrap_or(name);
        let steady =
            self.directory.names.read().find(name).map(|(service, at)| (service.to_owned(), at));
        let name = match &steady {
            Some((service, _)) if query.query_type() == RecordType::SRV => service,
            Some((_, address)) => {
                let own =
                    Record::from_rdata(query.name().clone(), 0, IpAddr::from(*address).into());
                response
                    .add_answers(Some(own).filter(|own| own.record_type() == query.query_type()));
                return Ok(());
            }
            None => name,
        };
        let mut addresses = BTreeSet::new();
        for (instance, entry) in self.instances(name)? {
            let Ok(address) = entry.host.parse::<IpAddr>() else { continue };
            let own = Record::from_rdata(query.name().clone(), 0, address.into());
            if own.record_type() == query.query_type() && addresses.insert(address) {
                response.add_answer(own);
            } else if query.query_type() == RecordType::SRV
                && let (Some(port), Ok(target)) =
                    (entry.port, Name::from_ascii(format!("{instance}.{DOMAIN}")))
            {
                let service = RData::SRV(SRV::new(0, 1, port, target.clone()));
                response.add_answer(Record::from_rdata(query.name().clone(), 0, service));
                response.add_additional(Record::from_rdata(target, 0, address.into()));
            }
        }
        Ok(())
    }

    /// Returns the instances that a name stands for, each with its own name.
    fn instances(&self, name: &str) -> Result<Vec<(String, Entry)>, ResponseCode> {
        let found = self.directory.read(|all| {
            let Some(instances) = all.get(name) else {
                let (instance, service) = name.split_once('.')?;
                return Some(vec![(name.to_owned(), all.get(service)?.get(instance)?.clone())]);
            };
            let first = self.turn.fetch_add(1, Ordering::Relaxed) % instances.len();
            let turned =
                instances.iter().cycle().skip(first).take(instances.len().min(INSTANCES_MAX));
            Some(
                turned
                    .map(|(instance, entry)| (format!("{instance}.{name}"), entry.clone()))
                    .collect(),
            )
        });
        found.ok_or(ResponseCode::ServFail)?.ok_or(ResponseCode::NXDomain)
    }
}

/// Returns the record of the zone. Its times are 0, so that no cache keeps a denial (RFC 2308).
fn start_of_authority() -> Option<Record> {
    let zone = Name::from_ascii(DOMAIN).ok()?;
    let mailbox = Name::from_ascii(format!("hostmaster.{DOMAIN}")).ok()?;
    Some(Record::from_rdata(zone.clone(), 0, RData::SOA(SOA::new(zone, mailbox, 1, 0, 0, 0, 0))))
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use rpc::mirror::{Change, Snapshot};

    async fn server(hosts: &[String]) -> NameServer {
        let directory = Arc::new(Directory::default());
        let (changes, reader) = mpsc::channel(1);
        changes.send(Change::Listed(Snapshot::default())).await.unwrap();
        drop(changes);
        directory.clone().follow(reader).await;
        for (number, host) in hosts.iter().enumerate() {
            let entry = Entry { host: host.clone(), port: Some(80), ..Entry::default() };
            directory.set(&("shop".to_owned(), (number + 1).to_string()), Some(entry));
        }
        NameServer { directory, turn: AtomicUsize::new(0) }
    }

    fn ask(server: &NameServer, name: &str, kind: RecordType, is_datagram: bool) -> Message {
        let mut query = Message::query();
        query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        Message::from_vec(&server.answer(&query.to_vec().unwrap(), is_datagram).unwrap()).unwrap()
    }

    #[tokio::test]
    async fn names_lead_to_the_listed_instances_in_turn() {
        let server =
            server(&["10.0.0.1", "10.0.0.2", "10.0.0.2", "fd00::4"].map(String::from)).await;
        let srv = "0 1 80 1.shop.service.cluster.";
        let soa = "service.cluster. hostmaster.service.cluster. 1 0 0 0 0";
        let empty = format!("NoError {soa}");
        let denied = format!("NXDomain {soa}");
        for (name, kind, expected) in [
            ("Shop.Service.Cluster.", RecordType::A, "NoError 10.0.0.1 10.0.0.2"),
            ("shop.service.cluster.", RecordType::A, "NoError 10.0.0.2 10.0.0.1"),
            ("shop.service.cluster.", RecordType::AAAA, "NoError fd00::4"),
            ("shop.service.cluster.", RecordType::MX, &empty),
            ("_tcp.service.cluster.", RecordType::A, &empty),
            ("service.cluster.", RecordType::SOA, &empty),
            ("1.shop.service.cluster.", RecordType::SRV, &format!("NoError {srv} 10.0.0.1")),
            ("9.shop.service.cluster.", RecordType::A, &denied),
            ("shop.example.org.", RecordType::A, "Refused"),
        ] {
            let answer = ask(&server, name, kind, true);
            let code = format!("{:?}", answer.metadata.response_code);
            let records = answer.all_sections().map(|record| record.data.to_string());
            assert_eq!([code].into_iter().chain(records).collect::<Vec<_>>().join(" "), expected);
        }
        assert_eq!(
            ask(&server, "_shop._tcp.service.cluster.", RecordType::SRV, true).answers.len(),
            4
        );
        assert_eq!(server.answer(b"nonsense", true), None);
    }

    #[tokio::test]
    async fn long_answer_needs_a_connection() {
        let server =
            server(&(0..250).map(|number| format!("10.0.0.{number}")).collect::<Vec<_>>()).await;
        let [short, whole] =
            [true, false].map(|udp| ask(&server, "shop.service.cluster.", RecordType::SRV, udp));
        assert!(short.metadata.truncation && !whole.metadata.truncation);
        assert_eq!(whole.answers.len(), INSTANCES_MAX);
    }

    #[tokio::test]
    async fn unknown_version_of_edns_is_refused() {
        let mut query = Message::query();
        let mut edns = Edns::new();
        edns.set_version(1);
        query.add_query(Query::query(
            Name::from_ascii("shop.service.cluster.").unwrap(),
            RecordType::A,
        ));
        query.set_edns(edns);
        let answer = server(&["10.0.0.1".to_owned()]).await.answer(&query.to_vec().unwrap(), true);
        let answer = Message::from_vec(&answer.unwrap()).unwrap();
        assert_eq!(u16::from(answer.metadata.response_code), u16::from(ResponseCode::BADVERS));
        assert_eq!(answer.all_sections().count(), 0);
    }

    #[test]
    fn no_name_is_denied_before_the_store_has_answered() {
        let server = NameServer { directory: Arc::default(), turn: AtomicUsize::new(0) };
        let answer = ask(&server, "shop.service.cluster.", RecordType::A, true);
        assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
    }
}
