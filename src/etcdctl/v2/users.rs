//! `auth`, `user` and `role` of the v2 API.
//!
//! As for `member`, a refusal is its text without `Error:`, and exit code 1.

use clap::{ArgAction, ArgMatches, Command};
use http::Method;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::args::{flag, group, value, verb};
use crate::open_keys::OpenKeys;
use crate::password;
use crate::v2::session::{CommandResult, Session};
use crate::v2::words::{Refusal, text, word};
use base::go_path;
use rpc::members_http::{Change, MembersClient};

/// Characters that a name cannot have in a path: all but the unreserved ones of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Describes the verbs.
pub(super) fn verbs() -> [Command; 3] {
    let user = |name, about| verb(name, about).arg(word("name", "USER", "Name of the user"));
    let role = |name, about| verb(name, about).arg(word("name", "ROLE", "Name of the role"));
    let roles = || {
        let roles = value("roles", "ROLES", "The roles, separated by commas");
        roles.action(ArgAction::Append).value_delimiter(',')
    };
    let permission = || {
        [
            value("path", "KEY", "The key; with `*` at its end, all keys that begin with it"),
            flag("read", "The permission to read"),
            flag("write", "The permission to write"),
            flag("readwrite", "Both permissions").alias("rw"),
        ]
    };
    [
        group("auth", "Turn users and roles on or off").subcommands([
            verb("enable", "Give requests without a user the role `guest`"),
            verb("disable", "Let everybody read and write"),
        ]),
        group("user", "Manage users").subcommands([
            user("add", "Add a user, as NAME or NAME:PASSWORD"),
            user("get", "Show a user's roles"),
            verb("list", "List every user"),
            user("remove", "Remove a user"),
            user("grant", "Give roles to a user").arg(roles()),
            user("revoke", "Take roles from a user").arg(roles()),
            user("passwd", "Change a user's password"),
        ]),
        group("role", "Manage roles").subcommands([
            role("add", "Add a role"),
            role("get", "Show a role's permissions"),
            verb("list", "List every role"),
            role("remove", "Remove a role"),
            role("grant", "Let a role read or write keys").args(permission()),
            role("revoke", "Take a permission from a role").args(permission()),
        ]),
    ]
}

/// A request about users or roles, and the output for its answer.
#[derive(PartialEq, Eq)]
pub(super) struct UsersRequest {
    change: Change,
    answer: Answer,
}

/// Shows no password.
impl std::fmt::Debug for UsersRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.answer.fmt(f)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Answer {
    /// This line.
    Done(String),
    /// A line, and warnings about keys that are still open.
    Enabled,
    /// The names in a list of `user` or `role`.
    Names(&'static str),
    User,
    Role,
}

/// Translates a command line of the verb `group` into a request. Asks for a missing password.
pub(super) fn request(group: &str, words: &ArgMatches) -> Result<UsersRequest, Refusal> {
    let unknown = |verb: &str| Refusal::Unknown { verb: format!("{group} {verb}") };
    let (verb, words) = words.subcommand().ok_or_else(|| unknown(""))?;
    let plain = |method, path: &str, answer| {
        Ok(UsersRequest { change: Change::new(method, format!("/v2/auth/{path}"), None), answer })
    };
    match (group, verb) {
        ("auth", "enable") => plain(Method::PUT, "enable", Answer::Enabled),
        ("auth", "disable") => {
            plain(Method::DELETE, "enable", Answer::Done("Authentication Disabled".to_owned()))
        }
        ("user", "list") => plain(Method::GET, "users", Answer::Names("user")),
        ("role", "list") => plain(Method::GET, "roles", Answer::Names("role")),
        ("user", "add" | "get" | "remove" | "grant" | "revoke" | "passwd") => of_user(verb, words),
        ("role", "add" | "get" | "remove" | "grant" | "revoke") => of_role(verb, words),
        _ => Err(unknown(verb)),
    }
}

fn of_user(verb: &str, words: &ArgMatches) -> Result<UsersRequest, Refusal> {
    let typed = text(words, "name").unwrap_or_default();
    let (name, password) = match typed.split_once(':') {
        Some((name, password)) if verb == "add" => (name, Some(password.to_owned())),
        Some(_) | None => (&*typed, None),
    };
    if name.is_empty() {
        return Err(Refusal::arguments("Please provide a username"));
    }
    let done = |what: &str| Answer::Done(format!("User {name} {what}"));
    let (method, body, answer) = match verb {
        "get" => (Method::GET, None, Answer::User),
        "remove" => (Method::DELETE, None, done("removed")),
        "grant" | "revoke" => {
            let roles: Vec<&String> = words.get_many("roles").unwrap_or_default().collect();
            if roles.is_empty() {
                return Err(Refusal::arguments("No roles specified; please use `--roles`"));
            }
            (Method::PUT, Some(json!({ "user": name, verb: roles })), done("updated"))
        }
        _ => {
            let password = password.map_or_else(|| password::read("New password: "), Ok);
            let password = password
                .map_err(|error| Refusal::arguments(format!("Error reading password: {error}")))?;
            // The store would take it for no change, and agree.
            if password.is_empty() {
                return Err(Refusal::arguments("Please provide a password"));
            }
            let updated = Answer::Done("Password updated".to_owned());
            let answer = if verb == "add" { done("created") } else { updated };
            (Method::PUT, Some(json!({ "user": name, "password": password })), answer)
        }
    };
    Ok(UsersRequest { change: change(method, "users", name, body), answer })
}

fn of_role(verb: &str, words: &ArgMatches) -> Result<UsersRequest, Refusal> {
    let name = text(words, "name").filter(|name| !name.is_empty());
    let name = name.ok_or_else(|| Refusal::arguments("Please provide a role name"))?;
    let done = |what: &str| Answer::Done(format!("Role {name} {what}"));
    let (method, body, answer) = match verb {
        "get" => (Method::GET, None, Answer::Role),
        "remove" => (Method::DELETE, None, done("removed")),
        "add" => (Method::PUT, Some(json!({ "role": name })), done("created")),
        _ => {
            (Method::PUT, Some(json!({ "role": name, verb: permission(words)? })), done("updated"))
        }
    };
    Ok(UsersRequest { change: change(method, "roles", &name, body), answer })
}

fn permission(words: &ArgMatches) -> Result<Value, Refusal> {
    let path = text(words, "path").filter(|path| !path.is_empty());
    let path = path.ok_or_else(|| Refusal::arguments("No path specified; please use `--path`"))?;
    let mut canonical = go_path::clean(&format!("/{path}"));
    if path.ends_with('/') && canonical != "/" {
        canonical.push('/');
    }
    if canonical != path {
        return Err(Refusal::arguments(format!(
            "Not canonical path; please use `--path={canonical}`"
        )));
    }
    let keys = match ["read", "write", "readwrite"].map(|name| words.get_flag(name)) {
        [true, false, false] => json!({ "read": [path] }),
        [false, true, false] => json!({ "write": [path] }),
        [false, false, true] => json!({ "read": [path], "write": [path] }),
        _ => {
            let needs = "Please specify exactly one of --read, --write or --readwrite";
            return Err(Refusal::arguments(needs));
        }
    };
    Ok(json!({ "kv": keys }))
}

fn change(method: Method, folder: &str, name: &str, body: Option<Value>) -> Change {
    let path = format!("/v2/auth/{folder}/{}", utf8_percent_encode(name, ESCAPED));
    Change::new(method, path, body.map(|body| body.to_string()))
}

impl Session {
    pub(super) async fn users(&mut self, request: &UsersRequest) -> CommandResult<()> {
        self.find_members().await?;
        let (client, endpoints) = (self.members_client(), self.settings.endpoints.clone());
        let nobody = MembersClient::new(self.nobody.clone(), self.settings.deadline);
        let open = OpenKeys { client: client.clone(), nobody, endpoints: &endpoints };
        let enables = request.answer == Answer::Enabled;
        // Afterwards, the store may tell this only to root.
        let of_v3 = if enables { open.of_v3().await } else { None };
        let body = self.changed(client.change(&endpoints, &request.change)).await?;
        let lines = match (&request.answer, serde_json::from_slice::<Value>(&body)) {
            (Answer::Done(line), _) => vec![line.clone()],
            (Answer::Enabled, _) => vec!["Authentication Enabled".to_owned()],
            (_, Err(error)) => return Err(self.refuse(format_args!("invalid answer: {error}"))),
            (Answer::Names(kind), Ok(list)) => names(&list[format!("{kind}s")], kind).collect(),
            (Answer::User, Ok(user)) => {
                let roles: Vec<_> = names(&user["roles"], "role").collect();
                vec![
                    format!("User: {}", name(&user, "user")),
                    format!("Roles: {}", roles.join(" ")),
                ]
            }
            (Answer::Role, Ok(role)) => role_lines(&role),
        };
        for line in lines {
            self.output.line(line);
        }
        if enables {
            for warning in [open.of_v2().await, of_v3].into_iter().flatten() {
                self.output.complain(warning);
            }
        }
        Ok(())
    }
}

/// Returns a text, or the text in the field of an object. etcd versions differ in that.
fn name(value: &Value, field: &str) -> String {
    value.get(field).unwrap_or(value).as_str().unwrap_or_default().to_owned()
}

fn names<'a>(list: &'a Value, field: &'a str) -> impl Iterator<Item = String> + 'a {
    list.as_array().into_iter().flatten().map(move |value| name(value, field))
}

fn role_lines(role: &Value) -> Vec<String> {
    let mut lines = vec![format!("Role: {}", name(role, "role"))];
    for (title, field) in [("KV Read:", "read"), ("KV Write:", "write")] {
        lines.push(title.to_owned());
        lines.extend(names(&role["permissions"]["kv"][field], "").map(|key| format!("\t{key}")));
    }
    lines
}
