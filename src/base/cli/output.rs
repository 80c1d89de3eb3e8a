//! Standard output and standard error. No other file of the applets writes to them.
//!
//! A closed pipe (`| head`) is not an error: the rest of the output is dropped. Any other failure of standard
//! output, such as a full disk, fails the process at its end.

use std::fmt;
use std::io::{self, IsTerminal as _, Write};
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use comfy_table::{ContentArrangement, Table, presets};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::cli::{BINARY, environment};
use crate::exit::Exit;

/// First failure of the standard output of this process.
static FAILURE: OnceLock<io::Error> = OnceLock::new();

/// Format of a listing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// Columns for people.
    #[default]
    Table,
    /// JSON for programs.
    Json,
    /// YAML for programs and people.
    Yaml,
}

impl FromStr for Format {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "table" => Ok(Self::Table),
            "json" => Ok(Self::Json),
            "yaml" => Ok(Self::Yaml),
            _ => Err("write `table`, `json` or `yaml`".to_owned()),
        }
    }
}

/// Makes the argument `--output table|json|yaml`.
pub fn format_argument() -> clap::Arg {
    clap::Arg::new("output")
        .long("output")
        .value_name("FORMAT")
        .help("Write as `table`, `json` or `yaml`")
        .value_parser(Format::from_str)
        .default_value("table")
}

/// A listing: the same rows for people and for programs.
#[derive(Debug, Clone)]
pub struct Listing<'a, T> {
    /// The columns' names.
    pub headers: &'a [&'a str],
    /// Rows as programs read them.
    pub rows: &'a [T],
    /// Returns the cells of a row, one for each column.
    pub cells: fn(&T) -> Vec<String>,
}

/// Output streams of an applet.
pub struct Output {
    out: Box<dyn Write + Send>,
    err: Box<dyn Write + Send>,
    /// Width of the terminal; `None` if the output is not a terminal, and lines may have any length.
    columns: Option<u16>,
    colours: Colours,
    /// `true` if standard error is a terminal.
    shows_progress: bool,
    /// `None` unless there is a terminal, at which somebody can answer a question.
    keyboard: Option<Keyboard>,
}

/// Blocks until the user has typed a line. Returns `None` at the end of the input.
pub type Keyboard = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// Use of colours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Colours {
    /// The output is a terminal.
    On,
    /// The output is not a terminal, or `NO_COLOR` is set.
    Off,
}

impl fmt::Debug for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Output").field("columns", &self.columns).finish_non_exhaustive()
    }
}

impl Output {
    /// Opens the streams of this process.
    pub fn of_process() -> Self {
        let out = io::stdout();
        let terminal = out.is_terminal();
        let plain = environment::variable("NO_COLOR").is_some();
        let read_line = || io::stdin().lines().next().and_then(Result::ok);
        Self {
            columns: if terminal { columns_of(&out) } else { None },
            colours: if terminal && !plain { Colours::On } else { Colours::Off },
            shows_progress: io::stderr().is_terminal(),
            keyboard: io::stdin().is_terminal().then(|| Arc::new(read_line) as Keyboard),
            out: Box::new(out),
            err: Box::new(io::stderr()),
        }
    }

    /// Creates an output that keeps its text, for tests.
    pub fn kept() -> (Self, Kept) {
        let kept = Kept::default();
        (Self::diverted(kept.out.clone(), kept.err.clone(), None, None), kept)
    }

    /// Creates the output of a command whose user is elsewhere, and may have a terminal with so many `columns`.
    pub fn diverted(
        out: impl Write + Send + 'static,
        err: impl Write + Send + 'static,
        columns: Option<u16>,
        keyboard: Option<Keyboard>,
    ) -> Self {
        let (out, err) = (Box::new(out), Box::new(err));
        Self { out, err, columns, colours: Colours::Off, shows_progress: false, keyboard }
    }

    /// Returns the width of the terminal, if the output is one.
    pub const fn columns(&self) -> Option<u16> {
        self.columns
    }

    pub fn keyboard(&self) -> Option<Keyboard> {
        self.keyboard.clone()
    }

    /// Returns the use of colours.
    pub const fn colours(&self) -> Colours {
        self.colours
    }

    /// Writes a line to standard output.
    pub fn line(&mut self, text: impl fmt::Display) {
        record(writeln!(self.out, "{text}"));
    }

    /// Writes text to standard output, without a line break at its end.
    pub fn text(&mut self, text: impl fmt::Display) {
        record(write!(self.out, "{text}").and_then(|()| self.out.flush()));
    }

    /// Writes bytes, text or not, to standard output.
    pub fn bytes(&mut self, bytes: &[u8]) {
        record(self.out.write_all(bytes).and_then(|()| self.out.flush()));
    }

    /// Returns `true` once a write to standard output has failed. An endless command then stops.
    pub fn has_failed(&self) -> bool {
        FAILURE.get().is_some()
    }

    /// Returns the result of the process: `exit`, unless it means success and some output was lost.
    pub fn finish(mut self, exit: Exit) -> Exit {
        let Some(error) = FAILURE.get().filter(|error| error.kind() != io::ErrorKind::BrokenPipe)
        else {
            return exit;
        };
        self.complain(format_args!("{BINARY}: cannot write to standard output: {error}"));
        if exit.code() == 0 { Exit::Failure } else { exit }
    }

    /// Writes a line to standard error.
    pub fn complain(&mut self, text: impl fmt::Display) {
        ignore_closed(writeln!(self.err, "{text}"));
    }

    /// Writes a question to standard error, and leaves its line open for the answer.
    pub fn prompt(&mut self, text: impl fmt::Display) {
        ignore_closed(write!(self.err, "{text}").and_then(|()| self.err.flush()));
    }

    /// Shows the progress of long work on a terminal, in place of the one before. An empty text removes
    /// it. Elsewhere it writes nothing.
    pub fn progress(&mut self, text: impl fmt::Display) {
        if self.shows_progress {
            ignore_closed(write!(self.err, "\r{text}\x1b[K").and_then(|()| self.err.flush()));
        }
    }

    /// Writes a listing.
    ///
    /// # Panics
    ///
    /// Panics if a row contains a map whose keys are not strings.
    pub fn listing<T: Serialize>(&mut self, format: Format, listing: &Listing<'_, T>) {
        let text = match format {
            Format::Table => table(listing, self.columns),
            Format::Json => {
                serde_json::to_string_pretty(listing.rows).expect("keys of a row are strings")
            }
            Format::Yaml => serde_yaml::to_string(listing.rows)
                .expect("keys of a row are strings")
                .trim_end()
                .to_owned(),
        };
        self.line(text);
    }
}

/// Records the first failure of standard output.
fn record(written: io::Result<()>) {
    if let Err(error) = written {
        FAILURE.get_or_init(|| error);
    }
}

/// Ignores a failure of standard error, since there is no other place to report it.
fn ignore_closed(written: io::Result<()>) {
    drop(written);
}

fn columns_of(out: &io::Stdout) -> Option<u16> {
    let size = rustix::termios::tcgetwinsize(out).ok()?;
    (size.ws_col > 0).then_some(size.ws_col)
}

fn table<T>(listing: &Listing<'_, T>, columns: Option<u16>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(listing.headers.iter().copied());
    table.add_rows(listing.rows.iter().map(listing.cells));
    if let Some(columns) = columns {
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(columns);
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

/// Text that an output for tests has kept.
#[derive(Debug, Clone, Default)]
pub struct Kept {
    out: Buffer,
    err: Buffer,
}

impl Kept {
    /// Returns the standard output.
    pub fn out(&self) -> String {
        self.out.text()
    }

    /// Returns the standard error.
    pub fn err(&self) -> String {
        self.err.text()
    }
}

#[derive(Debug, Clone, Default)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl Buffer {
    fn text(&self) -> String {
        let bytes = self.0.lock();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the first names of a list for a sentence, with the number of the others.
pub fn some_of(names: &[impl AsRef<str>], names_max: usize) -> String {
    let first: Vec<_> = names.iter().take(names_max).map(AsRef::as_ref).collect();
    match names.len() - first.len() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    struct Row {
        unit: &'static str,
        state: &'static str,
    }

    const ROWS: &[Row] = &[
        Row { unit: "a.service", state: "active" },
        Row { unit: "longer.service", state: "failed because the disk is full" },
    ];

    fn listing() -> Listing<'static, Row> {
        Listing {
            headers: &["UNIT", "STATE"],
            rows: ROWS,
            cells: |row| vec![row.unit.to_owned(), row.state.to_owned()],
        }
    }

    fn written(format: Format) -> String {
        let (mut output, kept) = Output::kept();
        output.listing(format, &listing());
        kept.out()
    }

    #[test]
    fn tables_have_no_borders() {
        assert_eq!(
            written(Format::Table),
            "UNIT            STATE\n\
             a.service       active\n\
             longer.service  failed because the disk is full\n",
        );
    }

    #[test]
    fn a_table_fits_the_terminal() {
        let text = table(&listing(), Some(32));
        assert!(text.lines().all(|line| line.chars().count() <= 32), "{text}");
        assert!(text.contains("longer.service"), "{text}");
    }

    #[test]
    fn programs_read_the_same_rows() {
        assert!(written(Format::Json).starts_with("[\n  {\n    \"unit\": \"a.service\""));
        assert!(written(Format::Yaml).starts_with("- unit: a.service\n  state: active\n"));
    }
}
