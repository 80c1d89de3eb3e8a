//! The verbs of the v3 API.
//!
//! ```text
//!   words ─▶ a verb of keys, txn, watch, lease, lock, cluster, perf ─▶ rpc::v3 ─▶ show ─▶ output
//! ```
//! Exit codes are those of the original: 0 success, 1 error, 2 connection, 3 input, 4 unsupported
//! feature, 5 interrupted, 6 I/O, 128 arguments. An error is one line on standard error,
//! `Error: …`, and perhaps a hint.
//!
//! A verb that is not supported yet is refused by name.

use std::time::Duration;

use clap::ArgMatches;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, BufReader};

use crate::v3::settings::{Endpoint, Settings};
use crate::v3::show::Printable;
use base::cli::output::Output;
use base::cli::runtime;
use base::exit::{Exit, Hint as _, with_hint};
use base::http::client::HttpClient;
use base::missing::Unsupported;
use base::tasks::Tasks;
use rpc::v3::{Client, ClientError};

mod archive;
mod cluster;
mod go_text;
mod keys;
mod lease;
mod lock;
mod members;
mod mirror;
mod perf;
mod place;
#[cfg(test)]
mod replay;
mod settings;
mod shelf;
mod show;
mod signals;
mod snapshot;
pub(crate) mod snapshot_file;
mod txn;
mod users;
mod watch;
pub(super) mod words;

/// Timeout for closing connections. Their content no longer matters.
const GOODBYE: Duration = Duration::from_millis(100);

/// A failed command: the message, the hint and the exit code.
#[derive(Debug, PartialEq, Eq)]
struct CommandError {
    exit: Exit,
    text: String,
    hint: Option<String>,
}

impl CommandError {
    #[expect(clippy::needless_pass_by_value, reason = "a text is made where it is given away")]
    fn new(code: u8, text: impl ToString) -> Self {
        Self { exit: Exit::Code(code), text: text.to_string(), hint: None }
    }

    fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Prints the message and the hint, and returns the exit code.
    fn print(&self, output: &mut Output) -> Exit {
        output.complain(with_hint(format!("Error: {}", self.text), self.hint.as_deref()));
        self.exit
    }

    /// An error of the store or of the network.
    fn error(text: impl ToString) -> Self {
        Self::new(1, text)
    }

    fn input(text: impl ToString) -> Self {
        Self::new(3, text)
    }

    /// A flag has a value that does not exist.
    fn feature(text: impl ToString) -> Self {
        Self::new(4, text)
    }

    /// An end from outside.
    fn interrupted(text: impl ToString) -> Self {
        Self::new(5, text)
    }

    /// An I/O error of standard input or a program.
    fn io(text: impl ToString) -> Self {
        Self::new(6, text)
    }

    fn arguments(text: impl ToString) -> Self {
        Self::new(128, text)
    }

    /// A verb that does not exist.
    fn unknown(verb: &str) -> Self {
        Self::error(format_args!("no command `{verb}`"))
            .with_hint("`etcdctl --help` lists the commands")
    }
}

impl From<Unsupported> for CommandError {
    fn from(error: Unsupported) -> Self {
        Self { hint: error.hint(), ..Self::new(4, &error) }
    }
}

impl From<ClientError> for CommandError {
    fn from(error: ClientError) -> Self {
        match &error {
            ClientError::Unreachable { .. } => Self::new(2, &error),
            // etcd's client logs in as a part of connecting.
            _ if error.is("authentication failed, invalid user ID or password") => {
                Self::new(2, &error)
            }
            ClientError::TimedOut | ClientError::Refused { .. } => Self::error(&error),
        }
    }
}

/// Result of a verb.
type CommandResult<T> = Result<T, CommandError>;

/// Standard input, with values, transactions or watches.
type Input = Box<dyn AsyncBufRead + Unpin>;
/// Standard input, line by line.
type Lines = tokio::io::Lines<Input>;

/// One run.
struct Session {
    client: Client,
    /// Client for questions about the v2 API, without a user.
    http: HttpClient,
    settings: Settings,
    input: Input,
    output: Output,
}

impl Session {
    /// Runs a command and returns the exit code.
    async fn run(&mut self, matches: &ArgMatches) -> Exit {
        if self.settings.debug {
            let names: Vec<&str> = self.settings.endpoints.iter().map(Endpoint::name).collect();
            self.output.complain(format_args!("endpoints: {}", names.join(", ")));
        }
        match Box::pin(self.verb(matches)).await {
            Ok(()) => Exit::Ok,
            Err(failed) => self.fail(&failed),
        }
    }

    async fn verb(&mut self, matches: &ArgMatches) -> CommandResult<()> {
        let Some((verb, words)) = matches.subcommand() else {
            return Err(CommandError::unknown(""));
        };
        match verb {
            "get" => self.get(words).await,
            "put" => self.put(words).await,
            "del" => self.del(words).await,
            "compaction" => self.compact(words).await,
            "txn" => self.txn(words).await,
            "watch" => self.watch(words).await,
            "lease" => self.lease(words).await,
            "lock" => self.lock(words).await,
            "elect" => self.elect(words).await,
            "make-mirror" => self.make_mirror(words).await,
            "member" => self.member(words).await,
            "endpoint" => self.endpoint(words).await,
            "alarm" => self.alarm(words).await,
            "defrag" => self.defrag(words).await,
            "auth" => self.auth(words).await,
            "user" => self.user(words).await,
            "role" => self.role(words).await,
            "move-leader" => self.move_leader(words).await,
            "check" => self.check(words).await,
            "snapshot" => self.snapshot(words).await,
            "version" => {
                self.output.line(format_args!("etcdctl {}", words::VERSION));
                Ok(())
            }
            verb => Err(words::absent(verb)),
        }
    }

    /// Takes the input, to read it line by line.
    fn lines(&mut self) -> Lines {
        std::mem::replace(&mut self.input, Box::new(tokio::io::empty())).lines()
    }

    fn show(&mut self, answer: &impl Printable) -> CommandResult<()> {
        let shown = self.settings.show.render(answer)?;
        self.output.bytes(&shown);
        Ok(())
    }

    fn fail(&mut self, failed: &CommandError) -> Exit {
        failed.print(&mut self.output)
    }
}

/// Returns an argument that a verb needs. `missing` is the message if it was not given.
fn required<'w>(words: &'w ArgMatches, name: &str, missing: &str) -> CommandResult<&'w str> {
    let found = words.get_one::<String>(name).map(String::as_str);
    found.ok_or_else(|| CommandError::arguments(missing))
}

/// Runs a command.
pub(super) fn run(matches: &ArgMatches) -> Exit {
    let mut output = Output::of_process();
    let (settings, net) = match Settings::read(matches, &mut output) {
        Ok(read) => read,
        Err(failed) => return failed.print(&mut output),
    };
    runtime::on_this_thread(async {
        let tasks = Tasks::default();
        let http = HttpClient::new(net.clone());
        let client = Client::new(net, tasks.clone(), settings.client.clone());
        let input = Box::new(BufReader::new(tokio::io::stdin()));
        let mut session = Session { client, http, settings, input, output };
        let exit = tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c(), if !signals::are_handled(matches) => Exit::Code(5),
            exit = session.run(matches) => exit,
        };
        drop(session);
        // Remaining tasks end with the process.
        drop(tasks.drain(GOODBYE).await);
        exit
    })
}
