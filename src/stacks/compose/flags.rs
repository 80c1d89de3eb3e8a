//! Keys of a service that are flags of `docker run`, its command, and its environment.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use crate::compose::draft::{Context, Draft};
use crate::compose::private::ARGUMENT;
use crate::compose::tree::{Item, Value};
use crate::compose::{Note, Notes};
use base::shell::quoted;
use fleet_api::wire::words::{split, word};
use rpc::wire::masks::MASK;

/// Way in which a value becomes flags.
#[derive(Debug, Clone, Copy)]
pub(super) enum Shape {
    /// The flag with each text.
    Texts,
    /// The flag alone, for `true`.
    Switch,
    /// The flag with each `NAME=VALUE`.
    Pairs,
    /// The flag with a text that does not name another container.
    Mode,
}

use Shape::{Mode, Pairs, Switch, Texts};

const FLAGS: [(&str, &str, Shape); 35] = [
    ("annotations", "--annotation", Pairs),
    ("cap_add", "--cap-add", Texts),
    ("cap_drop", "--cap-drop", Texts),
    ("cgroup", "--cgroupns", Texts),
    ("cpu_period", "--cpu-period", Texts),
    ("cpu_quota", "--cpu-quota", Texts),
    ("cpu_shares", "--cpu-shares", Texts),
    ("cpus", "--cpus", Texts),
    ("cpuset", "--cpuset-cpus", Texts),
    ("device_cgroup_rules", "--device-cgroup-rule", Texts),
    ("devices", "--device", Texts),
    ("dns_opt", "--dns-option", Texts),
    ("dns_search", "--dns-search", Texts),
    ("domainname", "--domainname", Texts),
    ("extra_hosts", "--add-host", Pairs),
    ("group_add", "--group-add", Texts),
    ("init", "--init", Switch),
    ("ipc", "--ipc", Mode),
    ("mem_limit", "--memory", Texts),
    ("mem_reservation", "--memory-reservation", Texts),
    ("memswap_limit", "--memory-swap", Texts),
    ("oom_score_adj", "--oom-score-adj", Texts),
    ("pid", "--pid", Mode),
    ("pids_limit", "--pids-limit", Texts),
    ("platform", "--platform", Texts),
    ("privileged", "--privileged", Switch),
    ("read_only", "--read-only", Switch),
    ("security_opt", "--security-opt", Texts),
    ("shm_size", "--shm-size", Texts),
    ("stop_signal", "--stop-signal", Texts),
    ("sysctls", "--sysctl", Pairs),
    ("tmpfs", "--tmpfs", Texts),
    ("tty", "--tty", Switch),
    ("user", "--user", Texts),
    ("working_dir", "--workdir", Texts),
];

/// Keys with texts that the cluster reads in the unit, since they give rights or reach other stacks.
const PUBLIC_KEYS: [&str; 7] =
    ["cap_add", "cgroup", "device_cgroup_rules", "devices", "dns_search", "security_opt", "tmpfs"];

/// Returns `true` for the key of a flag whose variables stay out of the unit.
pub(super) fn is_hidden(key: &str) -> bool {
    !PUBLIC_KEYS.contains(&key)
        && FLAGS.iter().any(|(own, _, shape)| *own == key && matches!(shape, Texts | Pairs))
}

/// Returns the flags for a value.
pub(super) fn of(flag: &str, shape: Shape, item: &Item) -> Result<Vec<String>, Note> {
    let mut values = Vec::new();
    match shape {
        Switch => return Ok(item.flag()?.then(|| flag.to_owned()).into_iter().collect()),
        Mode if item.text()?.contains(':') => {
            return Err(
                item.note("containers cannot share this, since they may run on different machines")
            );
        }
        Pairs if matches!(item.value, Value::Map(_)) => {
            for (name, value) in item.pairs()? {
                values.push(format!("{name}={}", value.text()?));
            }
        }
        Texts | Mode | Pairs => {
            for element in item.list() {
                values.push(element.text()?.to_owned());
            }
        }
    }
    let values = values.into_iter().filter(|value| !value.is_empty());
    Ok(values.flat_map(|value| [flag.to_owned(), value]).collect())
}

/// Adds the flags of a key. Refuses any other key.
pub(super) fn add(draft: &mut Draft, key: &str, item: &Item) -> Result<(), Note> {
    let (_, flag, shape) =
        FLAGS.iter().find(|row| row.0 == key).ok_or_else(|| item.unsupported())?;
    let texts = of(flag, *shape, item)?;
    if !is_hidden(key) {
        draft.flags.extend(texts.iter().map(|text| word(text)));
        return Ok(());
    }

    for [_, value] in texts.as_chunks().0 {
        let name_end = value.find('=').filter(|_| matches!(shape, Pairs)).map_or(0, |at| at + 1);
        draft.flag_from(flag, value.split_at(name_end), item);
    }
    Ok(())
}

pub(super) fn add_ulimits(draft: &mut Draft, item: &Item) -> Result<(), Note> {
    for (name, limit) in item.entries()? {
        let value = match (limit.text_of("soft")?, limit.text_of("hard")?) {
            (Some(soft), Some(hard)) => format!("{soft}:{hard}"),
            _ => limit.text()?.to_owned(),
        };
        draft.flag("--ulimit", &format!("{name}={value}"));
    }
    Ok(())
}

/// Adds `entrypoint` and `command`.
pub(super) fn add_command(
    draft: &mut Draft,
    service: &Item,
    notes: &mut Notes,
) -> Result<(), Note> {
    let mut entrypoint = service.get("entrypoint").map(|it| words_of(it, notes)).transpose()?;
    if let Some(entrypoint) = &mut entrypoint {
        let first = (!entrypoint.is_empty()).then(|| entrypoint.remove(0));
        match first {
            Some((program, source)) => draft.flag_from("--entrypoint", ("", &program), source),
            None => draft.flag("--entrypoint", ""),
        }
    }
    draft.entry_words = entrypoint.as_ref().map(Vec::len);

    let command = service.get("command").map(|it| words_of(it, notes)).transpose()?;
    for (text, source) in entrypoint.into_iter().chain(command).flatten() {
        draft.arguments.push(word(&text));
        if source.is_private {
            draft.mark_private(ARGUMENT, "", &text);
        }
    }
    Ok(())
}

/// Returns the words of a command, each with the item that has it.
fn words_of<'a>(item: &'a Item, notes: &mut Notes) -> Result<Vec<(String, &'a Item)>, Note> {
    let Value::Text(text) = &item.value else {
        return item.list().iter().map(|word| Ok((word.text()?.to_owned(), word))).collect();
    };

    let (words, operator) = split(text).ok_or_else(|| item.note("a quote is not closed"))?;
    if let Some(operator) = operator {
        notes.warn(item.note(format!("no shell runs it, so it ends at `{operator}`; use `sh -c`")));
    }
    Ok(words.into_iter().map(|word| (word, item)).collect())
}

/// Variables of a container, each with `true` if its value is not in the Compose file itself.
type Environment = BTreeMap<String, (String, bool)>;

fn environment(
    draft: &mut Draft,
    context: &Context<'_>,
    service: &Item,
    notes: &mut Notes,
) -> Result<Environment, Note> {
    let mut all = Environment::new();
    for file in service.get("env_file").map_or_default(Item::list) {
        let is_long = matches!(file.value, Value::Map(_));
        if is_long {
            file.only(&["path", "required"])?;
        }
        let name = file.get("path").unwrap_or(file).text()?;
        let earlier = |name: &str| all.get(name).map(|(value, _)| value.clone());
        let found = context.project.variables_in(&file.path(name), file, &earlier, notes)?;
        let stored = context.stored_in_place_of(&file.path(name));
        if found.is_none()
            && stored.is_empty()
            && file.get("required").map_or(Ok(true), Item::flag)?
        {
            return Err(file.note(format!("there is no file `{name}`")));
        }

        draft.lacks_env_file |= found.as_ref().is_none_or(BTreeMap::is_empty);
        draft
            .variables
            .extend(stored.iter().map(|(name, value)| (name.clone(), !value.is_empty())));
        let values = stored.into_iter().chain(found.unwrap_or_default());
        all.extend(values.map(|(name, value)| (name, (value, true))));
    }
    for (name, item) in service.get("environment").map(Item::pairs).transpose()?.unwrap_or_default()
    {
        let value = if matches!(item.value, Value::Null) {
            let value = item.variable(&name);
            draft.variables.insert(name.clone(), value.is_some_and(|value| !value.is_empty()));
            value.map(|value| (value.to_owned(), true))
        } else {
            Some((item.text()?.to_owned(), item.is_private))
        };
        match value.filter(|_| !name.is_empty()) {
            Some(value) => all.insert(name, value),
            None => all.remove(&name),
        };
    }
    Ok(all)
}

/// Adds `env_file` and `environment`. On a cluster with secrets, values from outside of the file become one.
pub(super) fn add_environment(
    draft: &mut Draft,
    context: &Context<'_>,
    service: &Item,
    notes: &mut Notes,
) -> Result<(), Note> {
    let (mut lines, mut script) = (String::new(), String::new());
    for (name, (value, is_private)) in environment(draft, context, service, notes)? {
        let is_private = is_private && !value.is_empty();
        draft.has_private_values |= is_private;
        let is_identifier = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if value.contains('\0') {
            return Err(service.note(format!("the variable `{name}` has a zero byte")));
        } else if is_private && context.request.masks {
            draft.flag("-e", &format!("{name}={MASK}"));
        } else if !is_private || context.known.salt.is_none() {
            draft.flag("-e", &format!("{name}={value}"));
        } else if name.contains(char::is_whitespace) || name.starts_with('#') {
            return Err(
                service.note(format!("Docker cannot read a variable `{name}` from a secret"))
            );
        } else if !value.contains(['\n', '\r']) {
            _ = writeln!(lines, "{name}={value}");
        } else if context.request.is_confined {
            // The client of Docker runs as root, and would obey a variable such as `PATH`.
            draft.flag("-e", &format!("{name}={value}"));
            draft.mark_private("-e", &format!("{name}="), &value);
        } else if is_identifier {
            // Docker's files have no way to write a line break.
            _ = writeln!(script, "export {name}={}", quoted(&value));
            draft.flag("-e", &name);
        } else {
            return Err(service.note(format!("the variable `{name}` cannot have a line break")));
        }
    }
    let key = draft.key.clone();
    if !lines.is_empty() {
        let secret = draft.secret(context, &key, lines.into(), service)?;
        draft.flags.extend(["--env-file".to_owned(), format!("%d/{secret}")]);
    }
    if !script.is_empty() {
        let secret = draft.secret(context, &key, script.into(), service)?;
        draft.wrapper = ["/bin/sh", "-c", r#". "$0" && exec "$@""#].map(word).into();
        draft.wrapper.push(format!("%d/{secret}"));
    }
    Ok(())
}
