//! Responses about users and roles.

use prost::Message as _;

use crate::v3::keys::prefix_range;
use crate::v3::show::json::{self, Object};
use crate::v3::show::{Fields, Printable, Simple, headed};
use rpc::wire::v3::authpb;
use rpc::wire::v3::authpb::permission::Type;
use rpc::wire::v3::etcdserverpb as pb;

/// A change that needs one line.
#[derive(Debug)]
pub(in crate::v3) struct Done {
    text: String,
    header: Option<pb::ResponseHeader>,
}

impl Done {
    pub(in crate::v3) fn new(text: impl Into<String>, header: Option<pb::ResponseHeader>) -> Self {
        Self { text: text.into(), header }
    }
}

impl Printable for Done {
    fn simple(&self, to: &mut Simple) {
        to.line(&self.text);
    }

    fn header(&self) -> Option<&pb::ResponseHeader> {
        self.header.as_ref()
    }

    fn message(&self) -> Option<Vec<u8>> {
        // All of these responses have the header alone.
        Some(pb::AuthEnableResponse { header: self.header }.encode_to_vec())
    }
}

impl Printable for pb::AuthStatusResponse {
    fn simple(&self, to: &mut Simple) {
        to.line(format!("Authentication Status: {}", self.enabled));
        to.line(format!("AuthRevision: {}", self.auth_revision));
    }

    fn fields(&self, to: &mut Fields) {
        to.header(self.header.as_ref());
        to.value("Enabled", self.enabled);
        to.value("AuthRevision", self.auth_revision);
    }

    fn json(&self) -> String {
        let object = headed(self.header.as_ref()).yes("enabled", self.enabled);
        object.number("authRevision", self.auth_revision).end()
    }

    fn message(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

fn names(to: &mut Fields, field: &str, header: Option<&pb::ResponseHeader>, names: &[String]) {
    to.header(header);
    for name in names {
        to.text(field, name);
    }
}

impl Printable for pb::AuthUserListResponse {
    fn simple(&self, to: &mut Simple) {
        self.users.iter().for_each(|user| to.line(user));
    }

    fn fields(&self, to: &mut Fields) {
        names(to, "User", self.header.as_ref(), &self.users);
    }

    fn json(&self) -> String {
        headed(self.header.as_ref()).list("users", &self.users, |user| json::text(user)).end()
    }

    fn message(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for pb::AuthRoleListResponse {
    fn simple(&self, to: &mut Simple) {
        self.roles.iter().for_each(|role| to.line(role));
    }

    fn fields(&self, to: &mut Fields) {
        names(to, "Role", self.header.as_ref(), &self.roles);
    }

    fn json(&self) -> String {
        headed(self.header.as_ref()).list("roles", &self.roles, |role| json::text(role)).end()
    }

    fn message(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// A user with the names of its roles.
#[derive(Debug)]
pub(in crate::v3) struct UserShown {
    pub(in crate::v3) name: String,
    pub(in crate::v3) answer: pb::AuthUserGetResponse,
}

impl Printable for UserShown {
    fn simple(&self, to: &mut Simple) {
        to.line(format!("User: {}", self.name));
        let words: Vec<_> =
            ["Roles:"].into_iter().chain(self.answer.roles.iter().map(String::as_str)).collect();
        to.line(words.join(" "));
    }

    fn fields(&self, to: &mut Fields) {
        names(to, "Role", self.answer.header.as_ref(), &self.answer.roles);
    }

    fn json(&self) -> String {
        let object = headed(self.answer.header.as_ref());
        object.list("roles", &self.answer.roles, |role| json::text(role)).end()
    }

    fn message(&self) -> Option<Vec<u8>> {
        Some(self.answer.encode_to_vec())
    }
}

/// A role with its permissions.
#[derive(Debug)]
pub(in crate::v3) struct RoleShown {
    pub(in crate::v3) name: String,
    pub(in crate::v3) answer: pb::AuthRoleGetResponse,
}

/// Describes the range of a permission.
fn range(permission: &authpb::Permission) -> String {
    let (key, end) = (&permission.key, &permission.range_end);
    let (first, last) = (String::from_utf8_lossy(key), String::from_utf8_lossy(end));
    if end.is_empty() {
        return first.into_owned();
    }
    let range = match &**end {
        b"\0" => format!("[{first}, <open ended>"),
        _ => format!("[{first}, {last})"),
    };
    let is_prefix = !key.is_empty() && prefix_range(key.clone()).1 == *end;
    if is_prefix { format!("{range} (prefix {first})") } else { range }
}

impl Printable for RoleShown {
    fn simple(&self, to: &mut Simple) {
        to.line(format!("Role {}", self.name));
        let permissions = &self.answer.perm;
        for (title, kind) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
            to.line(title);
            if self.name == "root" && permissions.is_empty() {
                to.line("\t[, <open ended>");
            }
            let allowed = permissions
                .iter()
                .filter(|permission| [kind, Type::Readwrite].contains(&permission.perm_type()));
            allowed.for_each(|permission| to.line(format!("\t{}", range(permission))));
        }
    }

    fn fields(&self, to: &mut Fields) {
        to.header(self.answer.header.as_ref());
        for permission in &self.answer.perm {
            to.value("PermType", permission.perm_type().as_str_name());
            to.text("Key", &permission.key);
            to.text("RangeEnd", &permission.range_end);
        }
    }

    fn json(&self) -> String {
        let permission = |permission: &authpb::Permission| {
            Object::default()
                .number("permType", permission.perm_type)
                .bytes("key", &permission.key)
                .bytes("range_end", &permission.range_end)
                .end()
        };
        headed(self.answer.header.as_ref()).list("perm", &self.answer.perm, permission).end()
    }

    fn message(&self) -> Option<Vec<u8>> {
        Some(self.answer.encode_to_vec())
    }
}

/// A user with the permissions of its roles.
#[derive(Debug)]
pub(in crate::v3) struct UserDetails {
    pub(in crate::v3) name: String,
    pub(in crate::v3) roles: Vec<RoleShown>,
}

impl Printable for UserDetails {
    fn simple(&self, to: &mut Simple) {
        to.line(format!("User: {}", self.name));
        for role in &self.roles {
            to.line("");
            role.simple(to);
        }
    }

    fn fields(&self, to: &mut Fields) {
        self.roles.iter().for_each(|role| role.fields(to));
    }

    fn json(&self) -> String {
        json::list(&self.roles, Printable::json)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v3::show::Format;
    use crate::v3::show::tests::shown;

    fn role(name: &str, permissions: &[(Type, &str, &str)]) -> RoleShown {
        let permission = |(kind, key, end): &(Type, &str, &str)| authpb::Permission {
            perm_type: (*kind).into(),
            key: key.as_bytes().into(),
            range_end: end.as_bytes().into(),
        };
        let perm = permissions.iter().map(permission).collect();
        let answer = pb::AuthRoleGetResponse { perm, ..pb::AuthRoleGetResponse::default() };
        RoleShown { name: name.to_owned(), answer }
    }

    #[test]
    fn permissions_are_shown_as_the_original_shows_them() {
        let ranges = [
            (Type::Read, "a", ""),
            (Type::Readwrite, "b", "c"),
            (Type::Write, "d", "x"),
            (Type::Read, "e", "\0"),
        ];
        assert_eq!(
            shown(Format::Simple, &role("r", &ranges)),
            "Role r\nKV Read:\n\ta\n\t[b, c) (prefix b)\n\t[e, <open ended>\n\
             KV Write:\n\t[b, c) (prefix b)\n\t[d, x)\n"
        );
        assert_eq!(
            shown(Format::Simple, &role("root", &[])),
            "Role root\nKV Read:\n\t[, <open ended>\nKV Write:\n\t[, <open ended>\n"
        );
    }

    #[test]
    fn user_has_its_roles_on_one_line() {
        let answer = pb::AuthUserGetResponse { header: None, roles: vec!["a".into(), "b".into()] };
        let user = UserShown { name: "ann".to_owned(), answer };
        assert_eq!(shown(Format::Simple, &user), "User: ann\nRoles: a b\n");
        assert_eq!(shown(Format::Json, &user), "{\"roles\":[\"a\",\"b\"]}\n");
    }
}
