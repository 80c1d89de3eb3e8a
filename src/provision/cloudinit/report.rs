//! Reports problems with user-data to the journal, the console and the login message.

use std::io::Write;

use tracing::{error, info, warn};

use super::Root;
use super::sources::Source;
use crate::wire::cloud_config::finding::{Finding, Kind};
use base::exit::chain;
use base::motd::LoginMessage;

/// Most findings for the console and the login message. More would not fit on a screen and would be
/// slow on a serial console.
const FINDINGS_MAX: usize = 20;

/// Problems of one run.
pub(crate) struct Report<'a> {
    console: &'a mut (dyn Write + Send),
    program: &'static str,
    lines: Vec<String>,
    /// Problems that `corebox status` counts.
    errors: Vec<String>,
}

impl std::fmt::Debug for Report<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Report").field("lines", &self.lines).finish_non_exhaustive()
    }
}

impl<'a> Report<'a> {
    pub(crate) fn new(console: &'a mut (dyn Write + Send)) -> Self {
        Self { console, program: "coreos-cloudinit", lines: Vec::new(), errors: Vec::new() }
    }

    /// Names another program on the console.
    pub(crate) fn of_program(self, program: &'static str) -> Self {
        Self { program, ..self }
    }

    /// Reports an error everywhere.
    pub(crate) fn error(&mut self, words: &str) {
        error!("{words}");
        self.show_error(words);
    }

    /// Reports an error that the caller writes to the journal.
    pub(crate) fn show_error(&mut self, words: &str) {
        self.show(words);
        self.errors.push(words.to_owned());
    }

    /// Reports findings: all of them to the journal, the first ones to the console and login
    /// message.
    pub(super) fn findings(&mut self, findings: &[Finding]) {
        let mut shown = 0;
        for finding in findings {
            match finding.kind {
                Kind::Error => error!("user-data {finding}"),
                Kind::Warning | Kind::Deprecated => warn!("user-data {finding}"),
                Kind::Info => info!("user-data {finding}"),
            }
            if finding.kind == Kind::Error && self.errors.len() < FINDINGS_MAX {
                self.errors.push(format!("user-data {finding}"));
            }
            if matches!(finding.kind, Kind::Error | Kind::Warning) && shown < FINDINGS_MAX {
                self.show(&format!("user-data {finding}"));
                shown += 1;
            }
        }
        if shown == FINDINGS_MAX {
            self.show("the journal has everything that was found in user-data");
        }
    }

    /// Shows a remark on the console and in the login message.
    pub(crate) fn show(&mut self, words: &str) {
        // The machine may have no console.
        self.console.write_all(format!("{}: {words}\r\n", self.program).as_bytes()).ok();
        self.lines.push(words.to_owned());
    }

    /// Replaces the login message that the last run with the same sources wrote.
    pub(super) fn write_login_message(self, sources: &[Source], root: &Root) {
        self.write_login_message_as(&name_of(sources), root);
    }

    /// Replaces the login message with this name.
    pub(crate) fn write_login_message_as(self, name: &str, root: &Root) {
        let mut lines: Vec<_> = self.lines.iter().map(|line| format!("  {line}")).collect();
        if !lines.is_empty() {
            lines.insert(0, "This machine is not all that its user-data asks for:".to_owned());
        }

        let message = LoginMessage::new(&root.at("/"), &format!("50-{name}"));
        if let Err(error) = message.set_for_config(&lines, &self.errors) {
            warn!(why = chain(&error), "cannot change the login message");
        }
    }
}

/// Returns the name of the login message for these sources. A boot has several runs, each with its own
/// file.
fn name_of(sources: &[Source]) -> String {
    let names: Vec<_> = sources.iter().map(Source::to_string).collect();
    let name = names.join(" ");
    let words = name.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut name = words.collect::<Vec<_>>().join("-");
    name.truncate(100);
    format!("cloudinit-{name}")
}

#[cfg(test)]
mod tests {
    use std::{fs, io};

    use super::*;

    #[test]
    fn error_counts_behind_any_number_of_warnings() {
        let folder = tempfile::tempdir().unwrap();
        let errors_of = |findings: &[Finding]| {
            let mut console = io::sink();
            let mut report = Report::new(&mut console);
            report.findings(findings);
            report.write_login_message_as("a", &Root::new(folder.path()));
            base::motd::config_errors(folder.path()).into_values().flatten().collect::<Vec<_>>()
        };

        let mut findings = vec![Finding::warning(1, "unknown"); FINDINGS_MAX];
        assert_eq!(errors_of(&findings), [""; 0]);
        findings.push(Finding::error(2, "odd"));
        assert_eq!(errors_of(&findings), ["user-data line 2: error: odd"]);
    }

    #[test]
    fn login_message_lasts_until_the_next_clean_run() {
        let folder = tempfile::tempdir().unwrap();
        let root = Root::new(folder.path());
        let sources = [Source::File("/oem/a.yml".into()), Source::KernelCommandLine];
        let shown =
            folder.path().join("run/motd.d/50-cloudinit-file-oem-a-yml-the-kernel-s-command-line");
        let mut console = Vec::new();
        let mut report = Report::new(&mut console);
        report.findings(&[Finding::error(3, "odd"), Finding::deprecated(4, "works")]);
        report.error("unit `a.service`");
        report.write_login_message(&sources, &root);
        assert_eq!(
            fs::read_to_string(&shown).unwrap(),
            "\nThis machine is not all that its user-data asks for:\n  user-data line 3: error: odd\n  \
             unit `a.service`\n"
        );
        let said = String::from_utf8(console).unwrap();
        assert!(said.starts_with("coreos-cloudinit: user-data line 3: error: odd\r\n"), "{said}");

        Report::new(&mut io::sink()).write_login_message(&sources, &root);
        assert!(!shown.exists());
        Report::new(&mut io::sink()).write_login_message(&sources, &root);
    }
}
