//! The command line of the v2 API, and its translation into operations.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};
use http::Method;

use crate::Api;
use crate::args::{flag, group, root, value, verb};
use crate::target;
use crate::v2::render::{AnswerKind, Format};
use crate::v2::users::{self, UsersRequest};
use base::cli::go_flags::duration;
use base::exit::Hint;
use base::missing::{Feature, Unsupported};
use rpc::keys::Read;
use rpc::keys_http::KeysRequest;

/// Version in the answer to `--version`.
const VERSION: &str = "version: 3.5.30\nAPI version: 2";

/// Verbs that only the v2 API has. They select it.
pub(crate) const ONLY_HERE: &[&str] = &[
    "backup",
    "cluster-health",
    "exec-watch",
    "import",
    "ls",
    "mk",
    "mkdir",
    "rm",
    "rmdir",
    "set",
    "setdir",
    "update",
    "updatedir",
];
/// Verbs that only the v3 API has.
const OF_V3: &[&str] = &[
    "alarm",
    "check",
    "compact",
    "compaction",
    "defrag",
    "del",
    "downgrade",
    "elect",
    "endpoint",
    "lease",
    "lock",
    "make-mirror",
    "migrate",
    "move-leader",
    "put",
    "snapshot",
    "txn",
    "version",
];

/// An operation on the store.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// Send one request and print the response.
    Keys(KeysRequest, AnswerKind),
    /// Wait for changes.
    Watch {
        /// Key and start of the watch.
        what: WatchTarget,
        /// `true` to continue after the first change.
        forever: bool,
    },
    /// Run a program for each change.
    ExecWatch {
        /// Key and start of the watch.
        what: WatchTarget,
        /// The program and its arguments.
        program: Vec<String>,
    },
    /// Show the members.
    MemberList,
    /// Add a member.
    MemberAdd {
        name: String,
        /// URL for the other members.
        peer_url: String,
    },
    /// Remove a member.
    MemberRemove { id: String },
    /// Replace a member's peer URLs.
    MemberUpdate {
        id: String,
        /// New URLs for the other members.
        peer_urls: Vec<String>,
    },
    /// Read or change users and roles.
    Users(UsersRequest),
    /// Copy the data of a member.
    Backup {
        data_dir: PathBuf,
        /// The data directory of the copy.
        backup_dir: PathBuf,
    },
    /// Check the health of every member.
    ClusterHealth {
        /// `true` to repeat it every ten seconds.
        forever: bool,
    },
}

/// Key and start of a watch.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WatchTarget {
    pub(super) key: String,
    /// `true` to include everything below the key.
    pub(super) recursive: bool,
    /// Index of the first event; zero for the next one.
    pub(super) from: u64,
}

/// The command line cannot be carried out.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("`{verb}` is a command of the v3 API")]
    OnlyV3 { verb: String },
    /// It needs a missing feature.
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    #[error("no command `{verb}`")]
    Unknown { verb: String },
    /// No value, neither as an argument nor on standard input.
    #[error("value required")]
    NoValue,
    /// A verb for members or users lacks arguments.
    #[error("{needs}")]
    Arguments {
        /// The arguments that it needs.
        needs: String,
    },
}

impl Refusal {
    pub(super) fn arguments(needs: impl Into<String>) -> Self {
        Self::Arguments { needs: needs.into() }
    }
}

impl Hint for Refusal {
    fn hint(&self) -> Option<String> {
        match self {
            Self::OnlyV3 { verb } => Some(format!("type `ETCDCTL_API=3 etcdctl {verb} …`")),
            Self::Unsupported(error) => error.hint(),
            Self::Unknown { .. } => Some("`etcdctl --help` lists the commands".to_owned()),
            Self::NoValue | Self::Arguments { .. } => None,
        }
    }
}

fn number(name: &'static str, help: &'static str) -> Arg {
    value(name, "NUMBER", help).value_parser(clap::value_parser!(u64)).default_value("0")
}

fn ttl() -> Arg {
    let seconds = value("ttl", "SECONDS", "Let it live this long; for ever if 0");
    seconds.value_parser(clap::value_parser!(u64)).default_value("0")
}

fn key() -> Arg {
    Arg::new("path").value_name("KEY").help("The key, such as `/message`").required(true)
}

fn new_value() -> Arg {
    let value = Arg::new("value").value_name("VALUE");
    // A value may begin with a dash, such as `-5`.
    value.help("The value; standard input if it is left out").allow_hyphen_values(true)
}

/// Describes the command line for `ETCDCTL_API=2`.
pub(crate) fn command() -> Command {
    root("version", VERSION)
        .arg(flag("debug", "Print each request as a curl command").global(true))
        .arg(
            value(
                "endpoints",
                "URLS",
                "Where the members serve, separated by commas [env: ETCDCTL_ENDPOINTS]",
            )
            .aliases(["endpoint", "peers"])
            .short('C')
            .global(true),
        )
        .args(target::discovery_flags(Api::V2))
        .args(flags_only_here())
        .subcommands(verbs())
}

/// Flags that only the v2 API has, for every verb.
pub(crate) fn flags_only_here() -> [Arg; 8] {
    let time = |name, default: &'static str, help| {
        value(name, "TIME", help).value_parser(duration).default_value(default).global(true)
    };
    [
        flag("no-sync", "Ask the given endpoints, not those that the members publish").global(true),
        value("output", "FORMAT", "Write answers as `simple`, `extended` or `json`")
            .short('o')
            .value_parser(Format::parse)
            .default_value("simple")
            .global(true),
        time("timeout", "2s", "Give each endpoint this long"),
        time("total-timeout", "5s", "Give all of it this long; watches have no end"),
        value("username", "NAME[:PASSWORD]", "User to log in as; asks for a missing password")
            .short('u')
            .global(true),
        value("cert-file", "FILE", "Certificate to show to the members").global(true),
        value("key-file", "FILE", "Private key of the certificate").global(true),
        value("ca-file", "FILE", "Trusted CAs for the members' certificates").global(true),
    ]
}

/// Creates a flag without a value that its first letter names too.
fn lettered(name: &'static str, help: &'static str) -> Arg {
    flag(name, help).short(name.chars().next())
}

/// Returns every verb.
pub(crate) fn verbs() -> Vec<Command> {
    let mut verbs = reading_verbs().to_vec();
    verbs.extend(writing_verbs());
    verbs.extend(watching_verbs());
    verbs.extend(cluster_verbs());
    verbs.extend(users::verbs());
    verbs
}

fn reading_verbs() -> [Command; 2] {
    let quorum = || lettered("quorum", "Read nothing older than the last acknowledged write");
    let slashes = Arg::new("p").short('p').help("Append `/` to directories");
    let slashes = slashes.action(ArgAction::SetTrue);
    [
        verb("get", "Print a key's value").args([
            key(),
            flag("sort", "Sort what is in a directory"),
            quorum(),
        ]),
        verb("ls", "List a directory")
            .arg(key().required(false).default_value("/"))
            .args([flag("sort", "Sort by key"), lettered("recursive", "List everything below too")])
            .args([slashes, quorum()]),
    ]
}

fn writing_verbs() -> [Command; 8] {
    let compare = |name, index| {
        [
            value(name, "VALUE", "Only if this is its value"),
            number(index, "Only if it last changed at this index"),
        ]
    };
    [
        verb("set", "Write a key")
            .args([key(), new_value(), ttl()])
            .args(compare("swap-with-value", "swap-with-index")),
        verb("mk", "Make a key that is not there yet")
            .args([key(), new_value(), ttl()])
            .arg(flag("in-order", "Make a key in this directory, named by the next index")),
        verb("update", "Write a key that is there").args([key(), new_value(), ttl()]),
        verb("mkdir", "Make a directory that is not there yet").args([key(), ttl()]),
        verb("setdir", "Make a directory, or give it a new time to live").args([key(), ttl()]),
        verb("updatedir", "Give a directory a new time to live").args([key(), ttl()]),
        verb("rm", "Remove a key or a directory")
            .args([key(), flag("dir", "Remove an empty directory too")])
            .arg(lettered("recursive", "Remove a directory with everything in it"))
            .args(compare("with-value", "with-index")),
        verb("rmdir", "Remove an empty directory").arg(key()),
    ]
}

fn watching_verbs() -> [Command; 2] {
    let about_it = || {
        [
            lettered("recursive", "Watch everything below too"),
            number("after-index", "Begin after this index; from now on if 0"),
        ]
    };
    [
        verb("watch", "Print a key's next change")
            .arg(key())
            .args(about_it())
            .arg(lettered("forever", "Go on with the changes after it")),
        verb("exec-watch", "Run a program at every change of a key")
            .arg(key())
            .args(about_it())
            .arg(
                Arg::new("program")
                    .value_name("PROGRAM")
                    .help(
                        "The program and its arguments, after `--`; it finds ETCD_WATCH_ACTION, \
                        _KEY, _VALUE and _MODIFIED_INDEX in its environment",
                    )
                    .num_args(1..)
                    .required(true)
                    .trailing_var_arg(true)
                    .allow_hyphen_values(true),
            ),
    ]
}

/// Creates an optional argument. [`operation`] refuses its absence with the text of the original.
pub(super) fn word(name: &'static str, value_name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).value_name(value_name).help(help)
}

fn member_id() -> Arg {
    word("id", "ID", "ID of the member; `member list` has it")
}

fn cluster_verbs() -> [Command; 3] {
    [
        group("member", "List and change the members").subcommands([
            verb("list", "List the members"),
            verb("add", "Add a member").args([
                word("name", "NAME", "Name of the new member"),
                word("peer-url", "PEER_URL", "URL at which other members reach it"),
            ]),
            verb("remove", "Remove a member").arg(member_id()),
            verb("update", "Replace the peer URLs of a member").args([
                member_id(),
                word("peer-urls", "PEER_URLS", "Its new peer URLs, separated by commas"),
            ]),
        ]),
        verb("backup", "Copy the data of a member on this machine").args([
            value("data-dir", "DIR", "The data directory of the member").required(true),
            value("backup-dir", "DIR", "The directory for the copy, missing or empty")
                .required(true),
            flag("with-v3", "Has no effect: the copy always has the v3 keys"),
        ]),
        verb("cluster-health", "Check the health of all members")
            .arg(lettered("forever", "Ask again every ten seconds")),
    ]
}

/// Translates a command line into an operation.
pub(super) fn operation(
    matches: &ArgMatches,
    stdin: impl FnOnce() -> io::Result<String>,
) -> Result<Operation, Refusal> {
    let Some((verb, words)) = matches.subcommand() else {
        return Err(Refusal::Unknown { verb: String::new() });
    };
    let key = || text(words, "path").unwrap_or_default();
    let forever = || words.get_flag("forever");
    Ok(match verb {
        "get" | "ls" => reading(verb, words, &key()),
        "set" | "mk" | "update" => {
            let new = match text(words, "value") {
                Some(value) => value,
                None => stdin().ok().filter(|read| !read.is_empty()).ok_or(Refusal::NoValue)?,
            };
            Operation::Keys(writing(verb, words, &key(), &new), AnswerKind::Written)
        }
        "mkdir" | "setdir" | "updatedir" => {
            Operation::Keys(directory(verb, words, &key()), AnswerKind::Directory)
        }
        "rm" => Operation::Keys(removal(words, &key()), AnswerKind::Removed),
        "rmdir" => Operation::Keys(
            KeysRequest::new(Method::DELETE, &key()).query("dir", "true"),
            AnswerKind::Removed,
        ),
        "watch" => Operation::Watch { what: watched(words), forever: forever() },
        "exec-watch" => {
            let program = words.get_many::<String>("program").unwrap_or_default();
            Operation::ExecWatch { what: watched(words), program: program.cloned().collect() }
        }
        "member" => member(words)?,
        "auth" | "user" | "role" => Operation::Users(users::request(verb, words)?),
        "backup" => {
            let folder = |name| text(words, name).unwrap_or_default().into();
            Operation::Backup { data_dir: folder("data-dir"), backup_dir: folder("backup-dir") }
        }
        "cluster-health" => Operation::ClusterHealth { forever: forever() },
        verb => return Err(absent(verb)),
    })
}

pub(super) fn text(words: &ArgMatches, name: &str) -> Option<String> {
    words.get_one::<String>(name).cloned()
}

fn index(words: &ArgMatches, name: &str) -> u64 {
    words.get_one::<u64>(name).copied().unwrap_or_default()
}

/// Returns the time to live. Zero means none, as in the original.
fn time_to_live(words: &ArgMatches) -> Option<Duration> {
    let seconds = index(words, "ttl");
    (seconds > 0).then(|| Duration::from_secs(seconds))
}

fn reading(verb: &str, words: &ArgMatches, key: &str) -> Operation {
    let lists = verb == "ls";
    let read = Read {
        recursive: lists && words.get_flag("recursive"),
        sorted: words.get_flag("sort"),
        quorum: words.get_flag("quorum"),
    };
    let show =
        if lists { AnswerKind::Listing { slashes: words.get_flag("p") } } else { AnswerKind::Key };
    Operation::Keys(KeysRequest::read(key, read), show)
}

fn writing(verb: &str, words: &ArgMatches, key: &str, new: &str) -> KeysRequest {
    let in_order = verb == "mk" && words.get_flag("in-order");
    let method = if in_order { Method::POST } else { Method::PUT };
    let ask = KeysRequest::new(method, key).form("value", new).ttl(time_to_live(words));
    match verb {
        "mk" if in_order => ask,
        "mk" => ask.query("prevExist", "false"),
        "update" => ask.query("prevExist", "true"),
        _ => compared(ask, words, "swap-with-value", "swap-with-index"),
    }
}

fn directory(verb: &str, words: &ArgMatches, key: &str) -> KeysRequest {
    let ask = KeysRequest::new(Method::PUT, key).query("dir", "true").ttl(time_to_live(words));
    match verb {
        "mkdir" => ask.query("prevExist", "false"),
        "updatedir" => ask.query("prevExist", "true"),
        _ => ask,
    }
}

fn removal(words: &ArgMatches, key: &str) -> KeysRequest {
    let ask = KeysRequest::new(Method::DELETE, key)
        .query_if(words.get_flag("recursive"), "recursive")
        .query_if(words.get_flag("dir"), "dir");
    compared(ask, words, "with-value", "with-index")
}

fn compared(ask: KeysRequest, words: &ArgMatches, value: &str, at: &str) -> KeysRequest {
    let ask = match text(words, value).filter(|value| !value.is_empty()) {
        Some(value) => ask.query("prevValue", value),
        None => ask,
    };
    match index(words, at) {
        0 => ask,
        index => ask.query("prevIndex", index.to_string()),
    }
}

fn watched(words: &ArgMatches) -> WatchTarget {
    let after = index(words, "after-index");
    WatchTarget {
        key: text(words, "path").unwrap_or_default(),
        recursive: words.get_flag("recursive"),
        from: if after == 0 { 0 } else { after + 1 },
    }
}

fn member(words: &ArgMatches) -> Result<Operation, Refusal> {
    let needs = Refusal::arguments;
    match words.subcommand() {
        Some(("list", _)) => Ok(Operation::MemberList),
        Some(("add", words)) => match (text(words, "name"), text(words, "peer-url")) {
            (Some(name), Some(peer_url)) => Ok(Operation::MemberAdd { name, peer_url }),
            _ => Err(needs("Provide a name and a single member peerURL")),
        },
        Some(("remove", words)) => match text(words, "id") {
            Some(id) => Ok(Operation::MemberRemove { id }),
            None => Err(needs("Provide a single member ID")),
        },
        Some(("update", words)) => match (text(words, "id"), text(words, "peer-urls")) {
            (Some(id), Some(urls)) => {
                let peer_urls = urls.split(',').map(str::to_owned).collect();
                Ok(Operation::MemberUpdate { id, peer_urls })
            }
            _ => Err(needs(
                "Provide an ID and a list of comma separated peerURL \
                 (0xabcd http://example.com,http://example1.com)",
            )),
        },
        other => {
            let verb = format!("member {}", other.map_or("", |(verb, _)| verb));
            Err(Refusal::Unknown { verb })
        }
    }
}

fn absent(verb: &str) -> Refusal {
    let name = verb.to_owned();
    if verb == "import" {
        Unsupported::new("etcdctl import", Feature::EtcdctlCommands).into()
    } else if OF_V3.contains(&verb) {
        Refusal::OnlyV3 { verb: name }
    } else {
        Refusal::Unknown { verb: name }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn typed(line: &str) -> Result<Operation, Refusal> {
        let words = line.split(' ').map(|word| if word == "''" { "" } else { word });
        let matches = command().try_get_matches_from(words).unwrap();
        operation(&matches, || Ok(String::new()))
    }

    /// Checks which request a line makes.
    fn check(line: &str, request: &str) {
        let Ok(Operation::Keys(ask, _)) = typed(line) else { panic!("`{line}` makes no request") };
        assert_eq!(ask.curl(&"http://a".parse().unwrap()), format!("curl -X {request}"));
    }

    #[test]
    fn reads_become_requests() {
        check("etcdctl get /a", "GET http://a/v2/keys/a");
        check("etcdctl get a --quorum", "GET http://a/v2/keys/a?quorum=true");
        check("etcdctl ls", "GET http://a/v2/keys/");
        check("etcdctl ls / --recursive -p", "GET http://a/v2/keys/?recursive=true");
        check("etcdctl --no-sync -o json ls --sort /a", "GET http://a/v2/keys/a?sorted=true");
    }

    #[test]
    fn writes_become_requests() {
        check("etcdctl set /a 1", r#"PUT http://a/v2/keys/a -d "value=1""#);
        check("etcdctl set /a ''", r#"PUT http://a/v2/keys/a -d "value=""#);
        check("etcdctl set --ttl 5 /a 1", r#"PUT http://a/v2/keys/a -d "value=1&ttl=5""#);
        check("etcdctl set --ttl 0 -- /a -1", r#"PUT http://a/v2/keys/a -d "value=-1""#);
        check("etcdctl set /a -5 --ttl 9", r#"PUT http://a/v2/keys/a -d "value=-5&ttl=9""#);
        check("etcdctl set /a --no-flag", r#"PUT http://a/v2/keys/a -d "value=--no-flag""#);
        check("etcdctl mk /a -5", r#"PUT http://a/v2/keys/a?prevExist=false -d "value=-5""#);
        check(
            "etcdctl update /a -x=y",
            r#"PUT http://a/v2/keys/a?prevExist=true -d "value=-x%3Dy""#,
        );
        check(
            "etcdctl set /a 2 --swap-with-value 1 --swap-with-index 7",
            r#"PUT http://a/v2/keys/a?prevValue=1&prevIndex=7 -d "value=2""#,
        );
        check("etcdctl mk /a 1", r#"PUT http://a/v2/keys/a?prevExist=false -d "value=1""#);
        check("etcdctl mk --in-order /a 1", r#"POST http://a/v2/keys/a -d "value=1""#);
        check("etcdctl update /a 1", r#"PUT http://a/v2/keys/a?prevExist=true -d "value=1""#);
    }

    #[test]
    fn directories_become_requests() {
        check("etcdctl mkdir /a", "PUT http://a/v2/keys/a?dir=true&prevExist=false");
        check("etcdctl setdir /a --ttl 9", r#"PUT http://a/v2/keys/a?dir=true -d "ttl=9""#);
        check("etcdctl updatedir /a", "PUT http://a/v2/keys/a?dir=true&prevExist=true");
        check("etcdctl rmdir /a", "DELETE http://a/v2/keys/a?dir=true");
        check("etcdctl rm /a --recursive", "DELETE http://a/v2/keys/a?recursive=true");
        check("etcdctl rm /a --with-value 1", "DELETE http://a/v2/keys/a?prevValue=1");
    }

    #[test]
    fn short_flags_mean_the_long_ones() {
        for (short, long) in [
            ("ls -r -q /a", "ls --recursive --quorum /a"),
            ("get -q /a", "get --quorum /a"),
            ("rm -r /a", "rm --recursive /a"),
            ("watch -r -f /a", "watch --recursive --forever /a"),
            ("exec-watch -r /a -- ls -r", "exec-watch --recursive /a -- ls -r"),
            ("cluster-health -f", "cluster-health --forever"),
            ("role grant --rw --path /a b", "role grant --readwrite --path /a b"),
        ] {
            let [short, long] =
                [short, long].map(|line| typed(&format!("etcdctl {line}")).unwrap());
            assert_eq!(short, long);
        }
    }

    #[test]
    fn a_program_to_run_keeps_its_own_flags() {
        let what = WatchTarget { key: "/a".into(), recursive: true, from: 8 };
        let program = ["sh", "-c", "env"].map(String::from).to_vec();
        let operation = Operation::ExecWatch { what, program };
        assert_eq!(
            typed("etcdctl exec-watch --recursive --after-index 7 /a -- sh -c env"),
            Ok(operation)
        );
    }

    #[test]
    fn changes_of_members_need_their_arguments() {
        let refused = |line: &str| typed(line).unwrap_err().to_string();
        assert_eq!(refused("etcdctl member add a"), "Provide a name and a single member peerURL");
        assert_eq!(refused("etcdctl member remove"), "Provide a single member ID");
        assert!(refused("etcdctl member update 7f").starts_with("Provide an ID and a list of"));
        let peer_urls = ["http://a:1", "http://b:1"].map(str::to_owned).to_vec();
        assert_eq!(
            typed("etcdctl member update 7f http://a:1,http://b:1"),
            Ok(Operation::MemberUpdate { id: "7f".to_owned(), peer_urls }),
        );
    }

    #[test]
    fn a_missing_value_is_read() {
        let matches = command().try_get_matches_from(["etcdctl", "set", "/a"]).unwrap();
        let Ok(Operation::Keys(ask, _)) = operation(&matches, || Ok("read\n".into())) else {
            panic!("a request")
        };
        assert_eq!(ask.form, [("value", "read\n".to_owned())]);
        assert_eq!(operation(&matches, || Ok(String::new())), Err(Refusal::NoValue));
    }

    #[test]
    fn missing_commands_are_refused_by_name() {
        let refused = |line| {
            let matches = command().try_get_matches_from(str::split(line, ' ')).unwrap();
            operation(&matches, || Ok(String::new())).unwrap_err().to_string()
        };
        assert_eq!(refused("etcdctl import --snap x"), "`etcdctl import` is not supported yet");
        assert_eq!(refused("etcdctl put a b"), "`put` is a command of the v3 API");
        assert_eq!(refused("etcdctl frobnicate"), "no command `frobnicate`");
    }
}
