//! The image of a service's version, which is recorded beside its unit.
//!
//! | route below `/fleet/v1` | body | effect |
//! |---|---|---|
//! | `PUT /images/{unit}` | [`PinRequest`] | records the image of a version, before or after its deploy |

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::wire::boards::Variants;
use crate::wire::service::SECTION;
use crate::wire::service_record::digits;
use crate::wire::{UnitFile, UnitHash};
use base::docker::image_name::repository_of;
use base::docker::run_line::is_plain;

/// Start of the line by which a unit pulls its tag at each start.
const PULL: &str = "-/usr/bin/docker pull ";
const DIGEST_START: &str = "@sha256:";
const DIGEST_DIGITS: usize = 64;

/// Value of `job/<unit>/image-<essence>`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Pin {
    /// `REPOSITORY@sha256:DIGITS`; empty for an image that no registry has, which runs by its tag.
    pub reference: String,
    /// Digits of a later digest of its tag that has turned out to have the same bytes; empty if there is none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub alias: String,
    /// Paths of its `VOLUME`s.
    pub volumes: BTreeSet<String>,
    /// `true` if it has a `HEALTHCHECK`.
    pub has_check: bool,
    /// Id of a machine without an instance that has pulled it; empty if there is none.
    pub spare: String,
    /// Number of the words behind the image that are a part of the service's `entrypoint`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entry_words: Option<usize>,
    #[serde(skip_serializing_if = "Variants::is_plain")]
    pub variants: Variants,
}

impl Pin {
    /// Returns `true` if the digest with these digits is known to be this image.
    pub fn has(&self, digits: &str) -> bool {
        digest_of(&self.reference) == Some(digits) || self.alias == digits
    }

    /// Takes the boards that another record knows, if that is of the same image.
    pub fn learn_boards(&mut self, other: Option<&Self>) {
        if let Some(other) = other.filter(|other| other.reference == self.reference) {
            self.variants.extend(&other.variants);
        }
    }
}

/// Request to record an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinRequest {
    /// The [`essence`] of the version.
    #[serde(with = "digits")]
    pub essence: UnitHash,
    pub pin: Pin,
}

/// Returns the hash of a file without `Instances=`. Versions with the same one have the same image.
pub fn essence(file: &UnitFile) -> UnitHash {
    file.without(SECTION, "Instances").hash()
}

/// Returns the digits of a name with a digest.
pub fn digest_of(reference: &str) -> Option<&str> {
    let (repository, digits) = reference.split_once(DIGEST_START)?;
    let is_valid = repository.starts_with(|first: char| first.is_ascii_alphanumeric())
        && repository.chars().all(is_plain)
        && digits.len() == DIGEST_DIGITS
        && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_valid.then_some(digits)
}

/// Returns the name of an image's repository with a digest. `None` if that is not a valid name.
pub fn with_digest(image: &str, digits: &str) -> Option<String> {
    let reference = format!("{}{DIGEST_START}{digits}", repository_of(image));
    digest_of(&reference).is_some().then_some(reference)
}

/// Returns the image in the `docker run` of a unit.
pub fn named_in(file: &UnitFile) -> Option<&str> {
    file.run_line().map(|run| run.image)
}

/// Returns the `ExecStartPre=` of a unit. One that `is_pinned` to a digest does not pull its tag.
pub fn preparations(file: &UnitFile, is_pinned: bool) -> impl Iterator<Item = &str> {
    let all = file.values("Service", "ExecStartPre");
    all.filter(move |command| !(is_pinned && command.starts_with(PULL)))
}

/// Returns the drop-in that makes a unit run `reference` in place of its tag. `None` if it runs another repository.
pub fn drop_in(file: &UnitFile, reference: &str) -> Option<String> {
    let run = file.run_line()?;
    digest_of(reference)?;
    if repository_of(run.image) != repository_of(reference) {
        return None;
    }

    let line = run.with_image(reference);
    let mut lines = vec!["[Service]".to_owned(), "ExecStart=".into(), format!("ExecStart={line}")];

    let kept: Vec<_> = preparations(file, true).collect();
    if kept.len() < preparations(file, false).count() {
        lines.extend([""].into_iter().chain(kept).map(|value| format!("ExecStartPre={value}")));
    }
    Some(lines.join("\n") + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::UnitOption;

    fn unit(lines: &[(&str, &str)]) -> UnitFile {
        let options = lines.iter().map(|(key, value)| UnitOption::new("Service", *key, *value));
        UnitFile::from_options(options.collect()).unwrap()
    }

    #[test]
    fn only_the_image_is_replaced_and_the_tag_is_not_pulled() {
        let run = "/usr/bin/docker run --rm --hostname db \\\n --init -e \"A=b db\"";
        let file = unit(&[
            ("ExecStartPre", "-/usr/bin/docker rm -f a"),
            ("ExecStartPre", "-/usr/bin/docker pull -q db"),
            ("ExecStart", &format!("{run} db db")),
        ]);
        let reference = with_digest("db:17", &"a".repeat(64)).unwrap();

        let expected = format!(
            "[Service]\nExecStart=\nExecStart={run} {reference} db\n\
             ExecStartPre=\nExecStartPre=-/usr/bin/docker rm -f a\n"
        );
        assert_eq!(drop_in(&file, &reference), Some(expected));
        assert_eq!(drop_in(&file, &format!("other/{reference}")), None);
        assert_eq!(drop_in(&file, "db@sha256:a\nUser=x"), None);
    }

    #[test]
    fn port_of_a_registry_is_no_tag() {
        let images = ["a:5000/b", "a:5000/b:1", "a:5000/b:1@sha256:0"];
        assert_eq!(images.map(repository_of), ["a:5000/b"; 3]);
    }
}
