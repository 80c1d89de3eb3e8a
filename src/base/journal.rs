//! Logging to stderr, which systemd forwards to the journal.

use std::fmt;
use std::sync::OnceLock;

use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// For the journal: with a priority prefix (`sd-daemon(3)`) and without a time.
    Journal,
    /// For a person at a terminal.
    Terminal,
}

/// Content of log lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Encoding {
    /// The message, then `field=value`.
    #[default]
    Text,
    /// An object with `level`, `ts`, `msg` and the fields, as in etcd.
    Json,
}

/// Replaces the filter of the log. Returns `true` on success.
type Change = Box<dyn Fn(EnvFilter) -> bool + Send + Sync>;

/// Changes the level of this process's log. Set by the first [`start`].
static CHANGE: OnceLock<Change> = OnceLock::new();

/// Starts logging at `level` and above. Later calls have no effect.
pub fn start(level: &str, format: Format) {
    start_to(level, format, Encoding::Text, BoxMakeWriter::new(std::io::stderr));
}

/// Starts logging like [`start`], with another encoding or to other places than standard error.
pub(crate) fn start_to(level: &str, format: Format, encoding: Encoding, writer: BoxMakeWriter) {
    let filter = EnvFilter::try_new(directives(level)).unwrap_or_else(|_| EnvFilter::new("info"));
    // A failed write is dropped. By default the crate reports it with `eprintln!`, which panics if
    // nobody reads standard error, and a panic ends the process.
    let builder = tracing_subscriber::fmt().with_writer(writer).log_internal_errors(false);
    // Only the outermost layer can be reloaded.
    let (started, change): (_, Change) = match (format, encoding) {
        (Format::Journal, _) | (_, Encoding::Json) => {
            let builder =
                builder.event_format(LineFormat { format, encoding }).with_env_filter(filter);
            let builder = builder.with_filter_reloading();
            let handle = builder.reload_handle();
            (builder.try_init(), Box::new(move |filter| handle.reload(filter).is_ok()))
        }
        (Format::Terminal, Encoding::Text) => {
            let builder = builder.with_target(false).compact().with_env_filter(filter);
            let builder = builder.with_filter_reloading();
            let handle = builder.reload_handle();
            (builder.try_init(), Box::new(move |filter| handle.reload(filter).is_ok()))
        }
    };
    // Initialization fails only if a log exists. Then that one stays adjustable.
    if started.is_ok() {
        CHANGE.get_or_init(|| change);
    }
}

/// Changes the log level. Returns `false` if there is no log or no such level.
pub fn change(level: &str) -> bool {
    let Ok(filter) = EnvFilter::try_new(directives(level)) else { return false };
    let changed = CHANGE.get().is_some_and(|change| change(filter));
    if changed {
        tracing::info!(level, "another log level");
    }
    changed
}

/// Returns the filter for a level. openraft logs each of its steps and repeats the reason for its
/// end, so its events appear only at `debug`, from warnings on. Our own events cover the rest.
fn directives(level: &str) -> String {
    let library = if level == "debug" { "warn" } else { "off" };
    format!("{level},openraft={library}")
}

/// Writes lines for programs. Those for the journal begin with a priority such as `<6>`, so that
/// `journalctl -p` works.
#[derive(Debug)]
struct LineFormat {
    format: Format,
    encoding: Encoding,
}

impl<S, N> FormatEvent<S, N> for LineFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        if self.format == Format::Journal {
            write!(writer, "<{}>", priority(*event.metadata().level()))?;
        }
        if self.encoding == Encoding::Json {
            return writeln!(writer, "{}", Value::Object(JsonFields::of(event)?.0));
        }
        context.field_format().format_fields(writer.by_ref(), event)?;
        writeln!(writer)
    }
}

/// Fields of an event. Numbers and booleans keep their types.
#[derive(Debug, Default)]
struct JsonFields(Map<String, Value>);

impl JsonFields {
    fn of(event: &Event<'_>) -> Result<Self, fmt::Error> {
        let (mut fields, mut time) = (Self::default(), String::new());
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        let level = event.metadata().level().as_str().to_ascii_lowercase();
        fields.0.extend([("level".into(), level.into()), ("ts".into(), time.into())]);
        event.record(&mut fields);
        Ok(fields)
    }

    fn add(&mut self, field: &Field, value: impl Into<Value>) {
        let name = match field.name() {
            "message" => "msg".to_owned(),
            taken @ ("level" | "ts" | "msg") => format!("field-{taken}"),
            name => name.to_owned(),
        };
        self.0.insert(name, value.into());
    }
}

impl Visit for JsonFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value);
    }
}

/// Returns the syslog priority of a level.
fn priority(level: Level) -> u8 {
    match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        Level::DEBUG | Level::TRACE => 7,
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::process::Stdio;

    use super::*;
    use crate::exit;

    /// Set to the format for the child process that logs.
    const AGAIN: &str = "COREBOX_TEST_READER";

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the process that logs is this test, again")]
    fn process_outlives_the_reader_of_its_log() {
        if let Some(reader) = std::env::var_os(AGAIN) {
            exit::end_on_panic();
            start("info", if reader == "journal" { Format::Journal } else { Format::Terminal });
            // From here on, nobody reads standard error.
            std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
            for line in 0..3 {
                tracing::info!(line, "nobody reads this");
            }
            std::io::stdout().write_all(b"still here").unwrap();
            return;
        }
        for reader in ["journal", "person"] {
            let mut child = std::process::Command::new(std::env::current_exe().unwrap())
                .args(["--exact", std::thread::current().name().unwrap(), "--nocapture"])
                .env(AGAIN, reader)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .spawn()
                .unwrap();
            drop(child.stderr.take());
            drop(child.stdin.take());
            let ended = child.wait_with_output().unwrap();
            let said = String::from_utf8_lossy(&ended.stdout);
            assert!(ended.status.success() && said.contains("still here"), "{reader}: {ended:?}");
        }
    }

    #[test]
    fn openraft_logs_only_at_debug() {
        assert_eq!(directives("info"), "info,openraft=off");
        assert_eq!(directives("debug"), "debug,openraft=warn");
        assert!(EnvFilter::try_new(directives("info")).is_ok());
    }

    #[test]
    fn levels_have_their_syslog_priority() {
        assert_eq!(priority(Level::ERROR), 3);
        assert_eq!(priority(Level::TRACE), 7);
    }

    #[test]
    fn json_line_has_the_fields_of_etcd() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let format = LineFormat { format: Format::Journal, encoding: Encoding::Json };
        let log =
            tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).event_format(format);
        let event = || tracing::warn!(level = "debug", term = 2, "two\n\"lines\"");
        tracing::subscriber::with_default(log.finish(), event);
        let text = std::fs::read_to_string(&file).unwrap();
        assert_eq!(text.lines().count(), 1);
        let mut line: Value = serde_json::from_str(text.strip_prefix("<4>").unwrap()).unwrap();
        line["ts"].take().as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
        let expected =
            r#"{"level":"warn","ts":null,"msg":"two\n\"lines\"","field-level":"debug","term":2}"#;
        assert_eq!(line, expected.parse::<Value>().unwrap());
    }
}
