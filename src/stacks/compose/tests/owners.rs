//! Owners and modes of the user's files.

use super::*;

const FILE: &str = "services: {a: {image: a, volumes: [./empty:/e, ./data:/d, './conf:/c:ro']}}";

/// Checkout of a user. A path that ends with `/` is an empty directory.
struct Checkout {
    files: BTreeMap<String, Vec<u8>>,
    uid: u32,
    umask: u32,
    special: Vec<(&'static str, Access)>,
}

impl Files for Checkout {
    fn look(&self, path: &str) -> io::Result<Found> {
        let is_empty = self.files.contains_key(&format!("{path}/"));
        if is_empty { Ok(Found::Directory(BTreeSet::new())) } else { self.files.look(path) }
    }

    fn access(&self, path: &str) -> Option<Access> {
        let mode = match self.look(path).ok()? {
            Found::Missing => return None,
            Found::File { .. } => 0o666,
            Found::Directory(_) => 0o777,
        };
        let special = self.special.iter().find(|(name, _)| path == format!("/shop/{name}"));
        Some(
            special
                .map_or(Access { uid: self.uid, gid: self.uid, mode: mode & !self.umask }, |it| {
                    it.1
                }),
        )
    }
}

impl Checkout {
    fn of(uid: u32, umask: u32) -> Self {
        let files = [
            ("c.yaml", FILE),
            ("empty/", ""),
            ("data/a b", ""),
            ("data/key", ""),
            ("conf/key", ""),
        ];
        let files = files.map(|(name, text)| (format!("/shop/{name}"), text.into())).into();
        Self { files, uid, umask, special: Vec::new() }
    }

    fn translate(&self, known: &Known) -> Stack {
        translate(
            &Request { paths: vec!["/shop/c.yaml".to_owned()], ..Request::default() },
            known,
            self,
        )
    }
}

/// Returns the mode of a file in the archive of the only service.
fn archived_mode(stack: &Stack, name: &str) -> u32 {
    use base64::Engine as _;

    let lines = stack.services[0].file.values("Service", "StandardInputData");
    let bytes: Vec<_> = lines
        .flat_map(|line| base64::engine::general_purpose::STANDARD.decode(line).unwrap())
        .collect();
    let mut archive = tar::Archive::new(&bytes[..]);
    let entry = archive
        .entries()
        .unwrap()
        .map(Result::unwrap)
        .find(|it| *it.path_bytes() == *name.as_bytes());
    entry.unwrap().header().mode().unwrap()
}

#[test]
fn files_keep_their_owner_and_mode() {
    let access = |uid, mode| Access { uid, gid: 7, mode };
    let special = vec![
        ("empty", access(2000, 0o770)),
        ("data/a b", access(33, 0o600)),
        ("conf/key", access(999, 0o600)),
    ];
    let stack = Checkout { special, ..Checkout::of(1000, 0o002) }.translate(&Known::default());
    has_all(
        &texts(&stack)[0],
        &[
            "/var/lib/fleet/data/shop/empty 2000 7 770\n",
            "chown -h -R 1000:1000 %t/%p-%i/1\nExecStartPre=/usr/bin/chown -h 33:7 \"%t/%p-%i/1/a b\"\n\
             ExecStartPre=/usr/bin/chmod 600 \"%t/%p-%i/1/a b\"\nExecStartPre=/usr/bin/flock",
            "chown -h 999:7 %t/%p-%i/2/key\n",
        ],
    );
    assert_eq!(archived_mode(&stack, "2/key"), 0o600);
}

#[test]
fn second_user_restarts_nothing() {
    let first = Checkout::of(1000, 0o002).translate(&Known::default());
    let mut without_empty = Checkout::of(1001, 0o022);
    without_empty.files.remove("/shop/empty/");

    for other in [Checkout::of(0, 0o022), Checkout::of(1001, 0o077), without_empty] {
        assert_eq!(texts(&other.translate(&after(&first))), texts(&first));
    }

    let mut changed = Checkout::of(1001, 0o022);
    changed.files.insert("/shop/conf/more".to_owned(), Vec::new());
    has_all(&texts(&changed.translate(&after(&first)))[0], &["-R 1001:1001"]);
}

#[test]
fn refusal_of_existing_data_names_the_import() {
    let files = [
        ("c.yaml", "services: {a: {image: a, volumes: [./db:/db]}}"),
        ("db/table", &"x".repeat(FILE_BYTES_MAX)),
    ];
    let refusals = stack_of(Request::default(), &files).notes.refusals;
    has_all(
        &refusals.first().unwrap().text,
        &["`corebox data import /var/lib/fleet/data/shop/db`"],
    );
}
