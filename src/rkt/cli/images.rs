//! `fetch`, `image` and `trust`.

use std::fs::File;
use std::io::{self, BufRead as _, Read as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, Command, value_parser};
use serde_json::{Value, json};

use super::rkt::{Invocation, duration, option, switch, unsupported};
use super::show::{self, ago, date};
use crate::config::Insecure;
use crate::error::{Cannot as _, Result, failure};
use crate::files::{self, DOCUMENT_BYTES_MAX};
use crate::image::store::{Image, Store};
use crate::image::trust::{self, Key};
use crate::image::{self, Policy, archive};
use crate::unused_images::{sweep, without_pod};
use base::board::Board;
use base::cli::runtime::on_this_thread;
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::durable_file::{self, Attributes};
use base::file_error::failed;
use base::http::proxy::Proxies;
use base::http::web::{WebClient, WebRequest, redacted};
use base::net::TokioNet;

/// Columns of `image list`, by their names in flags. The last one is shown only if it is asked for.
const FIELDS: [(&str, &str); 6] = [
    ("id", "ID"),
    ("name", "NAME"),
    ("size", "SIZE"),
    ("importtime", "IMPORT TIME"),
    ("lastused", "LAST USED"),
    ("digest", "DIGEST"),
];
const KEY_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn commands() -> [Command; 3] {
    let image = Arg::new("image").value_name("IMAGE").required(true).help("Name or id");
    let images = image.clone().num_args(1..);
    let fields = |name, help| {
        option(name, "LIST", help)
            .value_delimiter(',')
            .ignore_case(true)
            .value_parser(FIELDS.map(|(name, _)| name))
    };
    let of_images = [
        Command::new("list").about("List the images").args(show::flags()).args([
            fields("fields", "Columns").default_value("id,name,size,importtime,lastused"),
            fields("sort", "Columns to sort by").default_value("importtime"),
            option("order", "ORDER", "Direction")
                .value_parser(["asc", "desc"])
                .default_value("asc"),
        ]),
        Command::new("rm").about("Remove images. Their pods keep what they need").arg(&images),
        Command::new("gc")
            .about("Remove the images that no pod has used lately, and partial downloads")
            .arg(duration(
                "grace-period",
                "24h",
                "Time for which an image stays after its last use",
            )),
        Command::new("export")
            .about("Write an image as a tar file, for `rkt fetch` and `docker load`")
            .args([
                image.clone(),
                Arg::new("file").value_name("FILE").required(true).help("File to create"),
                switch("overwrite", "Replace the file"),
            ]),
        Command::new("cat-manifest")
            .about("Print the settings of an image")
            .args([image, switch("pretty-print", "Indent them").default_value("true")]),
    ];
    let sources =
        "[docker://]HOST/REPOSITORY:TAG or @DIGEST, an OCI layout, or a `docker save` archive";
    [
        Command::new("fetch")
            .about("Fetch images into the store, and print their ids")
            .args([images.help(sources), switch("full", "Print whole ids")])
            .args(policy("update")),
        Command::new("image")
            .about("Manage the image store")
            .subcommand_required(true)
            .subcommands(of_images)
            .subcommands(["extract", "render", "verify"].map(unsupported)),
        Command::new("trust").about("Require that images are signed with a cosign key").args([
            option("prefix", "PREFIX", "Host and path of the images")
                .required_unless_present("root"),
            switch("root", "Require it for all images").conflicts_with("prefix"),
            switch("skip-fingerprint-review", "Do not ask"),
            switch("insecure-allow-http", "Fetch the key without TLS"),
            Arg::new("key").value_name("KEY").help("File or URL of the public key"),
        ]),
    ]
}

pub(super) fn policy(default: &'static str) -> [Arg; 3] {
    let policy =
        option("pull-policy", "POLICY", "Source of the images").value_parser(value_parser!(Policy));
    // Older versions of rkt had these.
    [
        policy.default_value(default),
        switch("store-only", "").hide(true),
        switch("no-store", "").hide(true),
    ]
}

/// Returns an image, and `true` if it was fetched now.
pub(super) fn find(call: &mut Invocation<'_>, store: &Store, word: &str) -> Result<(Image, bool)> {
    let policy = match (call.is_on("store-only"), call.is_on("no-store")) {
        (true, _) => Policy::Never,
        (_, true) => Policy::Update,
        _ => call.matches.get_one("pull-policy").copied().unwrap_or(Policy::New),
    };
    image::find(&call.config, store, word, policy, &mut call.output)
}

pub(super) fn fetch(call: &mut Invocation<'_>) -> Result<()> {
    let store = Store::open(&call.config.dir)?;
    for word in call.texts("image") {
        let (image, _) = find(call, &store, &word)?;
        store.mark_used(&image);
        let length = if call.is_on("full") { 71 } else { 39 };
        call.output.line(&image.id()[..length]);
    }
    Ok(())
}

pub(super) fn list(call: &mut Invocation<'_>) -> Result<()> {
    let store = Store::at(&call.config.dir);
    let mut images: Vec<_> = store
        .images()?
        .into_iter()
        .map(|image| (store.last_use(&image).as_nanos(), image))
        .collect();
    let is_full = call.is_on("full");
    let now = SystemClock.now();
    let time = |nanos| if is_full { date(nanos) } else { ago(Timestamp::from_nanos(nanos), now) };
    // The number decides the order, and then the text.
    let value = |(used, image): &(u64, Image), column: &str| match &*column.to_lowercase() {
        "id" => (0, if is_full { image.id() } else { show::short_id(image) }),
        "name" => (0, image.name.clone()),
        "size" => {
            (image.size, if is_full { image.size.to_string() } else { show::size(image.size) })
        }
        "importtime" => (image.imported, time(image.imported)),
        "lastused" => (*used, time(*used)),
        _ => (0, image.digest.to_string()),
    };
    let fields = call.texts("fields");
    let sort = call.texts("sort");
    images.sort_by_cached_key(|image| {
        sort.iter().map(|field| value(image, field)).collect::<Vec<_>>()
    });
    if call.text("order") == Some("desc") {
        images.reverse();
    }
    let describe = |(used, image): &(u64, Image)| {
        json!({
            "id": image.id(), "name": image.name, "import_time": image.imported, "last_used_time": used,
            "size": image.size, "digest": image.digest,
        })
    };
    if !show::json(call, || images.iter().map(describe).collect()) {
        let title = |field: &String| {
            FIELDS
                .iter()
                .filter(|(name, _)| name.eq_ignore_ascii_case(field))
                .map(|(_, title)| *title)
                .collect()
        };
        let rows =
            images.iter().map(|image| fields.iter().map(|field| value(image, field).1).collect());
        show::table(
            call,
            &[fields.iter().map(title).collect()].into_iter().chain(rows).collect::<Vec<_>>(),
        );
    }
    Ok(())
}

pub(super) fn remove(call: &mut Invocation<'_>) -> Result<()> {
    let store = Store::at(&call.config.dir);
    let mut found = Vec::new();
    let mut failures = Vec::new();
    for word in call.texts("image") {
        match store.get(&word) {
            Ok(image) if found.contains(&image) => {}
            Ok(image) => found.push(image),
            Err(failure) => failures.push(failure),
        }
    }
    discard(call, &found)?;
    if !found.is_empty() {
        call.output.complain(format_args!("rm: {} image(s) successfully removed", found.len()));
    }
    let last = failures.pop();
    for failure in failures {
        call.output.complain(failure.within("rm").report());
    }
    last.map_or(Ok(()), Err)
}

pub(super) fn collect(call: &mut Invocation<'_>) -> Result<()> {
    let store = Store::at(&call.config.dir);
    let now = SystemClock.now();
    let mut images = without_pod(&call.config.dir)?;
    images.retain(|image| now.since(store.last_use(image)) >= call.duration("grace-period"));
    discard(call, &images)
}

fn discard(call: &mut Invocation<'_>, images: &[Image]) -> Result<()> {
    let dir = &call.config.dir;
    for image in images {
        Store::at(dir).remove(image)?;
        call.output.line(format_args!("successfully removed aci for image: {:?}", image.id()));
    }
    sweep(dir)
}

pub(super) fn export(call: &mut Invocation<'_>) -> Result<()> {
    let store = Store::at(&call.config.dir);
    let image = store.get(call.text("image").unwrap_or_default())?;
    let path = Path::new(call.text("file").unwrap_or_default());
    if path.extension().is_some_and(|end| end == "aci") {
        return Err(failure!("ACI images are not supported")
            .with_hint("name a `.tar` file, which gets an OCI image"));
    }
    // A pipe or a device is not replaced.
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        let file = File::options().write(true).open(path).map_err(failed("open", path))?;
        return archive::export(&store, &image, file);
    }
    if path.exists() && !call.is_on("overwrite") {
        return Err(failure!("`{}` exists (try --overwrite)", path.display()));
    }
    let new = files::pending(path).map_err(failed("create", path))?;
    archive::export(&store, &image, new.file())?;
    Ok(new.commit(path).map_err(failed("write", path))?)
}

/// Prints the settings as the manifest of an ACI image had them.
pub(super) fn cat_manifest(call: &mut Invocation<'_>) -> Result<()> {
    let store = Store::at(&call.config.dir);
    let image = store.get(call.text("image").unwrap_or_default())?;
    let settings = store.settings(&image)?;
    let named = |(name, value): (&str, &str)| json!({"name": name, "value": value});
    let (name, version) =
        image.name.rsplit_once('@').or(image.name.rsplit_once(':')).unwrap_or_default();
    let (user, group) = settings
        .user
        .split_once(':')
        .unwrap_or((if settings.user.is_empty() { "0" } else { &settings.user }, "0"));
    let port = |(name, port, protocol)| {
        json!({
            "name": name, "protocol": protocol, "port": port, "count": 1, "socketActivated": false,
        })
    };
    let mount_point = |(name, path)| json!({"name": name, "path": path});
    let manifest = json!({
        "acKind": "ImageManifest",
        "acVersion": "0.8.11",
        "name": name,
        "labels": ([("version", version), ("os", "linux"), ("arch", Board::OWN.name())].map(named)),
        "app": {
            "exec": ([&settings.entrypoint[..], &settings.cmd].concat()),
            "user": user,
            "group": group,
            "workingDirectory": settings.working_dir,
            "environment": settings.env.iter().filter_map(|line| line.split_once('=')).map(named).collect::<Value>(),
            "mountPoints": settings.mount_points().map(mount_point).collect::<Value>(),
            "ports": settings.ports().map(port).collect::<Value>(),
        },
        "annotations": settings.labels.iter().map(|(name, value)| named((name, value))).collect::<Value>(),
    });
    let text =
        if call.is_on("pretty-print") { format!("{manifest:#}") } else { manifest.to_string() };
    call.output.line(text);
    Ok(())
}

pub(super) fn trust(call: &mut Invocation<'_>) -> Result<()> {
    let prefix = call.text("prefix");
    if prefix.is_none() && !call.is_on("root") {
        return Err(failure!("name a `--prefix`, or use `--root`"));
    }
    let folder = trust::folder(prefix)?;
    let Some(source) = call.text("key") else {
        return Err(failure!(
            "name the file or the URL of a key of cosign; only ACI images have PGP keys that are discovered"
        ));
    };
    let bytes = read_key(call, source)?;
    let key = Key::parse(&bytes)
        .map_err(|failure| failure.within(format_args!("cannot use `{}`", redacted(source))))?;
    let prefix = prefix.unwrap_or_default();
    call.output.complain(format_args!(
        "prefix: {prefix:?}\nkey: {:?}\nfingerprint: {}",
        redacted(source),
        key.fingerprint
    ));
    let is_vouched = call.config.trusts_https && source.starts_with("https://");
    if !is_vouched && !call.is_on("skip-fingerprint-review") {
        call.output.prompt("Are you sure you want to trust this key (yes/no)? ");
        let mut answer = String::new();
        io::stdin().lock().take(100).read_line(&mut answer).cannot("read the answer")?;
        if answer.trim() != "yes" {
            return Err(failure!("the key is not trusted")
                .with_hint("answer yes, or use `rkt trust --skip-fingerprint-review`"));
        }
    }
    let base = call.config.folders.get(1).ok_or_else(|| failure!("`--local-config` is empty"))?;
    let path = base.join(folder).join(&key.fingerprint);
    durable_file::replace(&path, &bytes, Attributes::default())?;
    call.output.line(format_args!("Added key for prefix {prefix:?} at \"{}\"", path.display()));
    Ok(())
}

fn read_key(call: &Invocation<'_>, source: &str) -> Result<Vec<u8>> {
    if !source.starts_with("https://") && !source.starts_with("http://") {
        let path = Path::new(source.trim_prefix("file://"));
        return files::read(path)?.ok_or_else(|| failure!("`{source}` does not exist"));
    }
    if source.starts_with("http://")
        && !call.is_on("insecure-allow-http")
        && !call.config.allows(Insecure::Http)
    {
        return Err(failure!(
            "anybody could change a key that comes without TLS (try --insecure-allow-http)"
        ));
    }
    let web = WebClient::new(Arc::new(TokioNet::default()), image::USER_AGENT)
        .with_proxies(Proxies::of_process());
    let response =
        on_this_thread(web.fetch(&WebRequest::get(source), KEY_TIMEOUT, DOCUMENT_BYTES_MAX))?;
    if !response.status.is_success() {
        return Err(failure!("`{}` answers {}", redacted(source), response.status));
    }
    Ok(response.body.into())
}
