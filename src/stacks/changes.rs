//! Compares each new version with the one that runs: what changes, and which of that the owner must agree to.
//!
//! No line has the value of a variable.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::Cluster;
use crate::compose::{self, is_secret_of};
use crate::error::Result;
use crate::gather::Facts;
use crate::routes;
use crate::state::{data_of, options_of};
use fleet_api::wire::stack_api::History;
use fleet_api::wire::stack_record::{ReleasedService, StackRelease};
use fleet_api::wire::unit_file::FLEET_SECTION;
use fleet_api::wire::{UnitFile, UnitHash, built, image};

/// Digits of a digest in a line.
const DIGEST_DIGITS: usize = 12;

/// Differences between two versions of a service.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Difference {
    /// One line for each thing that changes.
    pub lines: Vec<String>,
    /// Sentences about the changes that need consent.
    pub losses: Vec<String>,
    /// `true` if a secret among these returns to an earlier value.
    pub has_old_secret: bool,
}

/// Values by the names of variables.
pub(crate) type Values = BTreeMap<String, String>;

/// Present values of secrets and variables, by their names and their values in an earlier release.
pub(crate) type Successors = BTreeMap<(String, String), String>;

/// A version of a service, with the variables in its secret.
#[derive(Debug)]
struct Version<'a> {
    unit: &'a str,
    file: &'a UnitFile,
    private: Values,
}

/// A service in the releases that have succeeded.
#[derive(Debug)]
struct Past {
    /// Its secret values in each, the oldest first.
    secrets: Vec<Values>,
    /// Variables that had a value for the version that runs. `None` if its releases have not recorded those, as for a
    /// service of 0.3.0 or of a restore. Any may then have had one.
    variables: Option<BTreeSet<String>>,
}

impl Past {
    /// Takes the variables of the version with a hash, or else those of the last deploy that has recorded any.
    fn of<'a>(
        services: impl Iterator<Item = (&'a StackRelease, &'a ReleasedService)> + Clone,
        hash: UnitHash,
    ) -> Self {
        let is_released = services.clone().next().is_some();
        let recorded =
            services.filter(|(it, own)| it.origin.is_some() || !own.variables.is_empty());
        let best = recorded.map(|(_, own)| own).max_by_key(|own| own.hash == hash);
        let variables = best.map(|own| own.variables.clone());
        Self { secrets: Vec::new(), variables: variables.or((!is_released).then(BTreeSet::new)) }
    }
}

impl Facts {
    /// Returns the differences of the changed services, by their units.
    pub async fn differences(&self, cluster: &Cluster) -> Result<BTreeMap<&str, Difference>> {
        let Self { stack, state, history, images, .. } = self;
        let mut all = BTreeMap::new();
        for new in self.changed().filter(|new| !state.is_off(new)) {
            let Some(old) = state.predecessor(stack, new) else {
                let own = cluster.secrets_of(&stack.name, &new.file, new).await?;
                all.insert(new.unit.as_str(), revived(&new.key, own, &self.successors));
                continue;
            };
            let old = (old.name.as_str(), &old.file);
            let mut difference = cluster.difference((&stack.name, history), old, new).await?;

            let has_same_tag = image::named_in(old.1) == image::named_in(&new.file);
            if let Some([old, new]) = images.change(&new.key).filter(|_| has_same_tag) {
                let line =
                    format!("image: digest {old:.DIGEST_DIGITS$} becomes {new:.DIGEST_DIGITS$}");
                difference.lines.insert(0, line);
            }

            for (board, is_for_it) in images.former_boards(new, state) {
                if is_for_it == Some(false) && state.runs_globally_on(new, board) {
                    let key = &new.key;
                    difference.losses.push(format!("{key} stops on each machine with {board}"));
                }
            }
            all.insert(new.unit.as_str(), difference);
        }
        Ok(all)
    }

    /// Returns the sentence for local values that differ from those in the cluster.
    pub fn other_values(&self) -> Option<String> {
        let names = Some(&self.stack.overridden).filter(|names| !names.is_empty())?;
        Some(format!(
            "the cluster has another value of {} than the shell or `.env`, and keeps it for the next deploy; `corebox env set` changes it",
            list(names)
        ))
    }

    /// Returns the sentence for a stack that has only its directory's name, and was last deployed from elsewhere.
    pub fn other_origin(&self) -> Option<String> {
        let Self { stack, state, .. } = self;
        let (before, now) = (self.history.record.place()?, &self.origin.as_ref()?.place);
        (stack.is_name_derived && !state.members.is_empty() && before != now).then(|| {
            format!(
                "the stack {} comes from {before}, and this is {now}; another project needs its own `name:` or `--name`",
                stack.name
            )
        })
    }
}

impl Cluster {
    /// Compares a new version with a deployed unit and its file.
    pub async fn difference(
        &self,
        (stack, history): (&str, &History),
        (unit, file): (&str, &UnitFile),
        new: &compose::Service,
    ) -> Result<Difference> {
        let old = Version { unit, file, private: self.private(env_secret(file), new).await? };
        let private = self.private(env_secret(&new.file), new).await?;
        let next = Version { unit: new.unit.as_str(), file: &new.file, private };

        let releases = history.record.releases.iter();
        let services =
            releases.filter_map(|it| Some((it, history.contents_of(it)?.service(unit)?)));
        let mut past = Past::of(services.clone(), file.hash());
        for (release, service) in services {
            if release.failure.is_empty()
                && versions_of(stack, file) != versions_of(stack, &new.file)
            {
                let label = env_secret(&new.file).and_then(label_of);
                let own =
                    service.secrets.iter().find(|name| label.is_some() && label_of(name) == label);
                let mut values = self.private(own.map(String::as_str), new).await?;
                values.extend(by_label(stack, service.secrets.iter().map(String::as_str)));
                past.secrets.push(values);
            }
        }
        Ok(compare(stack, (&old, &next), new, &past))
    }

    /// Returns the private variables of a unit, and the names of its other secrets by their labels.
    pub(crate) async fn secrets_of(
        &self,
        stack: &str,
        file: &UnitFile,
        service: &compose::Service,
    ) -> Result<Values> {
        let private = self.private(env_secret(file), service).await?;
        Ok(Version { unit: service.unit.as_str(), file, private }.secrets(stack))
    }

    /// Returns the variables in a secret, which may be a new one of `service`.
    async fn private(&self, secret: Option<&str>, service: &compose::Service) -> Result<Values> {
        let Some(name) = secret else { return Ok(Values::new()) };
        Ok(match service.secrets.get(name) {
            Some(value) => lines_of(&value.0),
            None => lines_of(&self.secret(name).await?.unwrap_or_default()),
        })
    }
}

/// Returns the name of the secret with a unit's variables.
pub(crate) fn env_secret(file: &UnitFile) -> Option<&str> {
    file.run_line()?.values(&["--env-file"]).find_map(|path| path.strip_prefix("%d/"))
}

/// Parses such a secret.
pub(crate) fn lines_of(secret: &[u8]) -> Values {
    let text = String::from_utf8_lossy(secret);
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns the name of a stack's secret without its version.
pub(crate) fn label_of(secret: &str) -> Option<&str> {
    secret.rsplit_once('.').map(|(label, _)| label)
}

fn by_label<'a>(stack: &str, secrets: impl Iterator<Item = &'a str>) -> Values {
    let own = secrets.filter(|name| is_secret_of(stack, name));
    own.filter_map(|name| Some((label_of(name)?.to_owned(), name.to_owned()))).collect()
}

/// Returns the names of a unit's secrets that its stack has made, by their labels.
pub(crate) fn versions_of(stack: &str, file: &UnitFile) -> Values {
    by_label(stack, file.values(FLEET_SECTION, "Secret"))
}

impl Version<'_> {
    /// Returns all variables of its container. A value of several lines stands in a secret of its own, and has its name.
    fn environment(&self) -> Values {
        let Some(run) = self.file.run_line() else { return Values::new() };
        let script = run.wrapper.last().copied().unwrap_or_default();
        let public = run.values(&["-e"]).map(|word| {
            let word = word.strip_circumfix('"', '"').unwrap_or(word);
            let (name, value) = word.split_once('=').unwrap_or((word, script));
            (name.to_owned(), value.to_owned())
        });
        public.chain(self.private.clone()).collect()
    }

    /// Returns its secret variables, and its other secrets by their labels.
    fn secrets(&self, stack: &str) -> Values {
        let others = self.file.values(FLEET_SECTION, "Secret");
        let mut all = by_label(stack, others.filter(|name| Some(*name) != env_secret(self.file)));
        all.extend(self.private.clone());
        all
    }
}

fn compare(
    stack: &str,
    (old, new): (&Version<'_>, &Version<'_>),
    service: &compose::Service,
    past: &Past,
) -> Difference {
    let [before, after] = [old, new].map(Version::environment);
    let [old_route, new_route] = [old, new].map(|it| options_of(it.unit, it.file).frontend);
    let [old_image, new_image] =
        [old, new].map(|it| built::label(image::named_in(it.file).unwrap_or_default()));
    let [old_data, new_data] = [old, new].map(|it| list(data_of(it.unit, it.file)));
    let [old_secrets, new_secrets] = [old, new].map(|it| it.secrets(stack));
    let files = |all: &Values, of: &Version<'_>| -> Values {
        all.clone().into_iter().filter(|(name, _)| !of.private.contains_key(name)).collect()
    };

    let lines = [
        change("image", &old_image, &new_image),
        changed_names("variables", &before, &after),
        changed_names("secrets", &files(&old_secrets, old), &files(&new_secrets, new)),
    ];
    let lines = lines.into_iter().flatten().chain(routes::changes(&old_route, &new_route));

    let key = &service.key;
    let emptied = emptied((&before, &after), service, past);
    let returning = returning((&old_secrets, &new_secrets), past);
    let of_values = (!emptied.is_empty())
        .then(|| format!("{key} loses the value of {}; perhaps `.env` is missing", list(&emptied)));
    let unset =
        service.variables.iter().filter(|(_, has_value)| !**has_value).map(|(name, _)| name);
    let unsure = list(unset.filter(|name| past.variables.is_none() && !emptied.contains(name)));
    let of_unknown = (!unsure.is_empty()).then(|| {
        format!("{key} gets no value for {unsure}, and its last deploy has not recorded whether it had one")
    });
    let losses = of_values
        .into_iter()
        .chain(of_unknown)
        .chain(routes::lost_guards(key, &old_route, &new_route));
    Difference {
        lines: lines.chain(change("data", &old_data, &new_data)).collect(),
        losses: losses.chain(leak(key, &list(&returning))).collect(),
        has_old_secret: returning.iter().any(|name| !compose::is_part_of_unit(name)),
    }
}

/// Returns the loss by a service that comes back with secrets which the others have replaced since.
fn revived(key: &str, own: Values, successors: &Successors) -> Difference {
    let replaced = own.into_iter().filter(|pair| successors.contains_key(pair));
    let losses = Vec::from_iter(leak(key, &list(replaced.map(|(name, _)| name))));
    Difference { lines: Vec::new(), has_old_secret: !losses.is_empty(), losses }
}

fn leak(key: &str, names: &str) -> Option<String> {
    (!names.is_empty())
        .then(|| format!("{key} returns to an earlier value of {names}, which may have leaked"))
}

/// Returns the variables that had a value, and are now empty or not set: those of the container, and those of the file.
fn emptied<'a>(
    (before, after): (&'a Values, &Values),
    service: &compose::Service,
    past: &'a Past,
) -> BTreeSet<&'a String> {
    let is_unset = |name: &String| service.variables.get(name) == Some(&false);
    let of_container = before.iter().filter(|(name, value)| {
        let is_gone = || service.lacks_env_file || is_unset(name);
        !value.is_empty() && after.get(*name).map_or_else(is_gone, String::is_empty)
    });
    of_container
        .map(|(name, _)| name)
        .chain(past.variables.iter().flatten().filter(|it| is_unset(it)))
        .collect()
}

/// Returns the secrets whose new values were there before their present ones. So a change that was rolled back can be
/// deployed again.
fn returning<'a>((before, after): (&Values, &'a Values), past: &Past) -> Vec<&'a String> {
    let first = |name: &String, value: &String| {
        past.secrets.iter().position(|all| all.get(name) == Some(value)).unwrap_or(usize::MAX)
    };
    let returns = |(name, new): &(&String, &String)| {
        before.get(*name).is_some_and(|old| first(name, new) < first(name, old))
    };
    after.iter().filter(returns).map(|(name, _)| name).collect()
}

pub(crate) fn list(words: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    words.into_iter().map(|word| word.as_ref().to_owned()).collect::<Vec<_>>().join(", ")
}

pub(crate) fn change(what: &str, old: &str, new: &str) -> Option<String> {
    let [old, new] = [old, new].map(|text| if text.is_empty() { "none" } else { text });
    (old != new).then(|| format!("{what}: {old} becomes {new}"))
}

fn changed_names(what: &str, before: &Values, after: &Values) -> Option<String> {
    let names: BTreeSet<_> = before.keys().chain(after.keys()).collect();
    let changed = names.into_iter().filter_map(|name| match (before.get(name), after.get(name)) {
        (None, _) => Some(format!("{name} is added")),
        (_, None) => Some(format!("{name} is removed")),
        (old, new) => (old != new).then(|| format!("{name} changes")),
    });
    Some(list(changed)).filter(|all| !all.is_empty()).map(|all| format!("{what}: {all}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(text: &str) -> Values {
        lines_of(text.replace(' ', "\n").as_bytes())
    }

    /// Compares two versions with these private variables, after releases with some others.
    fn difference(earlier: &[&str], old: &str, new: &str) -> Difference {
        let file =
            UnitFile::parse("[Service]\nExecStart=/usr/bin/docker run -e PUBLIC=1 web").unwrap();
        let service =
            compose::Service::deployed("web.shop@.service".parse().unwrap(), file.clone());
        let version =
            |text| Version { unit: service.unit.as_str(), file: &file, private: values(text) };
        let secrets = earlier.iter().chain([&old]).map(|text| values(text)).collect();

        let past = Past { secrets, variables: Some(BTreeSet::new()) };
        compare("shop", (&version(old), &version(new)), &service, &past)
    }

    #[test]
    fn service_that_comes_back_names_the_secrets_that_the_others_have_replaced() {
        let successors = [(("KEY".to_owned(), "leaked".to_owned()), "fresh".to_owned())].into();
        let losses = |own| revived("old", values(own), &successors).losses;

        assert_eq!(
            losses("KEY=leaked V=1"),
            ["old returns to an earlier value of KEY, which may have leaked"]
        );
        assert_eq!(losses("KEY=another"), [""; 0]);
    }

    #[test]
    fn secret_returns_only_to_a_value_from_before_its_present_one() {
        let stale = difference(&["KEY=leaked V=1"], "KEY=fresh V=2", "KEY=leaked V=3 NEW=x");
        assert_eq!(stale.lines, ["variables: KEY changes, NEW is added, V changes"]);
        assert_eq!(stale.losses, ["web returns to an earlier value of KEY, which may have leaked"]);

        let again = difference(&["KEY=leaked", "KEY=fresh"], "KEY=leaked", "KEY=fresh");
        assert_eq!(again.losses, [""; 0], "the change was rolled back");
    }
}
