//! Keys from YAML or JSON files: `app: {ports: [80]}` has the key `/app/ports/0`.
//!
//! Values without quotes are read as in YAML 1.1, like confd does: `yes` is `true`, and `0x10` is `16`.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use super::Tree;
use crate::files;
use crate::template::numbers;
use base::file_error::{FileError, failed};
use base::glob::Glob;
use base::go_path;
use base::yaml::{self, Limits, Node, Value, YamlError};

/// Largest size of the keys and values that a file makes, in bytes. Aliases can multiply them.
const BYTES_MAX: usize = 128 << 20;
/// Memory of a key beside its texts, in bytes.
const KEY_BYTES: usize = 48;
/// A value is within 64 levels at most.
const LIMITS: Limits = Limits { depth: 65, nodes: BYTES_MAX / KEY_BYTES, text_bytes: BYTES_MAX };

/// Files and directories with keys. A later file wins.
#[derive(Debug, Clone)]
pub(crate) struct YamlFiles {
    pub(crate) paths: Vec<PathBuf>,
    /// Names of the files in the directories.
    pub(crate) filter: Glob,
}

/// Path, inode, length and time of the last change of a file.
type Stamp = (PathBuf, u64, u64, i64, i64);

impl YamlFiles {
    pub(super) fn read(&self) -> Result<Tree, FileError> {
        let mut tree = Tree::new();
        for path in self.list()? {
            let pairs = parse(&files::read_text(&path)?)
                .map_err(|why| failed("parse", &path)(io::Error::other(why)))?;
            tree.extend(
                pairs.into_iter().map(|(key, value)| (go_path::clean(&key).into(), value.into())),
            );
        }
        Ok(tree)
    }

    /// Returns a value that changes when the files do.
    pub(super) fn stamps(&self) -> Vec<Stamp> {
        let stamp = |path: PathBuf| {
            let file = path.metadata().ok()?;
            Some((path, file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
        };
        self.list().unwrap_or_default().into_iter().filter_map(stamp).collect()
    }

    fn list(&self) -> Result<Vec<PathBuf>, FileError> {
        let lists = self.paths.iter().map(|path| files::find(path, &self.filter));
        Ok(lists.collect::<Result<Vec<_>, _>>()?.concat())
    }
}

/// Returns the values of a file by their paths.
fn parse(text: &str) -> Result<Vec<(String, String)>, YamlError> {
    let root = yaml::parse_data(text, LIMITS)?;
    if !matches!(root.value, Value::Map(_) | Value::Null) {
        return Err(mistake(&root, "the file must be one mapping of names to values"));
    }

    let mut leaves = Leaves::default();
    leaves.add("", &root)?;
    Ok(leaves.values)
}

fn mistake(node: &Node, message: &str) -> YamlError {
    YamlError { line: node.line, message: message.to_owned() }
}

#[derive(Default)]
struct Leaves {
    values: Vec<(String, String)>,
    /// Size of all paths that were made. Each repeats the names above it.
    path_bytes: usize,
}

impl Leaves {
    fn add(&mut self, path: &str, node: &Node) -> Result<(), YamlError> {
        self.path_bytes += KEY_BYTES + path.len();
        if self.path_bytes > BYTES_MAX {
            return Err(mistake(node, &format!("the keys take more than {} MiB", BYTES_MAX >> 20)));
        }

        match &node.value {
            Value::Null => {}
            Value::Plain(text) => self.values.push((path.to_owned(), plain(text))),
            Value::Quoted(_) | Value::Binary(_) => {
                self.values.extend(node.text().map(|text| (path.to_owned(), text)));
            }
            Value::List(list) => {
                for (position, element) in list.iter().enumerate() {
                    self.add(&format!("{path}/{position}"), element)?;
                }
            }
            Value::Map(entries) => {
                let last: BTreeMap<_, _> =
                    entries.iter().map(|entry| (&entry.key, &entry.node)).collect();
                for (name, value) in last {
                    self.add(&format!("{path}/{name}"), value)?;
                }
            }
        }
        Ok(())
    }
}

/// Returns the value of a scalar without quotes.
fn plain(text: &str) -> String {
    if let Some(flag) = yaml::scalar::as_bool(text) {
        return flag.to_string();
    }

    let float = || text.replace('_', "").parse::<f64>().ok().filter(|number| number.is_finite());
    match numbers::parse_integer(text) {
        Some(number) => number.to_string(),
        None if text.contains(['.', 'e', 'E']) => {
            float().map_or_else(|| text.to_owned(), |number| number.to_string())
        }
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(text: &str) -> String {
        let leaves = parse(text).unwrap().into_iter().map(|(key, value)| format!("{key}={value}"));
        leaves.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn plain_values_are_read_as_by_confd() {
        let text = "{a: yes, b: 'yes', c: 0x10, d: 1.50, e: ~, f: [x, {80: y1}], g: 10.0.0.1}";
        assert_eq!(keys(text), "/a=true /b=yes /c=16 /d=1.5 /f/0=x /f/1/80=y1 /g=10.0.0.1");
        assert_eq!(keys("a: [\n  'x'\n]\n"), "/a/0=x");
        assert_eq!(keys("# nothing\n---\n"), "");
        assert_eq!(keys("---\n---\nnull: !own yes\na: {b: 1}\na: 2\n---\n"), "/a=2 /null=yes");
    }

    #[test]
    fn own_entries_win_over_merged_ones() {
        let text = "a: &a {x: 1, z: {p: 1}}\nb:\n  <<: [*a, {x: 3, w: 4}]\n  z: 2\n";
        assert_eq!(keys(text), "/a/x=1 /a/z/p=1 /b/w=4 /b/x=1 /b/z=2");
        assert_eq!(keys(&text.replace("<<", "!!merge <<")), keys(text));
    }

    #[test]
    fn bad_files_are_refused_with_a_line() {
        let doubled = (1..40).map(|at| format!("k{at}: &k{at} [*k{0}, *k{0}]\n", at - 1));
        let bomb =
            format!("k0: &k0 {}\n{}", "x".repeat(1 << 16), doubled.collect::<Vec<_>>().concat());
        for (text, why) in [
            ("a: 1\nb: [\n", "line 3: "),
            ("- a\n", "line 1: the file must be one mapping"),
            ("a: 1\n---\nb: 2\n", "line 3: the file must have only one document"),
            ("a: &a [*a]", "line 1: an alias refers to a value that contains it"),
            (&format!("a: {}{}", "[".repeat(99), "]".repeat(99)), "nested deeper than 65 levels"),
            (&bomb, "more than 128 MiB of text"),
            (
                &format!("? {}\n: [{}]", "k".repeat(1 << 20), "~,".repeat(200)),
                "the keys take more than 128 MiB",
            ),
            ("a: {{ NAME }}", "line 1: a key must be a word"),
            ("a:\n  <<: b", "line 2: `<<` needs a mapping"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
