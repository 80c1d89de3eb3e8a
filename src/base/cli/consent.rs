//! The one rule for commands that can lose something.
//!
//! Such a command names the loss before it changes anything. On a terminal it asks. Without one it refuses, and names
//! the flag that agrees.

use std::fmt;

use crate::cli::output::Output;
use crate::exit::Hint;
use crate::tasks::blocking;

/// The flag of a command that agrees in advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Consent {
    /// Its spelling, such as `--yes`.
    pub flag: &'static str,
    pub is_given: bool,
}

/// The owner has not agreed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("nothing is changed")]
pub struct NotAgreed {
    flag: &'static str,
}

impl Hint for NotAgreed {
    fn hint(&self) -> Option<String> {
        Some(format!("`{}` agrees without a question", self.flag))
    }
}

impl Consent {
    /// Returns the consent by the usual flag, `--yes`.
    pub const fn yes(is_given: bool) -> Self {
        Self { flag: "--yes", is_given }
    }

    /// Prints each of the `losses`, also if the flag is given, and then gets the answer to a yes-or-no `question`.
    pub async fn get(
        self,
        losses: &[String],
        question: &str,
        output: &mut Output,
    ) -> Result<(), NotAgreed> {
        let terminal = output.keyboard().map(|read_line| move || blocking(move || read_line()));
        self.decide(losses, question, output, terminal).await
    }

    /// `terminal` reads a line, if there is one to ask at.
    async fn decide<F: Future<Output = Option<String>>>(
        self,
        losses: &[impl fmt::Display + Sync],
        question: &str,
        output: &mut Output,
        terminal: Option<impl FnOnce() -> F + Send>,
    ) -> Result<(), NotAgreed> {
        for loss in losses {
            output.complain(format_args!("WARNING: {loss}"));
        }
        if self.is_given {
            return Ok(());
        }

        if let Some(read_line) = terminal {
            output.prompt(format_args!("{question} [y/N] "));
            let answer = read_line().await.unwrap_or_default().trim().to_lowercase();
            if ["y", "yes"].contains(&&*answer) {
                return Ok(());
            }
        }
        Err(NotAgreed { flag: self.flag })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn loss_is_named_and_only_a_yes_or_the_flag_agrees() {
        let cases = [
            (true, None, true),
            (false, None, false),
            (false, Some(Some(" Y ")), true),
            (false, Some(Some("")), false),
            (false, Some(Some("yep")), false),
            (false, Some(None), false),
        ];
        for (is_given, typed, is_agreed) in cases {
            let (mut output, kept) = Output::kept();
            let terminal = typed.map(|line| move || async move { line.map(str::to_owned) });
            let result = Consent::yes(is_given).decide(&["db"], "Go?", &mut output, terminal).await;

            let prompt = if typed.is_some() { "Go? [y/N] " } else { "" };
            assert_eq!(result.is_ok(), is_agreed, "{typed:?}");
            assert_eq!(kept.err(), format!("WARNING: db\n{prompt}"));
        }
    }
}
