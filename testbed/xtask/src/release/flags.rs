//! Flags of `cargo xtask release`.

use std::path::PathBuf;

use super::place::Place;
use crate::board::Board;
use crate::build::Build;
use crate::dist::{Platforms, existing, lasting};
use crate::formats::Format;
use crate::run::{Failure, split_flags};

/// Part of a release that can run alone, so that the build never sees the private key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Writes the public key.
    Key,
    Build,
    Publish,
}

#[derive(Debug)]
pub(super) struct Flags {
    pub(super) place: Place,
    /// URL from which machines fetch the feed.
    pub(super) url: Option<String>,
    pub(super) key: Option<PathBuf>,
    pub(super) former_key: Option<PathBuf>,
    pub(super) trust: Vec<PathBuf>,
    pub(super) formats: Vec<Format>,
    pub(super) platforms: Platforms,
    pub(super) version: Option<String>,
    pub(super) floor: Option<String>,
    pub(super) withdraw: Option<String>,
    pub(super) only: Option<Step>,
    pub(super) build: Build,
    pub(super) has_trial: bool,
    pub(super) takes_any_key: bool,
}

impl Flags {
    pub(super) fn parse(words: &[&str]) -> Result<Self, Failure> {
        let usage = |text: &str| Failure::Usage(text.to_owned());
        let (mut place, mut flags) = (None, Self::to(Place::Directory(PathBuf::new())));
        let mut words = split_flags(words);

        while let Some(flag) = words.next() {
            let mut value =
                || words.next().ok_or_else(|| usage(&format!("`{flag}` needs a value")));
            // A workflow passes an input that nobody has filled in as an empty text.
            let given = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
            match flag {
                "--to" => place = Some(Place::parse(value()?)?),
                "--feed" => flags.url = given(value()?),
                "--key" => flags.key = Some(lasting(value()?)?),
                "--former-key" => flags.former_key = Some(existing(value()?)?),
                "--trust" => flags.trust.push(existing(value()?)?),
                "--format" => flags.formats.extend(Format::parse(value()?)?),
                "--boards" => flags.platforms.boards.extend(Board::parse(value()?)?),
                "--macos" => flags.platforms.has_macos = true,
                "--version" => flags.version = given(value()?),
                "--floor" => flags.floor = given(value()?),
                "--withdraw" => flags.withdraw = given(value()?),
                "--only" => {
                    flags.only = Some(match value()? {
                        "key" => Step::Key,
                        "build" => Step::Build,
                        "publish" => Step::Publish,
                        _ => return Err(usage("`--only` takes `key`, `build` or `publish`")),
                    });
                }
                "--any-key" => flags.takes_any_key = true,
                "--dev" => flags.build = Build::Dev,
                "--no-trial" => flags.has_trial = false,
                _ => return Err(usage(&format!("unexpected `{flag}`"))),
            }
        }

        if flags.withdraw.is_some() && (flags.version.is_some() || flags.floor.is_some()) {
            return Err(usage(
                "`--withdraw` builds nothing, so it takes no `--version` or `--floor`",
            ));
        }
        if flags.url.as_ref().is_some_and(|url| !url.ends_with(&format!("/{}", super::FEED))) {
            return Err(usage("`--feed` takes a URL that ends in `/stable.json`"));
        }
        flags.place = place.ok_or_else(|| usage("name the place of the feed with `--to`"))?;
        Ok(flags)
    }

    fn to(place: Place) -> Self {
        Self {
            place,
            url: None,
            key: None,
            former_key: None,
            trust: Vec::new(),
            formats: Vec::new(),
            platforms: Platforms::default(),
            version: None,
            floor: None,
            withdraw: None,
            only: None,
            build: Build::Release,
            has_trial: true,
            takes_any_key: false,
        }
    }

    pub(super) fn includes(&self, step: Step) -> bool {
        self.only.is_none_or(|only| only == step)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn flags_without_an_effect_are_refused() {
        let parse = |line: &str| Flags::parse(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(parse("--to /a --version= --withdraw=1.0.0").unwrap().version, None);
        for line in [
            "--dev",
            "--to /a --only sign",
            "--to /a --feed https://a/",
            "--to /a --withdraw 1.0.0 --version 1.0.1",
        ] {
            assert_matches!(parse(line), Err(Failure::Usage(_)), "{line}");
        }
    }
}
