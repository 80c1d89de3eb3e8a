//! The one name of each machine, and the machines that are gone. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use fleet_api::wire::api::Machine;
use fleet_api::wire::events::{Attendance, MachineFact, printable};
use fleet_api::wire::registry::DRAIN_FOR_RESTART;
use rpc::wire::machines::SHORT_ID_CHARS;

/// Number of machines that a sentence names.
const NAMES_MAX: usize = 5;

/// The machines that are registered, and those that fleet remembers.
#[derive(Debug, Default)]
pub(crate) struct Names {
    by_id: BTreeMap<String, String>,
    /// Ids by id, short id, address and hostname. `None` stands for a word that fits several machines.
    ids: BTreeMap<String, Option<String>>,
    /// Machines that are not registered, and whose address no other one has taken.
    pub(crate) absent: Vec<MachineFact>,
}

impl Names {
    pub(crate) fn new(present: &[Machine], facts: Vec<MachineFact>) -> Self {
        let mut names = Self::default();
        let mut facts: BTreeMap<_, _> =
            facts.into_iter().map(|fact| (fact.id.clone(), fact)).collect();
        for machine in present {
            let known = facts.remove(&machine.id).map_or_default(|fact| fact.hostname);
            let hostname =
                if machine.hostname.is_empty() { known } else { machine.hostname.clone() };
            let (id, address) = (machine.id.clone(), machine.primary_ip.clone());
            names.add(&MachineFact { id, hostname, address, ..MachineFact::default() });
        }

        let taken: BTreeSet<_> = present.iter().map(|machine| &machine.primary_ip).collect();
        for mut fact in facts.into_values() {
            if taken.contains(&fact.address) {
                // It was reinstalled, so its address and its hostname now mean another machine.
                names.add_by_id(&fact.id, format!("the former {}", printable(fact.name())));
                continue;
            }
            if fact.attendance == Attendance::Present && fact.drain.starts_with(DRAIN_FOR_RESTART) {
                fact.attendance = Attendance::Left;
            }
            names.add(&fact);
            names.absent.push(fact);
        }
        names
    }

    fn add(&mut self, fact: &MachineFact) {
        self.add_by_id(&fact.id, printable(fact.name()));
        self.add_word(fact.name(), &fact.id);
        // A worker may register any text as its address.
        if fact.address.parse::<IpAddr>().is_ok() {
            self.add_word(&fact.address, &fact.id);
        }
    }

    fn add_by_id(&mut self, id: &str, name: String) {
        self.by_id.insert(id.to_owned(), name);
        for word in [id, short(id)] {
            self.add_word(word, id);
        }
    }

    fn add_word(&mut self, word: &str, id: &str) {
        if !word.is_empty() {
            let known = self.ids.entry(word.to_owned()).or_insert_with(|| Some(id.to_owned()));
            known.take_if(|other| other != id);
        }
    }

    fn id_of(&self, word: &str) -> Option<&str> {
        self.ids.get(word)?.as_deref()
    }

    /// Returns the name of a machine: its hostname, or else its address, or else the start of its id.
    pub(crate) fn of<'a>(&'a self, id: &'a str) -> &'a str {
        self.by_id.get(id).map_or_else(|| short(id), String::as_str)
    }

    /// Returns the word for a machine in a command. A worker may call itself anything, so that may be its id.
    pub(crate) fn typed<'a>(&'a self, id: &'a str) -> &'a str {
        let name = self.of(id);
        let is_plain = !name.starts_with('-')
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._:".contains(&byte));
        if is_plain && self.id_of(name) == Some(id) { name } else { id }
    }

    pub(crate) fn lost(&self) -> impl Iterator<Item = &MachineFact> {
        self.absent.iter().filter(|fact| fact.attendance == Attendance::Lost)
    }

    /// Returns the id of the lost machine with this id, address or hostname.
    pub(crate) fn lost_id(&self, word: &str) -> Option<&str> {
        self.id_of(word).filter(|id| self.lost().any(|fact| fact.id == *id))
    }

    /// Replaces the addresses and ids in a sentence of another program. Commands in backticks stay as they are.
    pub(crate) fn put_into(&self, text: &str) -> String {
        let word = |word: &str| {
            let core = word.trim_end_matches([',', ':', ';']);
            let name = self.id_of(core).map_or(core, |id| self.of(id));
            format!("{name}{}", &word[core.len()..])
        };
        let parts = text.split('`').enumerate().map(|(place, part)| {
            if place % 2 == 1 {
                return part.to_owned();
            }
            part.split(' ')
                .map(word)
                .collect::<Vec<_>>()
                .join(" ")
                .replace("the machine the former ", "the former machine ")
        });
        parts.collect::<Vec<_>>().join("`")
    }
}

fn short(id: &str) -> &str {
    id.get(..SHORT_ID_CHARS).unwrap_or(id)
}

/// Joins the first names, and counts the others.
pub(crate) fn listed(names: &[&str]) -> String {
    base::cli::output::some_of(names, NAMES_MAX)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) const LOST: &str = "3ce50409aabbccdd";

    /// Returns the fact of `node2`.
    pub(crate) fn fact(attendance: Attendance) -> MachineFact {
        let [id, hostname, address] = [LOST, "node2", "10.0.0.2"].map(str::to_owned);
        MachineFact { id, hostname, address, attendance, ..MachineFact::default() }
    }

    fn machine(id: &str, hostname: &str, address: &str) -> Machine {
        let [id, hostname, primary_ip] = [id, hostname, address].map(str::to_owned);
        Machine { id, hostname, primary_ip, ..Machine::default() }
    }

    #[test]
    fn sentence_gets_one_name_and_its_commands_stay() {
        let names = Names::new(&[], vec![fact(Attendance::Lost)]);
        assert_eq!(
            names.put_into("on 10.0.0.2: the machine 3ce50409, not 10.0.0.22; `use 3ce50409 now`"),
            "on node2: the machine node2, not 10.0.0.22; `use 3ce50409 now`"
        );
        assert_eq!(["10.0.0.2", "node3"].map(|word| names.lost_id(word)), [Some(LOST), None]);
    }

    #[test]
    fn reinstalled_machine_is_not_lost_and_not_taken_for_its_heir() {
        let names =
            Names::new(&[machine("new", "node2", "10.0.0.2")], vec![fact(Attendance::Lost)]);
        assert_eq!(names.absent, []);
        assert_eq!([names.of(LOST), names.typed("new")], ["the former node2", "node2"]);
        assert_eq!(names.put_into("on the machine 3ce50409"), "on the former machine node2");
    }

    #[test]
    fn command_has_the_id_for_a_shared_or_odd_name() {
        let all = [("a", "web", "1"), ("b", "web", "2"), ("c", "-x", "3"), ("d", "", "$(reboot)")];
        let names = Names::new(&all.map(|(id, name, at)| machine(id, name, at)), Vec::new());
        assert_eq!(all.map(|(id, ..)| names.typed(id)), ["a", "b", "c", "d"]);
    }
}
