//! Keeps the `VOLUME`s of an image and the volumes without a name. Docker removes them with their container.
//!
//! `docs/adr/0028-image-volumes.md` has the rules and their reasons.

use std::collections::BTreeSet;
use std::path::Path;

use crate::compose::deployed::Edition;
use crate::compose::directories::is_within;
use crate::compose::draft::{Backing, Context, DOCKER, Draft, Kind};
use crate::compose::tree::Item;
use crate::compose::{Note, Notes};
use base::go_path;
use fleet_api::wire::words::{line, word};

/// Key of a service with the paths that need not be kept.
const SCRATCH_KEY: &str = "x-scratch";
/// Names of directories whose files a program can do without, or has from its image.
const SCRATCH_NAMES: [&str; 15] = [
    "tmp",
    "temp",
    "run",
    "cache",
    "caches",
    ".cache",
    "log",
    "logs",
    "sessions",
    "transcode",
    "node_modules",
    "vendor",
    "__pycache__",
    ".venv",
    ".next",
];
/// Path of the image `mongo` that only a config server uses.
const MONGO_CONFIG: &str = "/data/configdb";

/// Images of databases, by the last part of their names, with the directories in which they have their files.
const DATABASES: [(&[&str], &[&str]); 16] = [
    (&["postgres", "postgresql", "postgis", "pgvector", "timescaledb"], &["/var/lib/postgresql"]),
    (&["mysql", "mysql-server", "mariadb", "percona", "percona-server"], &["/var/lib/mysql"]),
    (&["mongo", "mongodb"], &["/data/db"]),
    (
        &[
            "redis",
            "valkey",
            "keydb",
            "redismod",
            "redis-stack",
            "redis-stack-server",
            "neo4j",
            "minio",
            "zookeeper",
        ],
        &["/data"],
    ),
    (&["elasticsearch"], &["/usr/share/elasticsearch/data"]),
    (&["opensearch"], &["/usr/share/opensearch/data"]),
    (&["influxdb"], &["/var/lib/influxdb", "/var/lib/influxdb2", "/var/lib/influxdb3"]),
    (&["cassandra"], &["/var/lib/cassandra"]),
    (&["couchdb"], &["/opt/couchdb/data"]),
    (&["clickhouse", "clickhouse-server"], &["/var/lib/clickhouse"]),
    (&["cockroach"], &["/cockroach/cockroach-data"]),
    (&["rabbitmq"], &["/var/lib/rabbitmq"]),
    (&["azure-sql-edge", "mssql-server-linux"], &["/var/opt/mssql"]),
    (&["meilisearch"], &["/meili_data"]),
    (&["qdrant"], &["/qdrant/storage"]),
    (&["prometheus"], &["/prometheus"]),
];
/// Directories in which other builds of them have their files.
const OF_VENDORS: [&str; 2] = ["/bitnami", "/config"];

/// Makes the directory `$1` below `$0`. A container that writes above it must not lead it elsewhere by a link.
const MAKE_BELOW: &str =
    r#"mkdir -p "$0" && [ "$(realpath -m "$0/$1")" = "$(realpath "$0")/$1" ] && mkdir -p "$0/$1""#;

/// Fate of the files at a path.
#[derive(Debug)]
enum Fate {
    /// They get a volume of their own.
    Own,
    /// They are the directory `part` of another mount.
    Inside { outer: Backing, part: String },
    /// They are removed at each stop. The text ends the warning.
    Dropped(&'static str),
}

/// Gives a service the mounts that keep its volumes, and names the others.
pub(super) fn settle(draft: &mut Draft, context: &Context<'_>, service: &Item, notes: &mut Notes) {
    if context.edition == Edition::First {
        return;
    }
    let scratch = notes.take(scratch_paths(service)).unwrap_or_default();
    let words = context.deployed_words(&draft.key);
    let deployed = kept_paths(&words);

    // The deployed paths stay, also while the image is unknown, or if a new one has no `VOLUME`.
    let of_image = context.known.images.get(&draft.key).into_iter().flat_map(|it| &it.volumes);
    let mut paths: BTreeSet<_> =
        of_image.map(|path| go_path::clean(path)).chain(deployed.clone()).collect();
    let nameless = words.windows(2).filter(|pair| pair[0] == "-v").map(|pair| pair[1].to_owned());
    for path in paths.iter().cloned().chain(nameless) {
        if !words.is_empty() && !deployed.contains(&path) && !had_mount(&words, &path) {
            take_over(draft, context, path, service, notes);
        }
    }

    paths.extend(draft.mounts.keys().cloned());
    paths.retain(|path| {
        matches!(draft.mounts.get(path), None | Some(Backing::Nameless(_)))
            && !scratch.iter().any(|outer| is_within(path, outer))
    });

    for path in paths {
        let place = match draft.mounts.get(&path) {
            Some(Backing::Nameless(place)) => place.clone(),
            Some(_) | None => service.get("image").unwrap_or(service).note(""),
        };
        let note = |text| Note { text, ..place.clone() };
        let is_deployed = deployed.contains(&path);

        let is_shared = draft.has_replicas() || (context.is_scaled(&draft.key) && !is_deployed);
        let prepared = draft.preparations.len();
        let part = match fate(draft, &path, is_deployed, is_shared) {
            Fate::Dropped(why) if is_deployed => {
                notes.refusals.insert(note(format!(
                    "the deployed version keeps `{path}`, and this one would not, since {why}; `{SCRATCH_KEY}: [{path}]` gives its files up"
                )));
                continue;
            }
            Fate::Dropped(why) => {
                notes.warn(note(format!(
                    "the volume `{path}` is empty at each start, since {why}; a named volume keeps it, and `{SCRATCH_KEY}: [{path}]` ends this warning"
                )));
                continue;
            }
            Fate::Own => {
                keep_apart(draft, context, &path);
                String::new()
            }
            Fate::Inside { outer, part } => {
                // The container could replace that directory by a link.
                let what = format!("keep the volume `{path}` inside of another; mount one there");
                draft.needs_admin(&place, what);
                keep_inside(draft, context, &path, outer, &part);
                part
            }
        };

        let name = &draft.kept[&path].clone();
        if !is_deployed && draft.kind == Kind::Job {
            // A job that has ended has nothing to lose, and must not run again for this.
            draft.improvements.insert("it shares the data above the volumes of its image");
        } else if !is_deployed && !words.is_empty() && !had_mount(&words, &path) {
            notes.warn(note(format!(
                "from now on `{name}` keeps `{path}`, which each stop has emptied; the service restarts once, with its present files"
            )));
            let Draft { amendment, flags, preparations, data, .. } = draft;
            amendment.mounts.extend(flags.last().map(|mount| (path.clone(), mount.clone())));
            amendment.preparations.extend_from_slice(&preparations[prepared..]);
            amendment.data.extend(data.get(name).cloned());
            draft.rescued.insert(path, part);
        } else if !is_deployed {
            notes.warn(note(format!("the data `{name}` keeps the volume `{path}`; `{SCRATCH_KEY}: [{path}]` prevents that")));
        }
    }

    warn_of_database(draft, context, service, &scratch, notes);
}

/// Returns `true` if the words of a `docker run` mount a named volume or a directory at a path.
fn had_mount(words: &[&str], path: &str) -> bool {
    let mut targets = words.iter().filter_map(|word| word.trim_end_matches('"').split(':').nth(1));
    targets.any(|target| go_path::clean(target) == path)
}

/// Saves the files of the deployed container at a path where the file now mounts data.
///
/// A volume of the stack gets them. A directory or another's volume may be meant to bring its own.
fn take_over(
    draft: &mut Draft,
    context: &Context<'_>,
    path: String,
    service: &Item,
    notes: &mut Notes,
) {
    let is_alone =
        draft.kind == Kind::Replicated && !draft.has_replicas() && !context.is_scaled(&draft.key);
    let has_options = |name: &str| {
        draft.preparations.iter().any(|line| line.split_whitespace().any(|word| word == name))
    };
    let heir = match draft.mounts.get(&path).filter(|_| is_alone) {
        Some(Backing::Volume { name, data: Some(data) })
            if name == data && !draft.external.contains(data) && !has_options(name) =>
        {
            name.clone()
        }
        Some(Backing::Volume { .. } | Backing::Directory(_)) => String::new(),
        Some(Backing::Nameless(_) | Backing::Temporary | Backing::Other) | None => return,
    };
    if heir.is_empty() {
        notes.warn(service.note(format!(
            "the new mount at `{path}` does not get the files of the running container; they go to a volume `corebox-kept-…`"
        )));
    } else {
        let mount = word(&format!("type=volume,src={heir},dst={path}"));
        draft.amendment.mounts.insert(path.clone(), mount);
        draft.amendment.data.insert(heir.clone());
    }
    draft.kept.insert(path.clone(), heir);
    draft.rescued.insert(path, String::new());
}

fn scratch_paths(service: &Item) -> Result<Vec<String>, Note> {
    let path = |item: &Item| match item.text()? {
        path if path.starts_with('/') => Ok(go_path::clean(path)),
        _ => Err(item.note("it must be an absolute path in the container")),
    };
    service.get(SCRATCH_KEY).map_or_default(Item::list).iter().map(path).collect()
}

/// Returns the paths that the words of a `docker run` keep. No other mount is written as `--mount`.
fn kept_paths(words: &[&str]) -> BTreeSet<String> {
    let mounts = words.windows(2).filter(|pair| pair[0] == "--mount");
    let mounts = mounts.filter_map(|pair| pair[1].strip_prefix("type=volume,src="));
    let paths = mounts.filter_map(|rest| rest.split(',').find_map(|it| it.strip_prefix("dst=")));
    paths.map(str::to_owned).collect()
}

#[expect(clippy::fn_params_excessive_bools, reason = "its one caller has named both")]
fn fate(draft: &Draft, path: &str, is_deployed: bool, is_shared: bool) -> Fate {
    let is_nameless = draft.mounts.contains_key(path);
    let mut outer = Path::new(path).ancestors().skip(1).filter_map(|above| {
        let backing = draft.mounts.get(above.to_str()?)?;
        Some((backing, Path::new(path).strip_prefix(above).ok()?.to_str()?))
    });
    let outer = outer.find(|(backing, _)| !matches!(backing, Backing::Nameless(_)));
    let inside = match outer {
        Some((Backing::Temporary, _)) => return Fate::Dropped("nothing above it lasts"),
        Some((Backing::Volume { .. }, _)) => outer,
        // The file uses a volume without a name to hide a part of the directory.
        Some((Backing::Directory(_), _)) => outer.filter(|_| !is_nameless),
        Some((Backing::Nameless(_) | Backing::Other, _)) | None => None,
    };

    let own_part = inside.map_or(path, |(_, part)| part);
    let is_scratch = own_part.split('/').any(|name| SCRATCH_NAMES.contains(&name))
        || (path == MONGO_CONFIG && !draft.arguments.iter().any(|it| it.contains("configsvr")));
    if is_scratch && !is_deployed {
        Fate::Dropped("such a path seldom has data")
    } else if !path.chars().all(|it| it.is_ascii_alphanumeric() || "/._-@+".contains(it)) {
        Fate::Dropped("its path has unusual characters")
    } else if is_shared {
        Fate::Dropped("each of several instances needs its own")
    } else if let Some((outer, part)) = inside {
        Fate::Inside { outer: outer.clone(), part: part.to_owned() }
    } else if draft.kind == Kind::Job {
        Fate::Dropped("a job starts anew each time")
    } else {
        Fate::Own
    }
}

fn keep_apart(draft: &mut Draft, context: &Context<'_>, path: &str) {
    let name = volume_name(context, &draft.key, path);
    mount(draft, &name, path, "");

    // Each machine has its own for a global service.
    draft.data.extend((draft.kind != Kind::Global).then(|| name.clone()));
    draft.kept.insert(path.to_owned(), name);
}

/// Mounts a part of other data, so that its export has these files too.
fn keep_inside(draft: &mut Draft, context: &Context<'_>, path: &str, outer: Backing, part: &str) {
    let data = match outer {
        Backing::Volume { name, data } => {
            mount(draft, &name, path, &format!(",volume-subpath={part}"));
            // Docker fills only an empty volume from the image, so nothing may be made before the first start. If the
            // image lacks the directory too, the second start finds it.
            let script = format!(
                r#"exec /bin/sh -c '{MAKE_BELOW}' "$(docker volume inspect -f '{{{{.Mountpoint}}}}' "$0" || echo /dev/null)" "$1""#
            );
            draft.afterwards.push(line(&["-/bin/sh", "-c", &script, &name, part].map(word)));
            data.unwrap_or(name)
        }
        Backing::Directory(directory) => {
            // Unlike a plain bind mount, a volume gets the image's files and their owner.
            let device = format!("{directory}/{part}");
            let name = volume_name(context, &draft.key, &device);
            let device = format!("device={device}");
            let create = [
                DOCKER,
                "volume",
                "create",
                &name,
                "--opt",
                "type=none",
                "--opt",
                "o=bind",
                "--opt",
                &device,
            ];
            draft
                .preparations
                .push(line(&["/bin/sh", "-c", MAKE_BELOW, &directory, part].map(word)));
            draft.preparations.push(line(&create.map(word)));
            mount(draft, &name, path, "");
            directory
        }
        Backing::Nameless(_) | Backing::Temporary | Backing::Other => {
            return keep_apart(draft, context, path);
        }
    };
    draft.kept.insert(path.to_owned(), data);
}

/// Mounts a volume, in the place of one without a name.
fn mount(draft: &mut Draft, name: &str, path: &str, options: &str) {
    let is_nameless = |pair: &[String]| {
        pair[0] == "-v" && go_path::clean(&pair[1]) == path && pair[1].starts_with('/')
    };
    while let Some(at) = draft.flags.windows(2).position(is_nameless) {
        draft.flags.drain(at..at + 2);
    }
    draft.flag("--mount", &format!("type=volume,src={name},dst={path}{options}"));
}

/// Returns `STACK.SERVICE.PATH`, which no volume of a file gets by default. A digest follows if that could be ambiguous.
fn volume_name(context: &Context<'_>, key: &str, path: &str) -> String {
    let key = key.to_lowercase();
    let flat = path
        .trim_start_matches('/')
        .replace(|it: char| !it.is_ascii_alphanumeric() && it != '_', "-");
    let name = format!("{}.{key:.63}.{flat:.100}", context.stack);
    if !key.contains('.') && flat.len() <= 100 && format!("/{}", flat.replace('-', "/")) == path {
        return name;
    }

    let digest = ring::digest::digest(&ring::digest::SHA256, format!("{key}:{path}").as_bytes());
    format!("{name}.{:.8}", hex::encode(digest))
}

/// Warns if a known database has its files in the container. Not each of their images has a `VOLUME`.
fn warn_of_database(
    draft: &Draft,
    context: &Context<'_>,
    service: &Item,
    scratch: &[String],
    notes: &mut Notes,
) {
    let name = if draft.image.contains("mssql/server") {
        "mssql-server-linux"
    } else {
        draft.image_name()
    };
    let Some((_, homes)) = DATABASES.iter().find(|(names, _)| names.contains(&name)) else {
        return;
    };

    // A variable such as `PGDATA`, or an argument, may name another directory.
    let settings = draft.flags.windows(2).filter(|pair| pair[0] == "-e").map(|pair| &pair[1]);
    let settings: Vec<_> = settings.chain(&draft.arguments).collect();
    let is_home = |path: &String| {
        homes.iter().chain(&OF_VENDORS).any(|home| is_within(home, path) || is_within(path, home))
    };
    let is_named = |(path, backing): (&String, &Backing)| {
        *backing != Backing::Other && settings.iter().any(|text| text.contains(&**path))
    };
    let image = context.known.images.get(&draft.key);
    let volumes = image.into_iter().flat_map(|image| &image.volumes);
    if draft.kind == Kind::Job
        || draft.mounts.keys().chain(draft.kept.keys()).chain(scratch).chain(volumes).any(is_home)
        || draft.mounts.iter().any(is_named)
    {
        return;
    }

    let fate = if image.is_some() {
        "are lost at each stop"
    } else {
        "last only if its image has a `VOLUME` there"
    };
    notes.warn(service.note(format!(
        "no volume has `{}`, so the files of this database {fate}; give it a named volume",
        homes[0]
    )));
}
