//! The promise `store`: the health of the members, and the state of the cluster as they know it.

use std::collections::BTreeSet;

use futures_util::future::join_all;

use crate::findings::Checked;
use crate::names::Names;
use crate::observer::TIMEOUT;
use crate::promises::{Promise, Row};
use base::cli::context::Context;
use base::clock::Timestamp;
use cluster::store::Store;
use rpc::members_http::{Health, Member, MembersClient};
use rpc::wire::trust::ClusterIdentity;
use update::locksmith::members::{Members, UnknownMembers};

/// Command that tells more about the store.
pub(crate) const STORE_COMMAND: &str = "etcdctl cluster-health";
/// Command for a user who lacks access to it.
pub(crate) const CONTEXT_COMMAND: &str = "corebox context list";

/// Returns the row of a store whose members are not known.
pub(crate) fn out_of_reach(why: &UnknownMembers) -> Row {
    let command = if why.0.has_no_access { CONTEXT_COMMAND } else { STORE_COMMAND };
    Row::silent(Promise::Store, &why.to_string(), command)
}

/// Returns the row with the results of the members' checks. The caller knows their time.
pub(crate) fn members(checked: &Checked, names: &Names) -> Row {
    let failures =
        checked.iter().filter_map(|(member, health)| Some((member, health.as_ref().err()?)));
    let mut failures: Vec<_> = failures.collect();
    let healthy = checked.len() - failures.len();
    let mut row =
        Row::new(Promise::Store, format!("{healthy} of {} members are healthy", checked.len()));

    failures.dedup_by_key(|(_, why)| *why);
    for (member, why) in failures {
        let urls = member.urls();
        let hosts = urls.iter().map(|url| url.origin.server_name());
        let lost = hosts.chain([&*member.name]).find_map(|word| names.lost_id(word));
        row.problem(why, STORE_COMMAND).caused_by(lost);
    }
    row
}

/// Answers that the members give without a quorum.
#[derive(Debug, Default)]
pub(crate) struct Standing {
    /// Number of members that the cluster has, and that it should have. The latter is 0 if none knows it.
    listed: usize,
    wanted: usize,
    /// Names of the members that answer.
    running: Vec<String>,
    /// `true` if they are too few, and yet have a quorum with members that this computer does not reach.
    has_quorum: bool,
    /// Names of the raised alarms, such as `NOSPACE`.
    alarms: BTreeSet<String>,
    /// Identities of the clusters that answer at the endpoints.
    clusters: BTreeSet<ClusterIdentity>,
    /// Identity that the context has seen before.
    known: Option<ClusterIdentity>,
}

impl Standing {
    /// Asks the members. A context learns the identity of its cluster at the first contact.
    pub(crate) async fn ask(members: &Members, context: Option<&Context>) -> Self {
        let store = Store::of(members.http.clone(), members.endpoints.clone());
        let client = MembersClient::new(members.http.clone(), TIMEOUT);
        let health = async |member: Member| {
            let url = member.urls().into_iter().next();
            let Some(url) = url else { return (member.name, None) };
            (member.name, Some((client.own_health(&url).await, url)))
        };
        let each = async {
            let listed = client.list_as_reached(&members.endpoints).await.unwrap_or_default();
            join_all(listed.into_iter().map(health)).await
        };
        let (statuses, each) = tokio::join!(biased; store.statuses(), each);

        let mut standing = Self {
            listed: each.len(),
            wanted: statuses.iter().map(|status| status.wanted).max().unwrap_or(0),
            clusters: statuses.into_iter().filter_map(|status| status.cluster).collect(),
            known: context.and_then(Context::cluster),
            ..Self::default()
        };
        let mut survivor = None;
        for (name, answer) in each {
            let Some((health @ (Health::Healthy | Health::Unhealthy(_)), url)) = answer else {
                continue;
            };
            if let Health::Unhealthy(why) = &health {
                standing.alarms.extend(why.strip_prefix("ALARM ").map(str::to_owned));
            }
            standing.running.push(name);
            survivor = Some(url);
        }
        if let Some(url) = survivor.filter(|_| standing.is_minority()) {
            standing.has_quorum = client.health(&url).await == Health::Healthy;
        }

        if let Some((context, identity)) = context.zip(standing.to_remember()) {
            // A context may be on a read-only disk.
            context.save_cluster(identity).ok();
        }
        standing
    }

    fn is_minority(&self) -> bool {
        self.running.len() <= self.listed / 2 && !self.has_quorum
    }

    /// Returns the identity of the earliest founding, if the context lacks it. A restore brings that one back.
    fn to_remember(&self) -> Option<&ClusterIdentity> {
        let first = self.clusters.iter().min_by_key(|identity| identity.founded)?;
        self.known.as_ref().is_none_or(|known| first.founded < known.founded).then_some(first)
    }

    /// Adds its problems to the row of the store.
    pub(crate) fn add_to(&self, store: &mut Row) {
        let Self { listed, wanted, running, .. } = self;
        if let Some(survivor) = running.first().filter(|_| self.is_minority()) {
            let text = format!(
                "of {listed} members, only {} can be reached; start the others, or if they are gone for good, run \
                 `sudo corebox cluster recover` on {survivor}",
                running.join(" and ")
            );
            store.problem(text, STORE_COMMAND);
        }
        if (1..*wanted).contains(listed) {
            let text = format!(
                "it has {listed} of the {wanted} members that it should have; start a machine with `member.yml`, \
                 or run `corebox cluster set members={listed}`"
            );
            store.problem(text, "corebox machine list");
        }

        for alarm in &self.alarms {
            let cause =
                if alarm == "NOSPACE" { "it has reached its quota" } else { "it is damaged" };
            let text = format!("the alarm {alarm} is raised: {cause}, and refuses writes of v3");
            store.problem(text, "ETCDCTL_API=3 etcdctl alarm list");
        }

        let newest = self.clusters.iter().map(|identity| identity.founded).max().unwrap_or(0);
        let founded = Timestamp::from_secs(newest).rfc3339();
        if self.clusters.len() > 1 {
            let text = format!("two clusters answer; the later one was founded at {founded}");
            store.problem(text, "ETCDCTL_API=3 etcdctl endpoint status");
        } else if self.known.as_ref().is_some_and(|known| known.founded < newest) {
            let text = format!(
                "it was founded again at {founded}, without its earlier data; restore a backup with \
                 `corebox cluster recover`, or accept that"
            );
            store.problem(text, "corebox context refresh");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn problems(standing: &Standing) -> Vec<String> {
        let mut row = Row::new(Promise::Store, "");
        standing.add_to(&mut row);
        row.problems.into_iter().map(|problem| problem.text).collect()
    }

    fn whole() -> Standing {
        let running = ["a", "b", "c"].map(str::to_owned).into();
        Standing { listed: 3, wanted: 3, running, ..Standing::default() }
    }

    fn founded(founded: u64) -> ClusterIdentity {
        ClusterIdentity { id: "c".to_owned(), founded }
    }

    #[test]
    fn missing_member_alarm_and_minority_are_problems() {
        assert_eq!(problems(&whole()), [""; 0]);
        let out_of_reach = Standing { running: vec!["b".to_owned()], has_quorum: true, ..whole() };
        assert_eq!(problems(&out_of_reach), [""; 0], "a recovery would lose writes");

        let cases = [
            (Standing { wanted: 5, ..whole() }, "it has 3 of the 5 members"),
            (Standing { alarms: ["NOSPACE".to_owned()].into(), ..whole() }, "reached its quota"),
            (Standing { running: vec!["b".to_owned()], ..whole() }, "cluster recover` on b"),
        ];
        for (standing, words) in cases {
            let found = problems(&standing);
            assert_matches!(&found[..], [only] if only.contains(words), "{found:?}");
        }
    }

    #[test]
    fn later_founding_is_a_problem_and_an_earlier_one_is_remembered() {
        let seen = |known, clusters: &[u64]| Standing {
            known: Some(founded(known)),
            clusters: clusters.iter().copied().map(founded).collect(),
            ..whole()
        };

        assert!(problems(&seen(5, &[9]))[0].starts_with("it was founded again"));
        assert!(problems(&seen(5, &[5, 9]))[0].starts_with("two clusters answer"));
        assert_eq!(seen(5, &[9]).to_remember(), None);

        assert_eq!(problems(&seen(9, &[5])), [""; 0]);
        assert_eq!(seen(9, &[5]).to_remember(), Some(&founded(5)));
    }
}
