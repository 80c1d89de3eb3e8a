//! Pulls from a scripted registry, signatures of cosign, and layers that must do no harm.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;

use proptest::prelude::*;
use serde_json::{Value, json};
use tar::EntryType;

use super::oci::Digest;
use super::pull::Puller;
use super::reference::Reference;
use super::store::{Image, Store};
use super::trust::{Key, Keys};
use super::unpack::unpack;
use super::{archive, cosign};
use crate::config::{Config, Insecure};
use crate::error::Result;
use crate::files;
use crate::pod::folder::PodFolder;
use base::cli::output::Output;
use base::http::proxy::Proxies;
use base::http::scripted::{Reply, ScriptedServer};
use base::net::MemoryNet;
use base::tasks::Tasks;
use base::url::Origin;

const CONFIG: &str = r#"{"os":"linux","config":{"Cmd":["a"],"Env":null}}"#;

/// Returns a tar file. An entry is a name, and a content or the target of a link.
fn tar(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (kind, name, text) in entries {
        let mut header = tar::Header::new_gnu();
        let content = if *kind == EntryType::Regular { text.as_bytes() } else { &[] };
        // The library would refuse `..`.
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_link_name_literal(if content.is_empty() { text } else { "" }).unwrap();
        header.set_entry_type(*kind);
        header.set_size(content.len() as u64);
        header.set_mode(0o4750);
        header.set_mtime(7);
        header.set_uid(rustix::process::getuid().as_raw().into());
        header.set_gid(rustix::process::getgid().as_raw().into());
        header.set_cksum();
        builder.append(&header, content).unwrap();
    }
    builder.into_inner().unwrap()
}

fn layer() -> String {
    String::from_utf8(tar(&[(EntryType::Regular, "bin/a", "text")])).unwrap()
}

/// Returns the answers with the manifest and the config, and then these.
fn image_and(more: impl IntoIterator<Item = Reply>) -> Vec<Reply> {
    let entry =
        |text: &str| json!({"mediaType": "a.tar", "digest": Digest::of(text), "size": text.len()});
    let manifest = json!({"config": entry(CONFIG), "layers": [entry(&layer())]});
    [Reply::ok(&manifest.to_string()), Reply::ok(CONFIG)].into_iter().chain(more).collect()
}

/// Returns the headers of the layer with its first bytes.
fn beginning(bytes: usize) -> String {
    format!("HTTP/1.1 200 X\r\nContent-Length: {}\r\n\r\n{}", layer().len(), &layer()[..bytes])
}

/// A store with the password `ann:pw` for its mirror at 10.0.0.1.
struct Site {
    dir: tempfile::TempDir,
    keys: Keys,
}

impl Site {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let credentials = json!({"user": "ann", "password": "pw"});
        let auth = json!({"rktKind": "dockerAuth", "registries": ["10.0.0.1"], "credentials": credentials});
        let mirror = json!({"rktKind": "mirrors", "registries": ["10.0.0.9"], "mirrors": ["http://10.0.0.1"]});
        for (folder, file) in [("auth.d", auth), ("mirrors.d", mirror)] {
            files::make_folder(&dir.path().join(folder), 0o700).unwrap();
            files::write(&dir.path().join(folder).join("a.json"), file.to_string()).unwrap();
        }
        Self { dir, keys: Keys::default() }
    }

    fn config(&self) -> Config {
        let dir = self.dir.path().join("data");
        let folders = vec![self.dir.path().to_owned()];
        Config { dir, folders, insecure: vec![Insecure::Image], ..Config::default() }
    }

    /// Pulls from servers at 10.0.0.1 and up. Returns the image or the mirror's failure, and the requests to each.
    async fn pull<const N: usize>(
        &self,
        scripts: [Vec<Reply>; N],
    ) -> (Result<Image, String>, Vec<Vec<String>>) {
        let net = MemoryNet::default();
        let tasks = Tasks::default();
        let mut servers = Vec::new();
        for (number, replies) in (1..).zip(scripts) {
            servers.push(
                ScriptedServer::start(
                    &net,
                    &Origin::tcp(format!("10.0.0.{number}"), 80),
                    &tasks,
                    replies,
                )
                .await,
            );
        }
        let config = self.config();
        let (mut output, kept) = Output::kept();
        let store = Store::open(&config.dir).unwrap();
        let client = Puller {
            config: &config,
            store: &store,
            net: Arc::new(net),
            proxies: Proxies::default(),
        };
        let pulled =
            client.pull(&Reference::parse("10.0.0.9/a").unwrap(), &self.keys, &mut output).await;
        (pulled.map_err(|_| kept.err()), servers.iter().map(ScriptedServer::requests).collect())
    }
}

#[tokio::test(start_paused = true)]
async fn password_goes_to_the_login_and_to_no_server_of_blobs() {
    let challenge = |host| {
        Reply::status(
            401,
            &format!(
                "WWW-Authenticate: Bearer scope=\"a,b\",realm=\"http://{host}/t\", service=s\r\n"
            ),
            "",
        )
    };
    let redirect = || Reply::status(307, "Location: http://10.0.0.3/blob\r\n", "");
    let registry = [vec![challenge("10.0.0.2")], image_and([redirect(), redirect()])].concat();
    let login = vec![Reply::ok(r#"{"access_token":"one"}"#), Reply::ok(r#"{"token":"two"}"#)];
    let (pulled, requests) =
        Site::new().pull([registry, login, vec![challenge("10.0.0.3"), Reply::ok(&layer())]]).await;
    pulled.unwrap();
    assert!(
        requests[0][1].contains("Bearer one") && requests[0][4].contains("Bearer two"),
        "{requests:?}"
    );
    assert!(
        requests[1][0].starts_with("GET /t?service=s&scope=repository%3Aa%3Apull ")
            && requests[1][0].contains("Basic YW5uOnB3")
    );
    assert!(!requests[2].concat().contains("authorization"), "{requests:?}");
}

#[tokio::test(start_paused = true)]
async fn stalled_download_ends_and_the_next_one_resumes_it() {
    let site = Site::new();
    let (pulled, _) = site.pull([image_and(vec![Reply::Raw(beginning(600)); 3])]).await;
    assert!(
        pulled
            .unwrap_err()
            .ends_with("`http://10.0.0.1` has stalled: it has sent less than 1 KiB in 30 s\n")
    );
    assert_eq!(Store::at(&site.config().dir).images().unwrap(), []);
    let (pulled, requests) =
        site.pull([image_and([Reply::status(206, "", &layer()[600..])])]).await;
    assert!(requests[0][2].contains("range: bytes=600-"), "{requests:?}");
    let folder = Store::at(&site.config().dir).layer(pulled.unwrap().layers[0]);
    assert_eq!(fs::read(folder.join("bin/a")).unwrap(), b"text");
    let (pulled, requests) = site.pull([image_and([])]).await;
    assert!(pulled.is_ok() && requests[0].len() == 2, "a stored layer is not asked for");
}

#[tokio::test(start_paused = true)]
async fn damaged_beginning_is_fetched_again() {
    let site = Site::new();
    let cut = Reply::RawLast(beginning(600).replace("text", "oops"));
    assert!(site.pull([image_and(vec![cut; 3])]).await.0.is_err());
    let rest = Reply::status(206, "", &layer()[600..]);
    site.pull([image_and([rest, Reply::ok(&layer())])]).await.0.unwrap();
}

#[tokio::test(start_paused = true)]
async fn busy_registry_is_waited_for_but_not_for_ever() {
    let busy = Reply::status(429, "Retry-After: 20\r\n", "");
    let start = tokio::time::Instant::now();
    Site::new()
        .pull([[vec![busy.clone()], image_and([Reply::ok(&layer())])].concat()])
        .await
        .0
        .unwrap();
    assert!(start.elapsed().as_secs() >= 20);
    let failure = Site::new().pull([vec![busy; 4]]).await.0.unwrap_err();
    assert!(
        failure.starts_with(
            "mirror http://10.0.0.1: http://10.0.0.1 answers 429 Too Many Requests\nhint:"
        ),
        "{failure}"
    );
}

#[tokio::test(start_paused = true)]
async fn pull_survives_one_error_at_each_step() {
    let offers =
        "WWW-Authenticate: Negotiate\r\nWWW-Authenticate: Bearer realm=\"http://10.0.0.2/t\"\r\n";
    for error in
        [Reply::status(503, "", ""), Reply::status(408, "", ""), Reply::RawLast(beginning(0))]
    {
        let steps =
            image_and([Reply::ok(&layer())]).into_iter().flat_map(|reply| [error.clone(), reply]);
        let registry = vec![Reply::status(401, offers, ""); 2].into_iter().chain(steps).collect();
        let login = vec![error, Reply::ok(r#"{"token":"t"}"#)];
        Site::new().pull([registry, login]).await.0.unwrap();
    }
}

#[test]
fn stalled_pull_does_not_block_another_of_the_same_layer() {
    let site = Site::new();
    let store = Store::open(&site.config().dir).unwrap();
    let digest = Digest::of(layer());
    let [stalled, healthy] = [(); 2].map(|()| store.claim(digest).unwrap().unwrap());
    for claim in [healthy, stalled] {
        fs::write(claim.blob(), layer()).unwrap();
        claim.finish(Ok(())).unwrap();
        assert_eq!(fs::read(store.layer(digest).join("bin/a")).unwrap(), b"text");
    }
}

fn recorded(name: &str) -> String {
    let all: Value =
        serde_json::from_str(include_str!("../../../testbed/golden/cosign.json")).unwrap();
    all[name].as_str().unwrap().to_owned()
}

fn keys() -> Keys {
    Keys(vec![Key::parse(recorded("key").replace('\n', "\r\n").as_bytes()).unwrap()])
}

#[tokio::test(start_paused = true)]
async fn signatures_of_cosign_are_found_in_both_forms() {
    let ok = |name| Reply::ok(&recorded(name));
    let absent = || Reply::status(404, "", "");
    // The registry lacks the config, which is asked for only after the signature.
    for (replies, end) in [
        (vec![ok("signatures"), absent(), absent(), ok("payload")], "does not have sha256:080f"),
        (
            vec![absent(), absent(), ok("referrers"), ok("referrer"), ok("bundle")],
            "does not have sha256:080f",
        ),
        (
            vec![absent(), ok("referrers"), ok("referrer"), ok("bundle")],
            "does not have sha256:080f",
        ),
        (vec![absent(), absent(), absent()], "must be signed by the trusted key"),
    ] {
        let site = Site { keys: keys(), ..Site::new() };
        let failure = site
            .pull([[vec![ok("manifest")], replies, vec![absent()]].concat()])
            .await
            .0
            .unwrap_err();
        assert!(failure.contains(end), "{failure}");
    }
}

#[test]
fn signature_counts_only_for_its_own_statement() {
    let signed = Digest::of(recorded("manifest"));
    let other = Digest::of("other");
    let signatures: Value = serde_json::from_str(&recorded("signatures")).unwrap();
    let signature = signatures["layers"][0]["annotations"]["dev.cosignproject.cosign/signature"]
        .as_str()
        .unwrap();
    let of_payload = |digest, payload: String| {
        cosign::of_payload(&keys(), digest, payload.as_bytes(), signature)
    };
    let of_bundle = |digest, name| cosign::of_bundle(&keys(), digest, recorded(name).as_bytes());
    assert!(
        of_payload(signed, recorded("payload")).is_some() && of_bundle(signed, "bundle").is_some()
    );
    assert_eq!(of_payload(other, recorded("payload")), None);
    assert_eq!(of_payload(other, recorded("payload").replace(&signed.hex(), &other.hex())), None);
    assert_eq!((of_bundle(other, "bundle"), of_bundle(signed, "attestation")), (None, None));
}

#[test]
fn key_covers_whole_parts_of_a_name_and_pgp_is_an_error() {
    let site = Site::new();
    let add = |prefix, key: &str| {
        let folder = site.dir.path().join(super::trust::folder(Some(prefix)).unwrap());
        files::make_folder(&folder, 0o700)
            .and_then(|()| files::write(&folder.join("key"), key))
            .unwrap();
    };
    add("example.com/team", &recorded("key"));
    add("docker.io/library", &recorded("key"));
    add("old.example", "-----BEGIN PGP PUBLIC KEY BLOCK-----");
    let by_hand = site.dir.path().join("trustedkeys/prefix.d/coreos");
    files::make_folder(&by_hand, 0o700)
        .and_then(|()| files::write(&by_hand.join("key"), recorded("key")))
        .unwrap();
    let is_free = |name| {
        Keys::of(&site.config(), &Reference::parse(name).unwrap()).map(|keys| keys.is_empty())
    };
    assert_eq!(
        ["example.com/team/a/b", "EXAMPLE.com/team", "busybox", "example.com/teams"]
            .map(|name| is_free(name).unwrap()),
        [false, false, false, true]
    );
    assert!(!is_free("coreos/example").unwrap());
    assert!(is_free("old.example/a").unwrap_err().report().contains("PGP key"));
}

#[tokio::test(start_paused = true)]
async fn exported_image_is_imported_and_swept() {
    let site = Site::new();
    let other = Site::new();
    let image = site.pull([image_and([Reply::ok(&layer())])]).await.0.unwrap();
    let file = site.dir.path().join("a.tar");
    let dir = other.config().dir;
    archive::export(&Store::at(&site.config().dir), &image, fs::File::create(&file).unwrap())
        .unwrap();
    let imported =
        archive::import(&other.config(), &Store::open(&dir).unwrap(), &file, None).unwrap();
    assert_eq!(imported.id(), image.id());
    Store::at(&dir).remove(&imported).unwrap();
    for (of_pods, stays) in [(vec![imported], true), (Vec::new(), false)] {
        Store::sweep(&dir, || Ok(of_pods)).unwrap();
        assert_eq!(Store::at(&dir).has_layer(image.layers[0]), stays);
    }
}

#[tokio::test(start_paused = true)]
async fn prune_keeps_an_image_that_was_just_replaced_or_used() {
    let site = Site::new();
    let image = site.pull([image_and([Reply::ok(&layer())])]).await.0.unwrap();
    let dir = site.config().dir;
    let mut earlier = image.clone();
    earlier.manifest = Digest::of("earlier");
    Store::prune(&dir, &earlier, || Ok(Vec::new())).unwrap_err();
    Store::prune(&dir, &image, || Ok(vec![image.clone()])).unwrap_err();
    assert_eq!(Store::at(&dir).images().unwrap().len(), 1);
    Store::prune(&dir, &image, || Ok(Vec::new())).unwrap();
    assert!(!Store::at(&dir).has_layer(image.layers[0]));
}

#[tokio::test(start_paused = true)]
async fn sweep_removes_the_unfinished_files_of_a_killed_pull() {
    let site = Site::new();
    let image = site.pull([image_and([Reply::ok(&layer())])]).await.0.unwrap();
    let dir = site.config().dir;
    let left = ["images", "blobs", "tmp"].map(|folder| dir.join(folder).join(".a.7-0.new"));
    for path in &left {
        fs::write(path, "{").unwrap();
    }
    Store::sweep(&dir, || Ok(Vec::new())).unwrap();
    assert_eq!(left.map(|path| path.exists()), [false; 3]);
    assert_eq!(Store::at(&dir).images().unwrap(), [image]);
}

#[test]
fn files_of_the_owner_are_not_garbage() {
    let dir = tempfile::tempdir().unwrap();
    let paths = ["tmp/notes", "blobs/photos", "images/.git", "pods/mine", "tmp/file-7"]
        .map(|name| dir.path().join(name));
    for path in &paths {
        fs::create_dir_all(path).unwrap();
    }
    Store::sweep(dir.path(), || Ok(Vec::new())).unwrap();
    assert_eq!(paths.map(|path| path.exists()), [true, true, true, true, false]);
    assert!(PodFolder::all(dir.path()).unwrap().is_empty());
}

#[test]
fn layer_keeps_modes_times_and_links() {
    let dir = tempfile::tempdir().unwrap();
    let entries = [
        (EntryType::Directory, "./run/", ""),
        (EntryType::Symlink, "var/run", "/run"),
        (EntryType::Regular, "var/run/a", "old"),
        (EntryType::Regular, "/run/a", "new"),
        (EntryType::Link, "b", "./run/a"),
        (EntryType::Block, "disk", ""),
    ];
    unpack(&*tar(&entries), dir.path()).unwrap();
    let file = dir.path().join("b").metadata().unwrap();
    let folder = dir.path().join("run").metadata().unwrap();
    assert_eq!(
        (file.nlink(), file.permissions().mode() & 0o7777, file.mtime(), folder.mtime()),
        (2, 0o4750, 7, 7)
    );
    assert_eq!(fs::read(dir.path().join("b")).unwrap(), b"new");
    assert!(!dir.path().join("disk").exists());
}

#[test]
fn unusual_layers_unpack_as_under_podman() {
    let dir = tempfile::tempdir().unwrap();
    let bytes = tar(&[
        (EntryType::Char, "null", ""),
        (EntryType::Link, "same", "./null"),
        (EntryType::Regular, ".wh..wh.plnk/1", &"a".repeat(2 << 20)),
        (EntryType::Regular, "www/../file", "last"),
    ]);
    let without_padding = &bytes[..=bytes.iter().rposition(|byte| *byte != 0).unwrap()];
    unpack(without_padding, dir.path()).unwrap();
    assert_eq!(base::directory::list(dir.path()).unwrap(), [dir.path().join("file")]);
    assert_eq!(fs::read(dir.path().join("file")).unwrap(), b"last");
}

#[test]
fn entry_without_a_type_is_a_directory_by_its_slash() {
    let dir = tempfile::tempdir().unwrap();
    let bytes = tar(&[(EntryType::Regular, "bin/", "")]);
    let mut header = tar::Header::from_byte_slice(&bytes[..512]).clone();
    header.as_old_mut().linkflag = [0];
    header.set_cksum();
    unpack(&header.as_bytes()[..], dir.path()).unwrap();
    assert!(dir.path().join("bin").is_dir());
}

/// Returns a layer whose second entry has line feeds in its PAX records.
fn layer_with_pax() -> Vec<u8> {
    let mut builder = tar::Builder::new(layer().as_bytes()[..1024].to_vec());
    let records = [("SCHILY.xattr.user.a", &b"\n\0\n"[..]), ("path", b"two\nlines")];
    builder.append_pax_extensions(records).unwrap();
    [builder.get_ref(), layer().as_bytes()].concat()
}

#[test]
fn pax_values_may_have_line_feeds() {
    let dir = tempfile::tempdir().unwrap();
    let mut value = [0; 8];
    unpack(&*layer_with_pax(), dir.path()).unwrap();
    let length = rustix::fs::getxattr(dir.path().join("two\nlines"), "user.a", &mut value).unwrap();
    assert_eq!(&value[..length], b"\n\0\n");
}

#[test]
fn sparse_file_gets_its_name_and_its_holes() {
    let unpacked = |map: &str| {
        let dir = tempfile::tempdir().unwrap();
        let mut builder = tar::Builder::new(Vec::new());
        let records = [
            ("GNU.sparse.major", &b"1"[..]),
            ("GNU.sparse.name", b"log"),
            ("GNU.sparse.realsize", b"8"),
        ];
        builder.append_pax_extensions(records).unwrap();
        let entry =
            tar(&[(EntryType::Regular, "GNUSparseFile.0/log", &format!("{map:\0<512}abc"))]);
        unpack(&*[&builder.get_ref()[..], &entry].concat(), dir.path()).ok()?;
        Some(fs::read_to_string(dir.path().join("log")).unwrap())
    };
    assert_eq!(unpacked("2\n1\n2\n5\n1\n").unwrap(), "\0ab\0\0c\0\0");
    for map in ["1\n7\n3\n", "1\n0\n4\n", "99999999999\n", "x\n"] {
        assert_eq!(unpacked(map), None, "{map}");
    }
}

#[test]
fn cut_layer_and_endless_name_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let refusal = |bytes: &[u8]| unpack(bytes, dir.path()).unwrap_err().report();
    assert_eq!(refusal(&layer().as_bytes()[..514]), "`bin/a`: the layer ends within it");
    let mut builder = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(0);
    builder.append_data(&mut header, "a".repeat(2 << 20), &[][..]).unwrap();
    assert_eq!(
        refusal(&builder.into_inner().unwrap()),
        "cannot read it: a header has more than 1 MiB"
    );
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1), cases: 300, ..Default::default()
    })]

    #[test]
    fn no_layer_changes_a_file_outside(entries in prop::collection::vec(
        (0..4_usize, "(a|b|a/b|a/b/f|a/f|b/f|f|a/.wh.f|a/.wh...|\\.)",
         "(a|f|a/f|b/f|\\.\\.|\\.\\./f|\\.\\./\\.\\.|@|@/f)"),
        1..6,
    )) {
        let dir = tempfile::tempdir().unwrap();
        let outside = dir.path().join("f");
        let root = dir.path().join("root");
        fs::write(&outside, "kept").and_then(|()| fs::create_dir(&root)).unwrap();
        let state = |path: &Path|
            path.metadata().map(|file| (file.mode(), file.mtime(), file.nlink(), file.len())).unwrap();
        let before = (state(&outside), state(dir.path()));
        let kinds = [EntryType::Regular, EntryType::Directory, EntryType::Symlink, EntryType::Link];
        let texts: Vec<_> =
            entries.iter().map(|(_, _, text)| text.replace('@', dir.path().to_str().unwrap())).collect();
        let entries: Vec<_> =
            entries.iter().zip(&texts).map(|((kind, name, _), text)| (kinds[*kind], &**name, &**text)).collect();
        unpack(&*tar(&entries), &root).ok();
        prop_assert_eq!(before, (state(&outside), state(dir.path())));
        prop_assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }
}
