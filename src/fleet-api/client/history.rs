//! Asks machines for their history, and members for that of the others.
//!
//! A call costs a write to the store, so the connections stay open for the next question.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::time::timeout;

use crate::client::logs::{MACHINES_MAX, Source};
use crate::client::timeline::{Recording, Timeline};
use crate::wire::history::{Answer, Question, Span};
use crate::wire::logs::{Origin, read_line, send};
use base::net::Io;
use rpc::calls::{CallError, Caller};
use rpc::wire::calls::Topic;
use rpc::wire::report::sentence;
use rpc::wire::requests::Counts;

/// Timeout for all answers to a question, and for the first one on a connection that was idle.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
const IDLE_ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// Size of those answers. A week of a hundred services has less than a megabyte.
const ANSWER_BYTES_MAX: usize = 32 << 20;

type Connection = BufReader<Box<dyn Io>>;

pub struct HistoryClient {
    caller: Caller,
    /// Open connections, by the id of the machine.
    idle: Mutex<BTreeMap<String, Connection>>,
}

impl std::fmt::Debug for HistoryClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HistoryClient")
    }
}

impl HistoryClient {
    pub fn new(caller: Caller) -> Self {
        Self { caller, idle: Mutex::default() }
    }

    /// Returns the history of some machines by their ids, and of all others of which those have copies. The error is
    /// the sentence with which the caller is refused.
    pub async fn read(
        &self,
        span: &Span,
        machines: &BTreeMap<String, Source>,
    ) -> Result<Timeline, String> {
        let own = Question::Own(span.clone());
        let answers = join_all(machines.keys().map(|id| self.ask(id, &own))).await;

        let mut timeline = Timeline::new(span);
        let mut answering = BTreeSet::new();
        for ((id, Source { name, .. }), answers) in machines.iter().zip(answers) {
            match answers {
                Ok(answers) => {
                    answering.insert(id.clone());
                    let origin = Origin { id: id.clone(), name: name.clone() };
                    timeline.add(Recording::of(origin, answers));
                }
                Err(CallError::Refused(why)) => return Err(why),
                Err(why) => timeline.gaps.push(format!("no figures from {name}: {why}")),
            }
        }

        let keepers = answering.iter().filter(|id| machines[*id].keeps_copies);
        let copies = Question::Copies(span.clone(), answering.clone());
        for answers in join_all(keepers.map(|id| self.ask(id, &copies))).await {
            let mut answers = answers.unwrap_or_default();
            while let Some(at) = answers.iter().rposition(|it| matches!(it, Answer::Copy(_))) {
                let own = answers.split_off(at);
                if let Answer::Copy(Origin { id, name }) = &own[0] {
                    let origin = Origin { id: sentence(id), name: sentence(name) };
                    timeline.add(Recording::of(origin, own));
                }
            }
        }
        Ok(timeline)
    }

    /// Returns the responses of a machine's balancer since the start of that, by route.
    pub async fn totals(&self, machine: &str) -> Result<BTreeMap<String, Counts>, CallError> {
        let answers = self.ask(machine, &Question::Totals).await?.into_iter();
        let total =
            |it| if let Answer::Total(route, counts) = it { Some((route, counts)) } else { None };
        Ok(answers.filter_map(total).collect())
    }

    async fn ask(&self, machine: &str, question: &Question) -> Result<Vec<Answer>, CallError> {
        let idle = self.idle.lock().remove(machine);
        if let Some(connection) = idle
            && let Ok(answers) =
                self.ask_on(machine, connection, question, IDLE_ANSWER_TIMEOUT).await
        {
            return Ok(answers);
        }

        let connection = BufReader::new(self.caller.call(machine, Topic::History).await?);
        self.ask_on(machine, connection, question, ANSWER_TIMEOUT).await.or(Err(CallError::Silent))
    }

    async fn ask_on(
        &self,
        machine: &str,
        mut connection: Connection,
        question: &Question,
        first_timeout: Duration,
    ) -> io::Result<Vec<Answer>> {
        let exchange = async {
            send(&mut connection, question, first_timeout).await?;
            connection.flush().await?;

            let (mut answers, mut bytes) = (Vec::new(), 0);
            while bytes < ANSWER_BYTES_MAX {
                let limit = if bytes == 0 { first_timeout } else { ANSWER_TIMEOUT };
                let line = timeout(limit, read_line(&mut connection)).await??.unwrap_or_default();
                bytes += line.len();

                let answer = serde_json::from_slice(&line)?;
                if answer == Answer::End {
                    return Ok(answers);
                }
                answers.push(answer);
            }
            Err(io::Error::from(io::ErrorKind::FileTooLarge))
        };
        let answers = timeout(ANSWER_TIMEOUT, exchange).await??;

        let mut idle = self.idle.lock();
        if idle.len() >= MACHINES_MAX {
            idle.pop_first();
        }
        idle.insert(machine.to_owned(), connection);
        Ok(answers)
    }
}
