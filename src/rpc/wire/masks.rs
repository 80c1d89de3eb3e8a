//! Hides from read-only clients what may be a password in units and routes. Pure.
//!
//! The store and fleet's API apply it to each response, so it covers all versions, whoever has deployed them. A masked
//! unit still parses, and has its image, mounts, networks and route. It keeps the hash of the real one in all keys.

use serde_json::Value;

use crate::wire::keys_v2::{Event, Node};
use crate::wire::prefixes::{FLEET, SERVICES};
use base::docker::run_line::{DOCKER, RunLine, words};

/// Text that stands for a value which is not shown.
pub const MASK: &str = "(hidden)";
/// Key of `[Unit]` that names the stack of a Compose file's service.
pub const STACK_KEY: &str = "X-Stack";

/// A well-formed hash of bcrypt that no password has.
const NO_HASH: &str = "$2y$05$.....................................................";
/// Flags of `docker run` whose values are `NAME=VALUE`.
const PAIRS: [&str; 3] = ["-e", "--label", "--annotation"];
/// Fields of JSON that may have something to hide.
const FIELDS: [&str; 4] = ["\"Raw\"", "\"section\"", "\"logins\"", "Headers\""];

/// Masks the values in a response of the store.
pub fn mask_event(event: &mut Event) {
    event.node.iter_mut().chain(&mut event.prev_node).for_each(mask_node);
}

fn mask_node(node: &mut Node) {
    node.nodes.iter_mut().for_each(mask_node);

    let is_below = |folder| node.key.strip_prefix(folder).is_some_and(|it| it.starts_with('/'));
    if let Some(value) = node.value.as_mut().filter(|_| is_below(FLEET) || is_below(SERVICES)) {
        mask_json(value);
    }
}

/// Masks the units and routes in a JSON document. Any other text stays as it is.
pub fn mask_json(text: &mut String) {
    if FIELDS.iter().any(|field| text.contains(field))
        && let Ok(real) = serde_json::from_str::<Value>(text)
    {
        let mut masked = real.clone();
        mask_value("", &mut masked);
        if masked != real {
            *text = masked.to_string();
        }
    }
}

fn mask_value(field: &str, value: &mut Value) {
    match (field, value) {
        ("Raw", Value::String(text)) => *text = unit(text),
        ("logins", Value::String(line)) => *line = login(line),
        ("requestHeaders" | "responseHeaders", Value::Object(all)) => {
            all.values_mut().for_each(|value| *value = MASK.into());
        }
        (_, Value::Array(all)) if all.iter().any(|line| line.get("section").is_some()) => {
            let is_of_stack = all.iter().any(|line| line["name"] == STACK_KEY);
            for line in all {
                if let Some((name, value)) = line["name"].as_str().zip(line["value"].as_str()) {
                    line["value"] = option(is_of_stack, name, value).into();
                }
            }
        }
        (_, Value::Array(all)) => all.iter_mut().for_each(|part| mask_value(field, part)),
        (_, Value::Object(all)) => all.iter_mut().for_each(|(name, part)| mask_value(name, part)),
        _ => {}
    }
}

/// Masks the canonical text of a unit.
fn unit(text: &str) -> String {
    let is_of_stack = text.contains(&format!("\n{STACK_KEY}="));
    let (mut masked, mut entry) = (String::new(), String::new());
    for line in text.split_inclusive('\n') {
        entry.push_str(line);
        if line.trim_end().ends_with('\\') {
            continue;
        }

        match entry.split_once('=') {
            Some((name, value)) => {
                masked.extend([name, "=", &option(is_of_stack, name, value.trim_end()), "\n"]);
            }
            None => masked.push_str(&entry),
        }
        entry.clear();
    }
    masked
}

/// Masks the value of an option. The commands of a unit that its owner has written stay.
fn option(is_of_stack: bool, name: &str, value: &str) -> String {
    match name {
        "Login" => login(value),
        "RequestHeader" | "ResponseHeader" => {
            format!("{}: {MASK}", value.split(':').next().unwrap_or_default())
        }
        _ if !is_of_stack => value.to_owned(),
        "ExecStart" => RunLine::parse(value).map_or_else(|| MASK.to_owned(), |run| command(&run)),
        "ExecStartPre" => preparation(value),
        "StandardInputData" => String::new(),
        "HealthCheck" if value.starts_with("exec:") => format!("exec:{MASK}"),
        "HealthCheck" => value.split('?').next().unwrap_or_default().to_owned(),
        _ => value.to_owned(),
    }
}

fn login(line: &str) -> String {
    format!("{}:{NO_HASH}", line.split(':').next().unwrap_or_default())
}

/// Masks a word `NAME=VALUE`, which may be in quotes.
fn pair(word: &str) -> String {
    match word.split_once('=') {
        Some((name, _)) => format!("\"{}={MASK}\"", name.trim_start_matches('"')),
        None => word.to_owned(),
    }
}

fn command(run: &RunLine<'_>) -> String {
    let flags = run.flags.iter().map(|flag| match flag[..] {
        [name, value] if PAIRS.contains(&name) => format!("{name} {}", pair(value)),
        ["--entrypoint", _] => format!("--entrypoint {MASK}"),
        _ => flag.join(" "),
    });

    let start = [&run.wrapper[..], &[DOCKER, "run"]].concat().join(" ");
    let end = [run.image].into_iter().chain(run.arguments.first().map(|_| MASK));
    let lines = [start].into_iter().chain(flags).chain([Vec::from_iter(end).join(" ")]);
    Vec::from_iter(lines).join(" \\\n  ")
}

/// Masks the options of a volume, such as the password of a share.
fn preparation(line: &str) -> String {
    let places: Vec<_> = words(line).collect();
    let mut masked = line.to_owned();
    for [flag, value] in places.array_windows().rev() {
        let word = &line[value.clone()];
        let is_public =
            ["device=", "type="].iter().any(|it| word.trim_matches('"').starts_with(it));
        if &line[flag.clone()] == "--opt" && !is_public {
            masked.replace_range(value.clone(), &pair(word));
        }
    }
    masked
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const UNIT: &str = "[Unit]\nX-Stack=shop\n\n[Service]\n\
        ExecStartPre=/usr/bin/docker volume create v --opt device=//nas/v --opt \"o=password=marker 1\"\n\
        ExecStart=/usr/bin/docker run --rm -e A=marker -e B --label \"b=a marker\" \\\n  \
        --entrypoint marker -v v:/v web:1 --pass marker\nStandardInputData=marker\n\n\
        [X-Service]\nPort=80\nLogin=ada:marker\nRequestHeader=Key: marker\nHealthCheck=exec:ping marker\n";

    fn read(key: &str, value: &Value) -> String {
        let node = Node { key: key.to_owned(), value: Some(value.to_string()), ..Node::default() };
        let mut root = Node { nodes: vec![node], ..Node::default() };
        mask_node(&mut root);
        root.nodes.remove(0).value.unwrap()
    }

    #[test]
    fn unit_of_a_stack_keeps_only_what_runs_where() {
        assert_eq!(
            unit(UNIT).replace(" \\\n ", ""),
            format!(
                "[Unit]\nX-Stack=shop\n\n[Service]\n\
                 ExecStartPre=/usr/bin/docker volume create v --opt device=//nas/v --opt \"o=(hidden)\"\n\
                 ExecStart=/usr/bin/docker run --rm -e \"A=(hidden)\" -e B --label \"b=(hidden)\" \
                 --entrypoint (hidden) -v v:/v web:1 (hidden)\nStandardInputData=\n\n\
                 [X-Service]\nPort=80\nLogin=ada:{NO_HASH}\nRequestHeader=Key: (hidden)\nHealthCheck=exec:(hidden)\n"
            )
        );
        assert!(base::route::options::login(&login("ada:x")).is_ok());
    }

    #[test]
    fn other_unit_loses_only_the_values_of_its_route() {
        let masked = unit(&UNIT.replace("X-Stack=shop", "Description=shop"));
        assert!(masked.contains("--pass marker") && !masked.contains("ada:marker"), "{masked}");
    }

    #[test]
    fn units_and_routes_are_found_in_all_of_fleets_keys_and_in_no_others() {
        let route = json!({"logins": ["ada:marker"], "requestHeaders": {"key": "marker"}});
        let lines = json!([{"section": "Unit", "name": STACK_KEY, "value": "a"}, {"name": "ExecStart", "value": "marker"}]);
        for value in [
            json!({"Raw": UNIT}),
            json!({"a": {"frontend": route}}),
            json!({"options": lines}),
            lines,
        ] {
            for key in [format!("{FLEET}/_any/a"), format!("{SERVICES}/a/1")] {
                assert!(!read(&key, &value).contains("marker"), "{key}: {value}");
            }
            assert_eq!(read("/services-of-mine", &value), value.to_string());
        }
    }
}
