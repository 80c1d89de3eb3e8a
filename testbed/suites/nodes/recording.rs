//! Parses recordings of fleet, and compares outputs with them. The files describe their own formats.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::manual::pages::line_matches;

/// Words of a recording that stand for any text.
const PLACEHOLDERS: [&str; 6] = ["TIME host", "TIME", "PID", "AGE ago", "DURATION", "FINGERPRINT"];

/// Command with its recorded effects.
#[derive(Debug, Default)]
pub(super) struct Step {
    /// Line in the recording, from 1.
    pub(super) line: usize,
    pub(super) machine: u8,
    pub(super) command: String,
    /// Standard output, standard error after `! `, and the exit status.
    pub(super) output: Vec<String>,
    /// Keys of the registry, with their values afterwards.
    pub(super) keys: Vec<(String, Option<String>)>,
}

pub(super) fn steps(text: &str) -> Vec<Step> {
    let (mut steps, mut is_output) = (Vec::<Step>::new(), false);
    for (line, text) in (1..).zip(text.lines()) {
        if is_output {
            is_output =
                !(text.starts_with('[') && text.trim_matches(['[', ']']).parse::<u8>().is_ok());
            steps.last_mut().unwrap().output.push(pattern(text));
        } else if let Some((machine, command)) = command(text) {
            steps.push(Step { line, machine, command: command.to_owned(), ..Step::default() });
            is_output = true;
        } else if ["  + ", "  ~ ", "  - "].iter().any(|sign| text.starts_with(sign)) {
            let change = text[4..].trim_end_matches(" (ttl)");
            let (keys, value) =
                change.split_once(" = ").map_or((change, None), |(keys, it)| (keys, Some(it)));
            // Empty directories are leftovers of the original.
            let keys = keys.split(" and ").filter(|key| !key.ends_with('/'));
            steps
                .last_mut()
                .unwrap()
                .keys
                .extend(keys.map(|key| (key.to_owned(), value.map(short_value))));
        }
    }
    steps
}

/// Parses `$ command` and `@2 command`.
pub(super) fn command(line: &str) -> Option<(u8, &str)> {
    let (mark, command) = line.split_once(' ')?;
    Some((if mark == "$" { 1 } else { mark.strip_prefix('@')?.parse().ok()? }, command))
}

fn pattern(line: &str) -> String {
    let mut line = canonical(line.trim_end_matches('\\'));
    for word in PLACEHOLDERS {
        line = line.replace(word, "…");
    }
    for count in [60, 248, 249] {
        line = line.replace(&format!("n…({count} times)"), &"n".repeat(count));
    }
    // The original names the machine by chance.
    if line.starts_with("Unit ") && (line.ends_with(" launched") || line.ends_with(" loaded")) {
        line.push_str(" on machine…");
    }
    line.replace("preset: enabled", "preset: disabled")
        .replace(r#""message":"""#, r#""message":"…""#)
}

/// Sorts the members of JSON at the beginning of a line, and removes the wording of a refused request.
pub(super) fn canonical(line: &str) -> String {
    let mut values = serde_json::Deserializer::from_str(line).into_iter::<Value>();
    let Some(Ok(mut value @ Value::Object(_))) = values.next() else { return line.to_owned() };
    if matches!(value["error"]["code"].as_u64(), Some(400 | 405 | 415)) {
        value["error"]["message"].take();
    }
    value.sort_all_objects();
    format!("{value}{}", &line[values.byte_offset()..])
}

/// Shortens states and hashes as the recording does.
pub(super) fn short_value(text: &str) -> String {
    let value: Value = serde_json::from_str(text).unwrap_or_default();
    if let Some(bytes) = value["UnitHash"].as_array() {
        let first = bytes[..4].iter().fold(0, |sum, byte| sum << 8 | byte.as_u64().unwrap());
        return format!(r#"{{"Name":{},"UnitHash":{:07x}}}"#, value["Name"], first >> 4);
    }
    let Some(hash) = value["unitHash"].as_str() else { return text.to_owned() };
    let words = ["/loadState", "/activeState", "/subState", "/machineState/ID"];
    format!(
        "{{{} {}}}",
        words.map(|at| value.pointer(at).unwrap().as_str().unwrap()).join(" "),
        &hash[..7]
    )
}

/// Meant differences of one step: patterns with their signs.
#[derive(Debug, Default)]
pub(super) struct Differences(Vec<(char, String)>);

/// Parses the meant differences, by the line of their step.
pub(super) fn differences(text: &str) -> BTreeMap<usize, Differences> {
    let (mut all, mut steps) = (BTreeMap::<usize, Differences>::new(), Vec::new());
    for line in text.lines() {
        if let Some((numbers, _reason)) = line.strip_prefix("# ").and_then(|it| it.split_once(": "))
        {
            steps = numbers.split(' ').map(|number| number.parse().unwrap()).collect();
        } else if let Some(sign @ ('-' | '+' | '?')) = line.chars().next() {
            for step in &steps {
                all.entry(*step)
                    .or_default()
                    .0
                    .push((sign, line.get(2..).unwrap_or_default().to_owned()));
            }
        }
    }
    all
}

/// Adds the label of a loop's round, `-- start`, to its exit status.
fn labelled(lines: &[String]) -> Vec<String> {
    let mut label = "";
    let with_label = lines.iter().map(|line| {
        label = line.strip_prefix("--").unwrap_or(label);
        if line.starts_with("exit ") { format!("{line}{label}") } else { line.clone() }
    });
    with_label.collect()
}

impl Differences {
    fn has(&self, sign: char, line: &str) -> bool {
        self.0.iter().any(|(own, pattern)| *own == sign && line_matches(pattern, line))
    }

    /// Fails if our lines differ from the recorded ones in another way than this.
    pub(super) fn check(&self, recorded: &[String], ours: &[String]) -> Result<(), String> {
        let (recorded, ours) = (&labelled(recorded), &labelled(ours));
        let shared = |sign, lines: &[String]| -> Vec<String> {
            lines
                .iter()
                .filter(|line| !self.has(sign, line) && !self.has('?', line))
                .cloned()
                .collect()
        };
        let (expected, found) = (shared('-', recorded), shared('+', ours));
        let missing = self
            .0
            .iter()
            .filter(|(sign, it)| *sign == '+' && !ours.iter().any(|line| line_matches(it, line)));
        let mut wrong: Vec<_> = missing.map(|(_, pattern)| format!("missing: {pattern}")).collect();
        let is_same = expected.len() == found.len()
            && expected.iter().zip(&found).all(|(a, b)| line_matches(a, b));
        if is_same && wrong.is_empty() {
            return Ok(());
        }
        wrong.extend(
            expected
                .iter()
                .filter(|a| !found.iter().any(|b| line_matches(a, b)))
                .map(|it| format!("- {it}")),
        );
        wrong.extend(
            found
                .iter()
                .filter(|b| !expected.iter().any(|a| line_matches(a, b)))
                .map(|it| format!("+ {it}")),
        );
        Err(if wrong.is_empty() {
            format!("other order or number:\n{}", found.join("\n"))
        } else {
            wrong.join("\n")
        })
    }
}
