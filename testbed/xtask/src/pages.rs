//! Parser for documentation pages whose commands are tested.
//!
//! ````text
//! ```sh          run by bash on this machine, in the order of the page
//! ```sh machine  run on a machine of the image, by the suite `nodes` or `soak`
//! ```sh cluster  run on one of eight machines, by the suite `nodes`
//! ```sh member   run on the members, by the suite `kubernetes`
//! ```sh operator run on the operator's computer, beside a cluster of the suite `nodes`
//! ```sh guide    run by the suite `soak` on the operator's computer, as are `sh monitor` and `sh update`
//! ```sh release  run by the suite `soak` in this clone
//! ```sh timer    run by the suites `channel` and `soak` in this clone
//! ```sh disk     run by the suite `soak`, with a disk and an image
//! ```output      output of the block before it, line by line; `…` stands for any text, alone on a
//!                line for any number of lines
//! ```            not run, like all other languages
//! ````

/// Placeholder for any text.
const ANY: &str = "…";

/// Commands of a page, with their expected output.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Block {
    /// Line of the page on which it begins.
    pub(crate) line: usize,
    /// Word after `sh`; empty for a block that runs on this machine.
    pub(crate) place: String,
    pub(crate) script: String,
    /// Expected output, if the page has one.
    pub(crate) says: Option<String>,
}

impl Block {
    /// Compares the output of the block with that on the page; `page` is for the message.
    pub(crate) fn check(&self, page: &str, printed: &str) -> Result<(), String> {
        match &self.says {
            Some(says) if !matches(says, printed) => Err(format!(
                "{page} line {}: the block printed\n\n{}\n\nand the page says\n\n{says}",
                self.line,
                printed.trim_end()
            )),
            _ => Ok(()),
        }
    }
}

/// Returns the blocks of a page that are run.
pub(crate) fn blocks(page: &str) -> Result<Vec<Block>, String> {
    let mut found: Vec<Block> = Vec::new();
    let mut lines = page.lines().enumerate();
    while let Some((at, line)) = lines.next() {
        let Some(kind) = line.trim_start().strip_prefix("```") else { continue };
        let inside = lines.by_ref().map(|(_, line)| line);
        let inside: Vec<_> = inside.take_while(|line| line.trim() != "```").collect();
        // A block in a list is indented as a whole.
        let indent = line.len() - line.trim_start().len();
        let inside = inside.iter().map(|line| line.get(indent..).unwrap_or_default());
        let text = inside.collect::<Vec<_>>().join("\n");
        match kind.trim().split_once(' ').unwrap_or((kind.trim(), "")) {
            ("sh", place) => {
                let place = place.to_owned();
                found.push(Block { line: at + 1, place, script: text, says: None });
            }
            ("output", _) => {
                let before = found.last_mut().filter(|block| block.says.is_none());
                let lost = || format!("line {}: the output of which block?", at + 1);
                before.ok_or_else(lost)?.says = Some(text);
            }
            _ => {}
        }
    }
    if found.is_empty() { Err("there is nothing to run".to_owned()) } else { Ok(found) }
}

/// Returns `true` if a text matches a pattern. Blank lines at both ends are ignored.
fn matches(pattern: &str, text: &str) -> bool {
    let lines = |text: &str| -> Vec<String> {
        text.trim_matches('\n').lines().map(|line| line.trim_end().to_owned()).collect()
    };
    let (pattern, text) = (lines(pattern), lines(text));
    all_match(&pattern, &text)
}

fn all_match(pattern: &[String], text: &[String]) -> bool {
    match pattern.split_first() {
        None => text.is_empty(),
        Some((first, rest)) if first.trim() == ANY => {
            (0..=text.len()).any(|skipped| all_match(rest, &text[skipped..]))
        }
        Some((first, rest)) => text
            .split_first()
            .is_some_and(|(line, more)| line_matches(first, line) && all_match(rest, more)),
    }
}

/// Returns `true` if a line matches its pattern.
pub(crate) fn line_matches(pattern: &str, line: &str) -> bool {
    let Some((head, rest)) = pattern.split_once(ANY) else { return pattern == line };
    let Some(line) = line.strip_prefix(head) else { return false };
    let ends = line.char_indices().map(|(at, _)| at).chain([line.len()]);
    ends.into_iter().any(|at| line_matches(rest, &line[at..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = "\
Words.

```sh
echo one two
```
```output
one …
```

```
not run
```

```sh machine
true
```
";

    #[test]
    fn only_shell_blocks_are_run() {
        let found = blocks(EXAMPLE).unwrap();
        let says = Some("one …".to_owned());
        assert_eq!(
            found,
            [
                Block { line: 3, place: String::new(), script: "echo one two".to_owned(), says },
                Block {
                    line: 14,
                    place: "machine".to_owned(),
                    script: "true".to_owned(),
                    says: None
                },
            ]
        );
        assert!(blocks("nothing\n").is_err());
        assert!(blocks("```output\nlost\n```\n").is_err());
    }

    #[test]
    fn ellipsis_matches_any_text() {
        for (pattern, text, expected) in [
            ("one …", "one two\n", true),
            ("one …", "one\n", false),
            ("…\nlast", "first\nsecond\nlast\n", true),
            ("…\nlast", "last\nnot\n", false),
            ("a…c…e", "abcde", true),
            ("a…c", "abcd", false),
            ("exact", "exact  \n\n", true),
            ("", "something", false),
        ] {
            assert_eq!(matches(pattern, text), expected, "{pattern:?} {text:?}");
        }
    }
}
