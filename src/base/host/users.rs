//! Parser for `/etc/passwd` and `/etc/group`. Pure.

use crate::host::User;

/// Finds a user by name in the text of `/etc/passwd`. Invalid lines are skipped.
pub fn user_in(passwd: &str, name: &str) -> Option<User> {
    passwd.lines().filter_map(user_of).find(|user| user.name == name)
}

/// Finds the first user with an id in the text of `/etc/passwd`.
pub fn user_by_id_in(passwd: &str, uid: u32) -> Option<User> {
    passwd.lines().filter_map(user_of).find(|user| user.uid == uid)
}

/// Finds the id of a group in the text of `/etc/group`.
pub fn group_in(group: &str, name: &str) -> Option<u32> {
    let entry = |line: &str| {
        let mut fields = line.split(':');
        let (found, _, gid) = (fields.next()?, fields.next()?, fields.next()?);
        (found == name).then(|| gid.parse().ok())?
    };
    group.lines().find_map(entry)
}

/// Finds the name of the first group with an id in the text of `/etc/group`.
pub fn group_name_in(group: &str, gid: u32) -> Option<String> {
    let entry = |line: &str| {
        let fields: Vec<&str> = line.split(':').collect();
        let [name, _, number, ..] = fields[..] else { return None };
        (number.parse() == Ok(gid)).then(|| name.to_owned())
    };
    group.lines().find_map(entry)
}

fn user_of(line: &str) -> Option<User> {
    let fields: Vec<&str> = line.split(':').collect();
    let [name, _, uid, gid, _, home, _] = fields[..] else { return None };
    if name.is_empty() || name.starts_with('#') {
        return None;
    }
    let (uid, gid) = (uid.parse().ok()?, gid.parse().ok()?);
    Some(User { name: name.to_owned(), uid, gid, home: home.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/bash\n# a comment\nbad:x:no:0::/:/bin/sh\n\
        short:x:1:1\n\ncore:x:500:501:CoreOS Admin:/home/core:/bin/bash\ncore:x:7:7::/:/\n";

    #[test]
    fn first_line_of_a_user_wins() {
        let core = user_in(PASSWD, "core").unwrap();
        assert_eq!((core.uid, core.gid, core.home.to_str()), (500, 501, Some("/home/core")));
        assert_eq!(user_by_id_in(PASSWD, 500), Some(core));
        assert_eq!(user_by_id_in(PASSWD, 501), None);
    }

    #[test]
    fn invalid_lines_are_skipped() {
        for name in ["bad", "short", "# a comment", "", "nobody"] {
            assert_eq!(user_in(PASSWD, name), None, "{name}");
        }
    }

    #[test]
    fn group_is_found_by_name() {
        let group = "root:x:0:\nbad\ndocker:x:233:core,other\nodd:x:many:\n";
        assert_eq!(group_in(group, "docker"), Some(233));
        assert_eq!(group_in(group, "odd"), None);
        assert_eq!(group_in(group, "core"), None);
        assert_eq!(group_name_in(group, 233).as_deref(), Some("docker"));
        assert_eq!(group_name_in(group, 1), None);
    }
}
