//! The `docker run` in a unit's `ExecStart=`, which is the only model of its container. A change keeps all other bytes.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::go_path;

pub const DOCKER: &str = "/usr/bin/docker";

/// Flags of `docker run` that take no value.
const SWITCHES: [&str; 14] = [
    "--init",
    "--interactive",
    "--no-healthcheck",
    "--oom-kill-disable",
    "--privileged",
    "--publish-all",
    "--quiet",
    "--read-only",
    "--rm",
    "--tty",
    "-P",
    "-i",
    "-q",
    "-t",
];

/// Words of a `docker run`, as its unit has them.
#[derive(Debug)]
pub struct RunLine<'a> {
    /// Those before `docker`.
    pub wrapper: Vec<&'a str>,
    /// Each with its value.
    pub flags: Vec<Vec<&'a str>>,
    pub image: &'a str,
    pub arguments: Vec<&'a str>,
    text: &'a str,
    image_place: Range<usize>,
}

/// Value of a `-v` that has a source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mount<'a> {
    /// Name of a volume, or a path of the machine.
    pub source: &'a str,
    pub target: &'a str,
    pub is_read_only: bool,
}

impl<'a> RunLine<'a> {
    /// Reads a command; `None` if it is another one, or if a variable has the image.
    pub fn parse(text: &'a str) -> Option<Self> {
        let mut all = words(text).map(|place| (&text[place.clone()], place));
        let wrapper =
            all.by_ref().map(|(word, _)| word).take_while(|word| *word != DOCKER).collect();
        all.next().filter(|(verb, _)| *verb == "run")?;

        let mut flags = Vec::new();
        let (image, image_place) = loop {
            let (word, place) = all.next()?;
            if !word.starts_with('-') {
                break (word, place);
            }
            let takes_value = !SWITCHES.contains(&word) && !word.contains('=');
            flags.push(if takes_value { vec![word, all.next()?.0] } else { vec![word] });
        };

        let arguments = all.map(|(word, _)| word).collect();
        let line = Self { wrapper, flags, image, arguments, text, image_place };
        image.chars().all(is_plain).then_some(line)
    }

    /// Returns the values of a flag with these names, also those behind a `=`.
    pub fn values(&self, names: &[&str]) -> impl Iterator<Item = &'a str> {
        let pairs = self.flags.iter().filter_map(|flag| match flag[..] {
            [name, value] => Some((name, value)),
            _ => flag[0].split_once('='),
        });
        pairs.filter(|(name, _)| names.contains(name)).map(|(_, value)| value)
    }

    pub fn mounts(&self) -> impl Iterator<Item = Mount<'a>> {
        self.values(&["-v"]).filter_map(|value| {
            let mut parts = value.trim_matches('"').split(':');
            let (source, target) = (parts.next()?, parts.next()?);
            let is_read_only = parts.flat_map(|all| all.split(',')).any(|option| option == "ro");
            Some(Mount { source, target, is_read_only })
        })
    }

    pub fn network(&self) -> Option<&'a str> {
        self.values(&["--network", "--net"]).next()
    }

    /// Returns the text with another image.
    pub fn with_image(&self, image: &str) -> String {
        let Range { start, end } = self.image_place;
        [&self.text[..start], image, &self.text[end..]].concat()
    }

    /// Returns the text with further mounts, by their paths. They replace the volumes without a name at these paths.
    pub fn with_mounts(&self, mounts: &BTreeMap<String, String>) -> String {
        let flags: Vec<_> = words(&self.text[..self.image_place.start]).collect();
        let is_replaced = |pair: &&[Range<usize>]| {
            let [flag, value] = [0, 1].map(|at| &self.text[pair[at].clone()]);
            flag == "-v" && mounts.contains_key(&go_path::clean(value))
        };

        // A line of a unit has a limit.
        let added: Vec<_> =
            mounts.values().map(|mount| format!("\\\n  --mount {mount} ")).collect();
        let mut text = self.with_image(&(added.concat() + self.image));
        for pair in flags.windows(2).filter(is_replaced).rev() {
            text.replace_range(pair[0].start..=pair[1].end, "");
        }
        text
    }
}

/// Returns `true` for a character of an image's name. None of them needs quotes in a unit.
pub fn is_plain(character: char) -> bool {
    character.is_ascii_alphanumeric() || "._-:/@".contains(character)
}

/// Returns the places of the words in a command line. A quoted one keeps its quotes.
pub fn words(line: &str) -> impl Iterator<Item = Range<usize>> {
    let bytes = line.as_bytes();
    let is_gap = |at: usize| bytes[at].is_ascii_whitespace() || bytes[at..].starts_with(b"\\\n");
    let mut at = 0;

    std::iter::from_fn(move || {
        let start = (at..bytes.len()).find(|at| !is_gap(*at))?;
        let mut is_quoted = false;
        at = start;
        while at < bytes.len() && (is_quoted || !is_gap(at)) {
            is_quoted ^= bytes[at] == b'"';
            at += if bytes[at] == b'\\' { 2 } else { 1 };
        }
        Some(start..at.min(bytes.len()))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn mounts_replace_the_volumes_without_a_name() {
        let mounts = [("/a".to_owned(), "src=x".to_owned())].into();
        let line = RunLine::parse("/usr/bin/docker run -v /a/ -v /b -v c:/a db -v /a").unwrap();
        assert_eq!(
            line.with_mounts(&mounts),
            "/usr/bin/docker run -v /b -v c:/a \\\n  --mount src=x db -v /a"
        );
    }

    proptest! {
        #[test]
        fn any_line_keeps_its_bytes(rest in "[ -~\né]{0,24}") {
            let text = format!("{DOCKER} run {rest}");
            prop_assert!(RunLine::parse(&text).is_none_or(|run| run.with_image(run.image) == text));
        }
    }
}
