//! `auth`, `user` and `role`: who may read and write which keys.

use clap::{Arg, ArgMatches, Command};

use crate::args::{boolean, flag, group, is_true, value, verb};
use crate::open_keys::OpenKeys;
use crate::password;
use crate::v3::keys::{prefix_range, word};
use crate::v3::show::{Done, RoleShown, UserDetails, UserShown};
use crate::v3::{CommandError, CommandResult, Session, required};
use rpc::members_http::MembersClient;
use rpc::v3::{ClientError, Services};
use rpc::wire::v3::authpb;
use rpc::wire::v3::authpb::permission::Type;
use rpc::wire::v3::etcdserverpb as pb;

/// Name of the user and of the role that may do everything.
const ROOT: &str = "root";

/// Describes the verbs.
pub(super) fn verbs() -> [Command; 3] {
    let user = || word("name", "USER", "Name of the user");
    let role = || word("role", "ROLE", "Name of the role");
    let interactive = || {
        boolean(
            "interactive",
            "Ask for the password twice; `false` reads it from standard input once",
        )
        .default_value("true")
    };
    let key = || Arg::new("first").value_name("KEY").help("First key");
    let end = || Arg::new("end").value_name("RANGE_END").help("First key after the range");
    let range = |verb: Command| {
        verb.arg(key())
            .arg(end())
            .arg(flag("prefix", "All keys that begin with KEY"))
            .arg(flag("from-key", "All keys from KEY on"))
    };
    [
        group("auth", "Turn users and roles on or off").subcommands([
            verb("enable", "Let only users with a role read and write"),
            verb("disable", "Let everybody read and write"),
            verb("status", "Show whether users are needed"),
        ]),
        group("user", "Manage users").subcommands([
            verb("add", "Add a user, as NAME or NAME:PASSWORD")
                .arg(user())
                .arg(interactive())
                .arg(flag("no-password", "Let the user prove itself only by a certificate"))
                .arg(value("new-user-password", "PASSWORD", "Password of the user")),
            verb("get", "Show a user's roles")
                .arg(user())
                .arg(flag("detail", "Show the permissions of the roles too")),
            verb("delete", "Delete a user").arg(user()),
            verb("list", "List every user"),
            verb("passwd", "Change a user's password").arg(user()).arg(interactive()),
            verb("grant-role", "Give a role to a user").arg(user()).arg(role()),
            verb("revoke-role", "Take a role from a user").arg(user()).arg(role()),
        ]),
        group("role", "Manage roles").subcommands([
            verb("add", "Add a role").arg(role()),
            verb("get", "Show a role's permissions").arg(role()),
            verb("delete", "Delete a role").arg(role()),
            verb("list", "List every role"),
            range(verb("grant-permission", "Let a role read or write keys").arg(role()).arg(word(
                "kind",
                "KIND",
                "`read`, `write` or `readwrite`",
            ))),
            range(verb("revoke-permission", "Take a permission from a role").arg(role())),
        ]),
    ]
}

/// Returns the verb after `group`, with its words. An unknown verb is refused before its arguments.
fn known_verb<'a>(group: &str, words: &'a ArgMatches) -> CommandResult<(&'a str, &'a ArgMatches)> {
    let Some((verb, words)) = words.subcommand() else { return Err(CommandError::unknown(group)) };
    let has_it =
        |known: &Command| known.get_name() == group && known.find_subcommand(verb).is_some();
    if verbs().iter().any(has_it) {
        Ok((verb, words))
    } else {
        Err(CommandError::unknown(&format!("{group} {verb}")))
    }
}

/// Returns an argument that a verb needs.
fn needed(words: &ArgMatches, name: &str, usage: &str) -> CommandResult<String> {
    required(words, name, &format!("{usage} as its argument")).map(str::to_owned)
}

impl Session {
    /// Sends a change or a question about users.
    async fn ask<T, W>(&self, call: impl FnOnce(Services) -> W + Clone) -> Result<T, ClientError>
    where
        W: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        self.client.write(call).await
    }

    pub(super) async fn auth(&mut self, words: &ArgMatches) -> CommandResult<()> {
        match words.subcommand_name() {
            Some("enable") => {
                let enabled = self.enable_auth().await?;
                self.show(&Done::new("Authentication Enabled", enabled.header))?;
                self.warn_of_v2_keys().await;
                Ok(())
            }
            Some("disable") => {
                let disabled = self
                    .ask(|mut services| async move {
                        services.auth.auth_disable(pb::AuthDisableRequest {}).await
                    })
                    .await?;
                self.show(&Done::new("Authentication Disabled", disabled.header))
            }
            Some("status") => {
                let status = self
                    .ask(|mut services| async move {
                        services.auth.auth_status(pb::AuthStatusRequest {}).await
                    })
                    .await?;
                self.show(&status)
            }
            other => Err(CommandError::unknown(&format!("auth {}", other.unwrap_or_default()))),
        }
    }

    async fn warn_of_v2_keys(&mut self) {
        let settings = &self.settings.client;
        let client = |http| MembersClient::new(http, settings.command);
        let open = OpenKeys {
            client: client(self.http.clone().with_login(settings.login.as_ref())),
            nobody: client(self.http.clone()),
            endpoints: &settings.endpoints,
        };
        if let Some(warning) = open.of_v2().await {
            self.output.complain(warning);
        }
    }

    /// Turns users on. Like etcd's client, it gives the user `root` its role if that is missing.
    async fn enable_auth(&self) -> Result<pb::AuthEnableResponse, ClientError> {
        let enable = || {
            self.ask(|mut services| async move {
                services.auth.auth_enable(pb::AuthEnableRequest {}).await
            })
        };
        match enable().await {
            Err(error) if error.is("root user does not have root role") => {}
            enabled => return enabled,
        }
        let role = pb::AuthRoleAddRequest { name: ROOT.to_owned() };
        match self.ask(|mut services| async move { services.auth.role_add(role).await }).await {
            Err(error) if !error.is("role name already exists") => return Err(error),
            _ => {}
        }
        let grant = pb::AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() };
        self.ask(|mut services| async move { services.auth.user_grant_role(grant).await }).await?;
        enable().await
    }

    pub(super) async fn user(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let (verb, words) = known_verb("user", words)?;
        if verb == "list" {
            let request = pb::AuthUserListRequest {};
            let listed = self
                .ask(|mut services| async move { services.auth.user_list(request).await })
                .await?;
            return self.show(&listed);
        }
        let usage = format!("user {verb} command requires user name");
        let name = needed(words, "name", &usage)?;
        match verb {
            "add" => self.user_add(&name, words).await,
            "get" => self.user_get(name, words.get_flag("detail")).await,
            "delete" => {
                let request = pb::AuthUserDeleteRequest { name: name.clone() };
                let deleted = self
                    .ask(|mut services| async move { services.auth.user_delete(request).await })
                    .await?;
                self.show(&Done::new(format!("User {name} deleted"), deleted.header))
            }
            "passwd" => {
                let password = new_password(&name, asks_twice(words)?)?;
                let request = pb::AuthUserChangePasswordRequest {
                    name,
                    password,
                    ..pb::AuthUserChangePasswordRequest::default()
                };
                let changed =
                    self.ask(|mut services| async move {
                        services.auth.user_change_password(request).await
                    })
                    .await?;
                self.show(&Done::new("Password updated", changed.header))
            }
            "grant-role" => {
                let role = needed(words, "role", "user grant-role command requires role name")?;
                let request =
                    pb::AuthUserGrantRoleRequest { user: name.clone(), role: role.clone() };
                let granted = self
                    .ask(|mut services| async move { services.auth.user_grant_role(request).await })
                    .await?;
                self.show(&Done::new(
                    format!("Role {role} is granted to user {name}"),
                    granted.header,
                ))
            }
            "revoke-role" => {
                let role = needed(words, "role", "user revoke-role command requires role name")?;
                let request =
                    pb::AuthUserRevokeRoleRequest { name: name.clone(), role: role.clone() };
                let revoked = self
                    .ask(
                        |mut services| async move { services.auth.user_revoke_role(request).await },
                    )
                    .await?;
                let text = format!("Role {role} is revoked from user {name}");
                self.show(&Done::new(text, revoked.header))
            }
            verb => Err(CommandError::unknown(&format!("user {verb}"))),
        }
    }

    async fn user_add(&mut self, text: &str, words: &ArgMatches) -> CommandResult<()> {
        let (name, typed) = match text.split_once(':') {
            Some((name, password)) => (name, Some(password.to_owned())),
            None => (text, None),
        };
        if name.is_empty() {
            return Err(CommandError::arguments("empty user name is not allowed"));
        }
        let no_password = words.get_flag("no-password");
        let typed = words.get_one::<String>("new-user-password").cloned().or(typed);
        let password = match typed {
            _ if no_password => String::new(),
            Some(password) => password,
            None => new_password(name, asks_twice(words)?)?,
        };
        let request = pb::AuthUserAddRequest {
            name: name.to_owned(),
            password,
            options: Some(authpb::UserAddOptions { no_password }),
            ..pb::AuthUserAddRequest::default()
        };
        let added =
            self.ask(|mut services| async move { services.auth.user_add(request).await }).await?;
        self.show(&Done::new(format!("User {name} created"), added.header))
    }

    async fn user_get(&mut self, name: String, detail: bool) -> CommandResult<()> {
        let request = pb::AuthUserGetRequest { name: name.clone() };
        let answer =
            self.ask(|mut services| async move { services.auth.user_get(request).await }).await?;
        if !detail {
            return self.show(&UserShown { name, answer });
        }
        let mut roles = Vec::new();
        for role in &answer.roles {
            roles.push(RoleShown { name: role.clone(), answer: self.role_of(role).await? });
        }
        self.show(&UserDetails { name, roles })
    }

    async fn role_of(&self, role: &str) -> Result<pb::AuthRoleGetResponse, ClientError> {
        let request = pb::AuthRoleGetRequest { role: role.to_owned() };
        self.ask(|mut services| async move { services.auth.role_get(request).await }).await
    }

    pub(super) async fn role(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let (verb, words) = known_verb("role", words)?;
        if verb == "list" {
            let request = pb::AuthRoleListRequest {};
            let listed = self
                .ask(|mut services| async move { services.auth.role_list(request).await })
                .await?;
            return self.show(&listed);
        }
        let role = needed(words, "role", &format!("role {verb} command requires role name"))?;
        match verb {
            "add" => {
                let request = pb::AuthRoleAddRequest { name: role.clone() };
                let added = self
                    .ask(|mut services| async move { services.auth.role_add(request).await })
                    .await?;
                self.show(&Done::new(format!("Role {role} created"), added.header))
            }
            "get" => {
                let answer = self.role_of(&role).await?;
                self.show(&RoleShown { name: role, answer })
            }
            "delete" => {
                let request = pb::AuthRoleDeleteRequest { role: role.clone() };
                let deleted = self
                    .ask(|mut services| async move { services.auth.role_delete(request).await })
                    .await?;
                self.show(&Done::new(format!("Role {role} deleted"), deleted.header))
            }
            "grant-permission" => self.grant_permission(role, words).await,
            "revoke-permission" => self.revoke_permission(role, words).await,
            verb => Err(CommandError::unknown(&format!("role {verb}"))),
        }
    }

    async fn grant_permission(&mut self, role: String, words: &ArgMatches) -> CommandResult<()> {
        let kind = needed(words, "kind", "role grant-permission command requires permission type")?;
        let perm_type = match kind.to_lowercase().as_str() {
            "read" => Type::Read,
            "write" => Type::Write,
            "readwrite" => Type::Readwrite,
            _ => {
                return Err(CommandError::arguments("invalid permission type")
                    .with_hint("`read`, `write` and `readwrite` are the types"));
            }
        };
        let (key, range_end) = range(words)?;
        let perm = authpb::Permission { perm_type: perm_type.into(), key, range_end };
        let request = pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm: Some(perm) };
        let granted = self
            .ask(|mut services| async move { services.auth.role_grant_permission(request).await })
            .await?;
        self.show(&Done::new(format!("Role {role} updated"), granted.header))
    }

    async fn revoke_permission(&mut self, role: String, words: &ArgMatches) -> CommandResult<()> {
        let (key, range_end) = range(words)?;
        // The request has a zero byte for the empty key.
        let first = words.get_one::<String>("first").map_or("", String::as_str);
        let end = String::from_utf8_lossy(&range_end);
        let text = match &*range_end {
            [] => format!("Permission of key {first} is revoked from role {role}"),
            b"\0" => {
                format!("Permission of range [{first}, <open ended> is revoked from role {role}")
            }
            _ => format!("Permission of range [{first}, {end}) is revoked from role {role}"),
        };
        let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
        let revoked = self
            .ask(|mut services| async move { services.auth.role_revoke_permission(request).await })
            .await?;
        self.show(&Done::new(text, revoked.header))
    }
}

fn asks_twice(words: &ArgMatches) -> CommandResult<bool> {
    let asks = is_true("interactive", words.get_one::<String>("interactive").map(String::as_str));
    Ok(asks.map_err(CommandError::arguments)? != Some(false))
}

/// Reads the new password of a user.
fn new_password(name: &str, twice: bool) -> CommandResult<String> {
    let read = |prompt: &str| {
        password::read(prompt).map_err(|error| {
            CommandError::arguments(format_args!("failed to ask password: {error}"))
        })
    };
    let password = read(&format!("Password of {name}: "))?;
    if twice && read(&format!("Type password of {name} again for confirmation: "))? != password {
        return Err(CommandError::arguments("given passwords are different"));
    }
    Ok(password)
}

/// Reads the range of a permission.
fn range(words: &ArgMatches) -> CommandResult<(Vec<u8>, Vec<u8>)> {
    let text = |name| words.get_one::<String>(name).map(|text| text.as_bytes().to_vec());
    let (prefix, from_key) = (words.get_flag("prefix"), words.get_flag("from-key"));
    let key = text("first").unwrap_or_default();
    if key.is_empty() && !prefix && !from_key {
        return Err(CommandError::arguments("a permission needs a key"));
    }
    let key = if key.is_empty() { b"\0".to_vec() } else { key };
    let end = match (text("end"), prefix, from_key) {
        (_, true, true) => {
            return Err(CommandError::arguments(
                "--from-key and --prefix flags are mutually exclusive",
            ));
        }
        (Some(_), true, _) | (Some(_), _, true) => {
            return Err(CommandError::arguments(
                "unexpected endkey argument with --prefix or --from-key flag",
            ));
        }
        (Some(end), false, false) => end,
        (None, true, false) if key == b"\0" => b"\0".to_vec(),
        (None, true, false) => prefix_range(key.clone()).1,
        (None, false, true) => b"\0".to_vec(),
        (None, false, false) => Vec::new(),
    };
    Ok((key, end))
}
