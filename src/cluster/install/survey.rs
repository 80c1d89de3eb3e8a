//! Facts of a server as `scripts/survey.sh` prints them, and the servers that cannot be installed. Pure.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;

use crate::agent::handover::Description;
use base::board::Board;
use rpc::wire::report::sentence;

pub(super) const SCRIPT: &str = include_str!("scripts/survey.sh");
/// Kernel option of a system in memory that returns to the old one unless it gets its proof.
pub(super) const UNPROVED: &str = "corebox.unproved";
/// Least memory that a kernel reports on a server with 1 GiB, in bytes.
const MEMORY_BYTES_MIN: u64 = 880 << 20;

/// Reason why a server is refused, for its owner.
pub(super) type Refusal = String;

/// Sections of the output, by their names.
#[derive(Debug, Clone, Default)]
pub(super) struct Survey(BTreeMap<String, String>);

impl Survey {
    pub(super) fn parse(output: &str) -> Result<Self, Refusal> {
        // A login script may print something first.
        let sections = output
            .split("\n@@")
            .skip(1)
            .map(|section| section.split_once('\n').unwrap_or((section, "")));
        let survey =
            Self(sections.map(|(name, text)| (name.to_owned(), text.to_owned())).collect());
        if survey.0.contains_key("end") {
            Ok(survey)
        } else {
            Err("its answer is cut short".to_owned())
        }
    }

    pub(super) fn lines(&self, section: &str) -> impl Iterator<Item = &str> {
        self.0.get(section).into_iter().flat_map(|text| text.lines())
    }

    /// Returns a fact; empty if the server has none.
    pub(super) fn fact(&self, name: &str) -> &str {
        self.lines("facts")
            .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
            .unwrap_or_default()
            .trim()
    }

    /// Returns the output of `ip` or `lsblk`. None at all counts as the default.
    pub(super) fn json<T: DeserializeOwned + Default>(&self, section: &str) -> Result<T, Refusal> {
        match self.0.get(section).map(|text| text.trim()).filter(|text| !text.is_empty()) {
            None => Ok(T::default()),
            Some(text) => serde_json::from_str(text)
                .map_err(|why| format!("its list of {section} cannot be read: {why}")),
        }
    }

    /// Returns the driver of a disk or a card, and those of the devices above it.
    pub(super) fn drivers(&self, section: &str, device: &str) -> Vec<String> {
        let words = self
            .lines(section)
            .map(str::split_whitespace)
            .find_map(|mut words| (words.next()? == device).then_some(words));
        words.into_iter().flatten().map(sentence).collect()
    }

    /// Returns the answer of CoreBox, if the server has that program.
    pub(super) fn description(&self) -> Option<Description> {
        serde_json::from_str(self.fact("description")).ok()
    }

    pub(super) fn options(&self) -> impl Iterator<Item = &str> {
        self.fact("options").split_whitespace()
    }

    fn bytes(&self, name: &str) -> u64 {
        self.fact(name).parse::<u64>().unwrap_or(0).saturating_mul(1024)
    }

    /// Returns the board of a server that has passed [`Self::check_machine`].
    pub(super) fn board(&self) -> Board {
        self.fact("arch").parse().unwrap_or_default()
    }

    /// Refuses a server on which no image can run.
    pub(super) fn check_machine(&self) -> Result<(), Refusal> {
        let (arch, container) = (sentence(self.fact("arch")), sentence(self.fact("container")));
        Err(if arch.parse::<Board>().is_err() {
            format!("its CPU is {arch}, and there are images for x86-64 and arm64")
        } else if self.board() == Board::Arm64 && self.fact("uefi").is_empty() {
            "it has not booted by UEFI, which the image for arm64 needs".to_owned()
        } else if !["", "none"].contains(&&*container) {
            format!("it is a container ({container}), which has no kernel of its own")
        } else if self.fact("xen") == "PV" {
            "it is a paravirtual guest of Xen, which has no firmware to boot the image".to_owned()
        } else if self.fact("secure-boot") == "1" {
            "Secure Boot is on, and the image is not signed for it; turn it off".to_owned()
        } else if self.fact("systemd").is_empty() {
            "its system has no systemd; boot Debian, Ubuntu or the provider's rescue system"
                .to_owned()
        } else if self.bytes("memory") < MEMORY_BYTES_MIN {
            format!("it has {} MiB of memory, and needs 1 GiB", self.bytes("memory") >> 20)
        } else {
            return Ok(());
        })
    }

    /// Refuses a server without room for the staged files, or for an initrd of this size.
    pub(super) fn check_room(
        &self,
        staged_bytes: u64,
        initrd_bytes: Option<u64>,
    ) -> Result<(), Refusal> {
        let is_in_memory = ["tmpfs", "overlay", "rootfs"].contains(&self.fact("stage-type"));
        // The kernel reads the initrd, and then copies it.
        let needed = 2 * initrd_bytes.unwrap_or(0) + if is_in_memory { staged_bytes } else { 0 };
        let (free, room) = (self.bytes("free-memory"), self.bytes("stage-room"));

        Err(if initrd_bytes.is_some() && self.fact("kexec-disabled") != "0" {
            "its kernel has no kexec, or has turned it off; boot the provider's rescue system, and give `--no-kexec`".to_owned()
        } else if free < needed {
            format!(
                "{} MiB of its memory are free, and {} are needed; stop its services",
                free >> 20,
                needed >> 20
            )
        } else if room < staged_bytes {
            format!(
                "its /var/lib has room for {} MiB, and {} are needed",
                room >> 20,
                staged_bytes >> 20
            )
        } else {
            return Ok(());
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns the recorded survey of a Debian server, with other sections or further facts.
    pub(in crate::install) fn with(changes: &[(&str, &str)]) -> Survey {
        let mut survey = Survey::parse(include_str!("../../../testbed/inputs/survey.txt")).unwrap();
        for (section, text) in changes {
            let kept =
                survey.0.get(*section).filter(|_| *section == "facts").cloned().unwrap_or_default();
            survey.0.insert((*section).to_owned(), format!("{text}\n{kept}"));
        }
        survey
    }

    #[test]
    fn server_that_cannot_run_the_image_is_refused() {
        let check = |facts| {
            let survey = with(&[("facts", facts)]);
            survey.check_machine().and(survey.check_room(300 << 20, Some(250 << 20)))
        };

        assert_eq!(check("free-memory=600000"), Ok(()));
        for (facts, why) in [
            ("arch=riscv64", "its CPU is riscv64"),
            ("arch=aarch64\nuefi=", "UEFI"),
            ("container=lxc", "a container"),
            ("xen=PV", "Xen"),
            ("secure-boot=1", "Secure Boot"),
            ("systemd=", "no systemd"),
            ("memory=500000", "needs 1 GiB"),
            ("free-memory=500000", "500 are needed"),
            ("free-memory=600000\nstage-type=overlay", "800 are needed"),
            ("stage-room=1000", "300 are needed"),
            ("kexec-disabled=1", "--no-kexec"),
        ] {
            assert!(check(facts).unwrap_err().contains(why), "{facts}");
        }
    }

    #[test]
    fn cut_answer_is_never_taken_for_a_whole_one() {
        let whole = include_str!("../../../testbed/inputs/survey.txt").trim_end();
        assert!((0..whole.len()).step_by(7).all(|bytes| Survey::parse(&whole[..bytes]).is_err()));
    }
}
