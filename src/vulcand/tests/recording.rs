//! Replays `testbed/golden/vulcand.txt`. The meant differences are in `vulcand-differences.txt`.

use std::fmt::Write as _;
use std::time::Duration;

use serde_json::Value;
use tokio::time::sleep;

use super::{PROXY, Rig, read, request, settings, settle};
use crate::cli::{vctl, vulcand};
use rpc::keys::{Keys as _, Write};

const RECORDING: &str = include_str!("../../../testbed/golden/vulcand.txt");
const DIFFERENCES: &str = include_str!("../../../testbed/golden/vulcand-differences.txt");

/// Command, with its number among equal ones, and its output with the exit code.
#[derive(Debug)]
struct Step<'a> {
    command: &'a str,
    number: usize,
    output: String,
}

fn steps(text: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step<'_>> = Vec::new();
    for step in text.split("\n$ ").skip(1) {
        let (command, rest) = step.split_once('\n').unwrap();
        let (command, number) = match command.split_once("  #") {
            Some((command, number)) => (command, number.parse().unwrap()),
            None => (
                command.trim(),
                1 + steps.iter().filter(|step| step.command == command.trim()).count(),
            ),
        };
        let is_code = |line: &&str| line.len() == 3 && line.starts_with('[');
        let count = rest.lines().position(|line| is_code(&line)).unwrap() + 1;
        steps.push(Step {
            command,
            number,
            output: rest.lines().take(count).collect::<Vec<_>>().join("\n"),
        });
    }
    steps
}

/// Splits a command as a shell does.
fn words(command: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut quote = None;
    for letter in command.trim().chars() {
        match (quote, letter) {
            (None, ' ') => words.push(String::new()),
            (None, '\'' | '"') => quote = Some(letter),
            (Some(open), _) if open == letter => quote = None,
            _ => words.last_mut().unwrap().push(letter),
        }
    }
    words
}

/// Leaves out what has no meaning: the spelling of JSON, and a header that only the original sends empty.
fn plain(output: &str) -> String {
    let line = |line: &str| {
        let (body, status) = line
            .rsplit_once("} ")
            .map_or((line.to_owned(), ""), |(body, rest)| (format!("{body}}}"), rest));
        serde_json::from_str::<Value>(&body)
            .map_or(line.replace(" x-forwarded-server=", ""), |json| format!("{json} {status}"))
    };
    output.lines().map(line).collect::<Vec<_>>().join("\n")
}

impl Rig {
    /// Runs a line of the shell, and returns its output and its exit code.
    async fn shell(&self, line: &str) -> (String, u8) {
        let (line, filter) = line.split_once(" | ").unwrap_or((line, ""));
        let (times, line) = match line
            .strip_prefix("for i in ")
            .and_then(|rest| rest.split_once("; do "))
        {
            Some((numbers, body)) => (numbers.split(' ').count(), body.trim_end_matches("; done")),
            None => (1, line),
        };
        let mut output = String::new();
        let mut code = 0;
        for command in std::iter::repeat_n(line.split("; "), times).flatten() {
            let words = words(command);
            code = self
                .command(&words.iter().map(String::as_str).collect::<Vec<_>>(), &mut output)
                .await;
        }
        let words = words(filter);
        let lines: Vec<String> = match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            [""] => output.lines().map(str::to_owned).collect(),
            ["head", "-1"] => output.lines().take(1).map(str::to_owned).collect(),
            ["sed", _] => output
                .lines()
                .map(|word| if word.len() == 64 { "KEY" } else { word }.to_owned())
                .collect(),
            ["grep", options, pattern] => {
                let regex = regex::Regex::new(&pattern.replace('{', r"\{")).unwrap();
                let found =
                    output.lines().filter_map(|line| Some((line, regex.find(line)?.as_str())));
                found
                    .map(|(line, part)| if options.contains('o') { part } else { line }.to_owned())
                    .collect()
            }
            _ => panic!("unknown filter {filter}"),
        };
        (lines.iter().fold(String::new(), |all, line| all + line + "\n"), code)
    }

    async fn command(&self, words: &[&str], output: &mut String) -> u8 {
        match *words {
            ["put", path, value] => self.put(path, value).await,
            ["put", path, value, ttl] => {
                let write = Write::set(value).with_ttl(Duration::from_secs(ttl.parse().unwrap()));
                self.keys.put(path, write).await.unwrap();
                settle().await;
            }
            ["del", path] => self.delete(path.trim_end_matches("?recursive=true")).await,
            ["sleep", seconds] => sleep(Duration::from_secs_f64(seconds.parse().unwrap())).await,
            ["api", method, path, ref body @ ..] => {
                let (status, text) = self.api(&format!("{method} {path}"), &body.concat()).await;
                writeln!(output, "{text} {status}").unwrap();
            }
            ["get", url, ref options @ ..] => {
                let response = self.curl(PROXY, url, options).await.unwrap();
                writeln!(output, "HTTP/1.1 {}", response.status()).unwrap();
                if let Some(location) = response.headers().get("location") {
                    writeln!(output, "Location: {}", location.to_str().unwrap()).unwrap();
                }
                let (status, body) = read(response).await;
                // The recording has no bodies of the balancer's own errors, except that of 404.
                let is_shown = status == 404 || !body.starts_with(r#"{"error""#);
                output.extend(body.lines().filter(|_| is_shown).flat_map(|line| [line, "\n"]));
            }
            ["curl", ref options @ .., url] => {
                let host = options
                    .iter()
                    .find_map(|option| option.strip_prefix("Host:"))
                    .unwrap_or_default();
                let url = url.replace("http://127.0.0.1:8500", host);
                let Some(response) = self.curl(8500, &url, &[]).await else { return 7 };
                let (status, body) = read(response).await;
                *output += &body;
                if options.contains(&"-w") {
                    writeln!(output, "{status}").unwrap();
                }
            }
            ["vctl", ref rest @ ..] => {
                let (exit, text) = self.vctl(rest).await;
                *output += &text;
                return exit.code();
            }
            _ => panic!("unknown command {words:?}"),
        }
        0
    }

    async fn curl(
        &self,
        port: u16,
        url: &str,
        options: &[&str],
    ) -> Option<http::Response<hyper::body::Incoming>> {
        let after =
            |flag| options.windows(2).filter(move |pair| pair[0] == flag).map(|pair| pair[1]);
        let joined = options
            .iter()
            .find_map(|option| option.strip_prefix("-X").filter(|method| !method.is_empty()));
        let mut request =
            request(&format!("{} {url}", after("-X").next().or(joined).unwrap_or("GET")));
        for (name, value) in after("-H").filter_map(|header| header.split_once(':')) {
            request = request.header(name, value.trim());
        }
        let request = request.body(after("-d").collect::<String>().into()).unwrap();
        Some(self.connect(port).await.ok()?.send(request).await)
    }

    /// Does what the recording did between its commands without showing it.
    async fn prepare(&self, step: &Step<'_>) {
        let frontends =
            |letter, count| (1..=count).map(move |number| format!("frontends/{letter}{number}"));
        let gone: Vec<String> = match (step.command, step.number) {
            ("get b.example/", 2) => {
                sleep(Duration::from_secs(3)).await;
                self.keys.expire_due();
                return settle().await;
            }
            ("put /vulcand/frontends/w1/frontend 'nonsense'", _) => frontends('r', 9).collect(),
            (command, _) if command.starts_with("put /vulcand/frontends/w8") => {
                let others = ["backends/w5", "backends/b1/servers/w6", "backends/none"];
                frontends('w', 4).chain(others.map(String::from)).collect()
            }
            _ => Vec::new(),
        };
        for path in gone {
            self.delete(&path).await;
        }
    }
}

/// Returns the flags and commands of a help text that ours does not have.
fn lacking(command: &str, help: &str) -> String {
    let words: Vec<&str> = command.trim_end_matches(" -help").split(' ').collect();
    let mut ours =
        if words[0] == "vctl" { vctl::APPLET.command } else { vulcand::APPLET.command }();
    // The original shows the help of `upsert` for `vctl backend`.
    for word in words[1..].iter().take(1).flat_map(|subject| [*subject, "upsert"]) {
        ours = ours.find_subcommand(word).unwrap().clone();
    }
    let flags = ours.get_arguments().flat_map(|flag| {
        flag.get_all_aliases().unwrap_or_default().into_iter().chain(flag.get_long())
    });
    let known: Vec<&str> = flags
        .chain(ours.get_subcommands().map(clap::Command::get_name))
        .chain(["help", "version"])
        .collect();
    let named = regex::Regex::new(r"(?m)^(?:2\|   -|   --)(\w+)|^   (\w+)\t").unwrap();
    let named = named.captures_iter(help).map(|found| found.extract::<1>().1[0]);
    named
        .filter(|name| !known.contains(name))
        .fold(String::new(), |all, name| all + "lacks " + name + "\n")
}

#[tokio::test(start_paused = true)]
async fn recording_of_the_original_is_repeated() {
    let rig = Rig::with(settings()).await;
    let mut differences = steps(DIFFERENCES);
    let mut wrong = String::new();
    let recorded = steps(RECORDING);
    assert_eq!(recorded.len(), RECORDING.matches("\n$ ").count());
    for step in recorded {
        rig.prepare(&step).await;
        let ours = match step.command {
            command if command.ends_with(" -help") => match lacking(command, &step.output) {
                none if none.is_empty() => step.output.clone(),
                some => some + "[0]",
            },
            // In place of the log, whose wording is our own.
            command if command.starts_with("grep ") => rig.status().await + "[0]",
            command => {
                let (output, code) = rig.shell(command).await;
                format!("{output}[{code}]")
            }
        };
        let meant = differences
            .iter()
            .position(|other| (other.command, other.number) == (step.command, step.number));
        let meant = meant.map(|at| differences.remove(at).output);
        assert_ne!(
            meant.as_deref().map(plain),
            Some(plain(&step.output)),
            "{step:?} is no difference"
        );
        let expected = meant.unwrap_or(step.output);
        // Counts and times vary.
        let ours = match (expected.split_once('…'), ours.rsplit_once("} ")) {
            (Some((start, _)), Some((_, end))) if ours.starts_with(start) => {
                format!("{start}… {end}")
            }
            _ => ours,
        };
        if plain(&ours) != plain(&expected) {
            writeln!(wrong, "$ {}  #{}\n{ours}\ninstead of\n{expected}", step.command, step.number)
                .unwrap();
        }
    }
    assert!(wrong.is_empty() && differences.is_empty(), "{wrong}{differences:?}");
}
