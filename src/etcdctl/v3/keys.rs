//! `put`, `get`, `del` and `compaction`.

use std::ffi::OsString;
use std::pin::pin;

use clap::{Arg, ArgMatches, Command};
use futures_util::FutureExt as _;
use tokio::io::AsyncReadExt as _;

use crate::args::{flag, value, verb};
use crate::reader;
use crate::v3::show::Format;
use crate::v3::{CommandError, CommandResult, Session, go_text, required};
use rpc::v3::Parts;
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::range_request::{SortOrder, SortTarget};
use rpc::wire::v3::prefix::EVERYTHING;
pub(super) use rpc::wire::v3::prefix::range as prefix_range;

/// Name of the key argument. `key` is the name of a flag.
pub(super) const KEY: &str = "name";

/// Describes the verbs.
pub(super) fn verbs() -> [Command; 4] {
    [verb_get(), verb_put(), verb_del(), verb_compaction()]
}

/// Creates an optional argument. The verb refuses its absence with the text of the original.
pub(super) fn word(name: &'static str, value_name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).value_name(value_name).help(help)
}

/// Creates an optional argument that need not be text. [`bytes`] reads it.
fn binary(name: &'static str, value_name: &'static str, help: &'static str) -> Arg {
    word(name, value_name, help).value_parser(clap::value_parser!(OsString))
}

fn bytes(words: &ArgMatches, name: &str) -> Option<Vec<u8>> {
    words.get_one::<OsString>(name).map(|word| word.as_encoded_bytes().to_vec())
}

/// Creates a flag for a number.
pub(super) fn number(name: &'static str, help: &'static str) -> Arg {
    let number = value(name, "NUMBER", help).value_parser(clap::value_parser!(i64));
    number.default_value("0").allow_negative_numbers(true)
}

/// Returns the arguments and flags for one key or a range.
pub(super) fn of_range() -> [Arg; 3] {
    [
        binary(KEY, "KEY", "The key"),
        binary("range-end", "RANGE_END", "Where a range ends that begins with the key"),
        flag("prefix", "Every key that begins with this one"),
    ]
}

fn from_key() -> Arg {
    flag("from-key", "This key and every one that is greater")
}

pub(super) fn verb_get() -> Command {
    verb("get", "Print a key, or a range of keys")
        .args(of_range())
        .arg(from_key())
        .args([
            number("limit", "At most so many; all if 0"),
            number("rev", "As they were at this revision; now if 0"),
            value("order", "ORDER", "Sort `ASCEND` or `DESCEND`"),
            value("sort-by", "TARGET", "Sort by `CREATE`, `KEY`, `MODIFY`, `VALUE` or `VERSION`"),
            value("consistency", "LEVEL", "Read linearizable (`l`) or serializable (`s`)")
                .default_value("l"),
        ])
        .args([
            flag("keys-only", "Print no values"),
            flag("count-only", "Print how many there are, with `--write-out=fields`"),
            flag("print-value-only", "Print values only"),
        ])
        .args([
            number("min-create-rev", "Only those created at this revision or later"),
            number("max-create-rev", "Only those created at this revision or before"),
            number("min-mod-rev", "Only those changed at this revision or later"),
            number("max-mod-rev", "Only those changed at this revision or before"),
        ])
}

pub(super) fn verb_put() -> Command {
    verb("put", "Write a key").args([
        binary(KEY, "KEY", "The key"),
        binary("value", "VALUE", "The value; standard input if it is left out"),
        value("lease", "LEASE", "The lease that it lives with, in hex").default_value("0"),
        flag("prev-kv", "Print what was there before"),
        flag("ignore-value", "Keep the value that is there"),
        flag("ignore-lease", "Keep the lease that is there"),
    ])
}

pub(super) fn verb_del() -> Command {
    verb("del", "Remove a key, or a range of keys").args(of_range()).args([
        from_key(),
        flag("range", "The keys from the first to before the second"),
        flag("prev-kv", "Print what was there before"),
    ])
}

fn verb_compaction() -> Command {
    verb("compaction", "Compact the history before a revision").alias("compact").args([
        word("revision", "REVISION", "The revision"),
        flag("physical", "Wait until it is done on disk"),
    ])
}

impl Session {
    pub(super) async fn get(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let request = range(words)?;
        let format = self.settings.show.format;
        if request.count_only && format != Format::Fields {
            return Err(CommandError::arguments("--count-only is only for `--write-out=fields`"));
        }
        if words.get_flag("print-value-only") {
            if format != Format::Simple {
                let text = "print-value-only is only for `--write-out=simple`";
                return Err(CommandError::arguments(text));
            }
            self.settings.show.value_only = true;
        }
        if Parts::are_possible(&request) {
            return self.get_in_parts(request).await;
        }
        let got = self.client.whole_range(request).await?;
        self.show(&got)
    }

    /// Prints a range while it is read, so that memory holds one part of it.
    async fn get_in_parts(&mut self, request: pb::RangeRequest) -> CommandResult<()> {
        let mut range = self.settings.show.range()?;
        let mut parts = Parts::new(self.client.clone(), request);
        let mut output_closed = pin!(reader::closed());
        while let Some(part) = parts.next().await? {
            self.output.bytes(&range.part(&part));
            if output_closed.as_mut().now_or_never().is_some() {
                return Ok(());
            }
        }
        self.output.bytes(&range.end());
        Ok(())
    }

    pub(super) async fn put(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let value = if value_is_read(words) { self.value().await? } else { None };
        let request = put(words, value)?;
        self.client.check_size(&request)?;
        let done = self.client.write(|mut services| async move { services.kv.put(request).await });
        let done = done.await?;
        self.show(&done)
    }

    /// Reads a value from the input. An empty input has none: an empty variable in a script must not
    /// erase what is there.
    async fn value(&mut self) -> CommandResult<Option<Vec<u8>>> {
        let mut value = Vec::new();
        let read = self.input.read_to_end(&mut value).await;
        read.map_err(|why| CommandError::io(format_args!("cannot read the value: {why}")))?;
        Ok(Some(value).filter(|value| !value.is_empty()))
    }

    pub(super) async fn del(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let request = delete(words)?;
        let done = self
            .client
            .write(|mut services| async move { services.kv.delete_range(request).await });
        let done = done.await?;
        self.show(&done)
    }

    pub(super) async fn compact(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let text = required(words, "revision", "compaction command needs 1 argument")?;
        let revision: i64 = text
            .parse()
            .map_err(|_| CommandError::error(format_args!("`{text}` is not a revision number")))?;
        let request = pb::CompactionRequest { revision, physical: words.get_flag("physical") };
        self.client.write(|mut services| async move { services.kv.compact(request).await }).await?;
        self.output.line(format_args!("compacted revision {revision}"));
        Ok(())
    }
}

/// Builds the request of `get`.
pub(super) fn range(words: &ArgMatches) -> CommandResult<pb::RangeRequest> {
    let needs = "get command needs one argument as key and an optional argument as range_end";
    let (key, range_end) = key_and_end(words, needs)?;
    if words.get_flag("keys-only") && words.get_flag("count-only") {
        let text = "`--keys-only` and `--count-only` cannot be set at the same time, choose one";
        return Err(CommandError::arguments(text));
    }
    let number = |name: &str| words.get_one::<i64>(name).copied().unwrap_or_default();
    Ok(pb::RangeRequest {
        key,
        range_end,
        limit: number("limit"),
        revision: number("rev").max(0),
        sort_order: sort_order(words)?.into(),
        sort_target: sort_target(words)?.into(),
        serializable: is_serializable(words)?,
        keys_only: words.get_flag("keys-only"),
        count_only: words.get_flag("count-only"),
        min_mod_revision: number("min-mod-rev"),
        max_mod_revision: number("max-mod-rev"),
        min_create_revision: number("min-create-rev"),
        max_create_revision: number("max-create-rev"),
    })
}

fn typed<'a>(words: &'a ArgMatches, name: &str) -> &'a str {
    words.get_one::<String>(name).map_or("", String::as_str)
}

fn sort_order(words: &ArgMatches) -> CommandResult<SortOrder> {
    let order = typed(words, "order");
    match order.to_uppercase().as_str() {
        "" => Ok(SortOrder::None),
        "ASCEND" => Ok(SortOrder::Ascend),
        "DESCEND" => Ok(SortOrder::Descend),
        _ => Err(CommandError::feature(format_args!("bad sort order {order}"))),
    }
}

fn sort_target(words: &ArgMatches) -> CommandResult<SortTarget> {
    let target = typed(words, "sort-by");
    match target.to_uppercase().as_str() {
        "" | "KEY" => Ok(SortTarget::Key),
        "CREATE" => Ok(SortTarget::Create),
        "MODIFY" => Ok(SortTarget::Mod),
        "VALUE" => Ok(SortTarget::Value),
        "VERSION" => Ok(SortTarget::Version),
        _ => Err(CommandError::feature(format_args!("bad sort target {target}"))),
    }
}

fn is_serializable(words: &ArgMatches) -> CommandResult<bool> {
    match typed(words, "consistency") {
        "l" => Ok(false),
        "s" => Ok(true),
        other => Err(CommandError::feature(format_args!("unknown consistency flag {other:?}"))),
    }
}

/// Decides which keys are meant: a key and where its range ends.
fn key_and_end(words: &ArgMatches, needs: &str) -> CommandResult<(Vec<u8>, Vec<u8>)> {
    let key = bytes(words, KEY).ok_or_else(|| CommandError::arguments(needs))?;
    let end = bytes(words, "range-end");
    let (prefix, from_key) = (words.get_flag("prefix"), words.get_flag("from-key"));
    if prefix && from_key {
        let text = "`--prefix` and `--from-key` cannot be set at the same time, choose one";
        return Err(CommandError::arguments(text));
    }
    if end.is_some() && (prefix || from_key) {
        let text =
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set";
        return Err(CommandError::arguments(text));
    }
    Ok(match end {
        Some(end) => (key, end),
        None if (prefix || from_key) && key.is_empty() => (EVERYTHING.into(), EVERYTHING.into()),
        None if from_key => (key, EVERYTHING.into()),
        None if prefix => prefix_range(key),
        None => (key, Vec::new()),
    })
}

/// Returns `true` if the value comes from standard input.
fn value_is_read(words: &ArgMatches) -> bool {
    let has = |name| words.contains_id(name);
    has(KEY) && !has("value") && !words.get_flag("ignore-value")
}

/// Builds the request of `put`. `read` is the value from standard input.
pub(super) fn put(words: &ArgMatches, read: Option<Vec<u8>>) -> CommandResult<pb::PutRequest> {
    let needs = || {
        let text = "put command needs 1 argument and input from stdin or 2 arguments";
        CommandError::arguments(text)
    };
    let key = bytes(words, KEY).ok_or_else(needs)?;
    let ignore_value = words.get_flag("ignore-value");
    let value = match bytes(words, "value") {
        Some(_) if ignore_value => {
            let text = "put command needs only 1 argument when 'ignore-value' is set";
            return Err(CommandError::arguments(text));
        }
        Some(value) => value,
        None if ignore_value => Vec::new(),
        None => read.ok_or_else(needs)?,
    };
    Ok(pb::PutRequest {
        key,
        value,
        lease: lease_id(typed(words, "lease"))?,
        prev_kv: words.get_flag("prev-kv"),
        ignore_value,
        ignore_lease: words.get_flag("ignore-lease"),
    })
}

/// Parses the id of a lease.
pub(super) fn lease_id(text: &str) -> CommandResult<i64> {
    let id = go_text::integer(text, 16);
    id.map_err(|why| {
        CommandError::arguments(format_args!("bad lease ID ({why}), expecting ID in Hex"))
    })
}

/// Builds the request of `del`.
pub(super) fn delete(words: &ArgMatches) -> CommandResult<pb::DeleteRangeRequest> {
    let needs = "del command needs one argument as key and an optional argument as range_end";
    let (key, range_end) = key_and_end(words, needs)?;
    if words.get_flag("range") && bytes(words, "range-end").is_none() {
        return Err(CommandError::arguments("`--range` needs a key and a range_end"));
    }
    Ok(pb::DeleteRangeRequest { key, range_end, prev_kv: words.get_flag("prev-kv") })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(command: Command, line: &str) -> ArgMatches {
        let words = line.split(' ').map(|word| if word == "''" { "" } else { word });
        command.no_binary_name(false).try_get_matches_from(words).unwrap()
    }

    #[test]
    fn arguments_and_flags_select_a_range() {
        let check = |line: &str, key: &[u8], end: &[u8]| {
            let request = range(&words(verb_get(), line)).unwrap();
            assert_eq!(
                (request.key.as_slice(), request.range_end.as_slice()),
                (key, end),
                "{line}"
            );
            let request = delete(&words(verb_del(), line)).unwrap();
            assert_eq!(
                (request.key.as_slice(), request.range_end.as_slice()),
                (key, end),
                "{line}"
            );
        };
        check("get a", b"a", b"");
        check("get a b", b"a", b"b");
        check("get --prefix a", b"a", b"b");
        check("get '' --prefix", b"\0", b"\0");
        check("get --from-key a", b"a", b"\0");
        check("get '' --from-key", b"\0", b"\0");
        check("get ''", b"", b"");
    }

    #[test]
    fn flags_of_get_become_fields_of_the_request() {
        let line = "get a --limit 3 --rev 9 --order descend --sort-by modify --consistency s \
                    --keys-only --min-mod-rev 1 --max-mod-rev 2 --min-create-rev 3 --max-create-rev 4";
        let asked = range(&words(verb_get(), line)).unwrap();
        let expected = pb::RangeRequest {
            key: b"a".to_vec(),
            range_end: Vec::new(),
            limit: 3,
            revision: 9,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Mod.into(),
            serializable: true,
            keys_only: true,
            count_only: false,
            min_mod_revision: 1,
            max_mod_revision: 2,
            min_create_revision: 3,
            max_create_revision: 4,
        };
        assert_eq!(asked, expected);
    }

    #[test]
    fn contradicting_flags_are_refused() {
        let check = |line: &str, code: u8, start: &str| {
            let refused = range(&words(verb_get(), line)).unwrap_err();
            assert_eq!(refused.exit.code(), code, "{line}");
            assert!(refused.text.starts_with(start), "{line}: {}", refused.text);
        };
        check("get", 128, "get command needs one argument as key");
        check("get a --prefix --from-key", 128, "`--prefix` and `--from-key` cannot");
        check("get a b --prefix", 128, "too many arguments");
        check("get a --keys-only --count-only", 128, "`--keys-only` and `--count-only` cannot");
        check("get a --order up", 4, "bad sort order up");
        check("get a --sort-by colour", 4, "bad sort target colour");
        check("get a --consistency x", 4, "unknown consistency flag \"x\"");
    }

    #[test]
    fn missing_value_is_read_from_the_input() {
        let asked = |line: &str| {
            let words = words(verb_put(), line);
            put(&words, value_is_read(&words).then(|| b"read\n".to_vec())).unwrap()
        };
        assert_eq!(asked("put a").value, b"read\n");
        assert_eq!(asked("put a ''").value, b"");
        assert_eq!(asked("put a --ignore-value").value, b"");
        let all = asked("put a 1 --lease 7f --prev-kv --ignore-lease");
        assert_eq!((all.lease, all.prev_kv, all.ignore_lease), (0x7f, true, true));
        let refused = put(&words(verb_put(), "put a 1 --lease x"), None).unwrap_err();
        assert!(refused.text.starts_with("bad lease ID ("), "{}", refused.text);
        let refused = put(&words(verb_put(), "put a"), None).unwrap_err();
        assert!(refused.text.starts_with("put command needs 1 argument"), "{}", refused.text);
    }
}
