//! Output of `coreos-cloudinit --plan`.

use crate::cloudinit::preview::{LineKind, PreviewLine};
use base::cli::output::{Colours, Output};

/// Output for an empty plan.
const NOTHING: &str = "Nothing would change on this machine.";

/// Writes a plan.
pub(super) fn show(lines: &[PreviewLine], output: &mut Output) {
    if lines.is_empty() {
        output.line(NOTHING);
    }
    for line in lines {
        match (output.colours(), colour(line.kind)) {
            (Colours::On, Some(code)) => output.line(format!("\x1b[{code}m{}\x1b[0m", line.text)),
            (Colours::On | Colours::Off, _) => output.line(&line.text),
        }
    }
}

/// Returns the colour that diffs have had since `git`: bold, cyan, green, red.
const fn colour(kind: LineKind) -> Option<&'static str> {
    match kind {
        LineKind::Title => Some("1"),
        LineKind::Hunk => Some("36"),
        LineKind::Added => Some("32"),
        LineKind::Removed => Some("31"),
        LineKind::Context => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_without_lines_is_one_sentence() {
        let (mut output, kept) = Output::kept();
        show(&[], &mut output);
        assert_eq!(kept.out(), format!("{NOTHING}\n"));
    }

    #[test]
    fn colours_need_a_terminal() {
        let (mut output, kept) = Output::kept();
        show(&[PreviewLine { kind: LineKind::Added, text: "+a".to_owned() }], &mut output);
        assert_eq!(kept.out(), "+a\n");
    }
}
