//! The key `restart`, and the services that end by themselves.

use crate::compose::Notes;
use crate::compose::draft::{Context, Draft, Kind};
use crate::compose::tree::Item;

/// Parts of a command that does not end.
const OF_SERVERS: [&str; 9] =
    ["serve", "worker", "daemon", "httpd", "agent", "infinity", "while ", "tail -f", "--config"];
/// Parts of the name of a service that prepares others.
const OF_JOBS: [&str; 8] =
    ["init", "setup", "migrat", "seed", "bootstrap", "install", "create", "certbot"];
/// Images whose own command ends at once without a terminal.
const SHELLS: [&str; 7] =
    ["alpine", "busybox", "debian", "ubuntu", "node", "python", "hello-world"];

/// Returns the place of a service's policy.
fn policy(service: &Item) -> Option<&Item> {
    let of_swarm =
        service.get("deploy").and_then(|deploy| deploy.get("restart_policy")?.get("condition"));
    of_swarm.or(service.get("restart"))
}

fn is_never(policy: &str) -> bool {
    matches!(policy, "no" | "none" | "false")
}

fn serves(draft: &Draft) -> bool {
    !draft.ports.is_empty() || ["Publish", "HealthCheck", "Job"].iter().any(|key| draft.has(key))
}

/// Returns `true` if a service has a command of its own, is never restarted, and shows no sign of being a server.
pub(super) fn runs_once(draft: &Draft, service: &Item) -> bool {
    policy(service).is_some_and(|item| item.text().is_ok_and(is_never))
        && !serves(draft)
        && service.get("command").or(service.get("entrypoint")).is_some()
}

/// Decides whether an exit with 0 ends a service that is no job.
pub(super) fn settle(draft: &mut Draft, context: &Context<'_>, service: &Item, notes: &mut Notes) {
    if draft.kind == Kind::Job {
        return;
    }

    let place = policy(service).unwrap_or(service);
    let text = place.text().unwrap_or_default();
    let (name, count) = text.split_once(':').unwrap_or((text, ""));
    if name == "on-failure" || is_never(name) {
        draft.may_end = draft.improves(context, "an exit with 0 ends it");
    }

    let warning = match name {
        "on-failure" if !count.is_empty() => "the number has no effect: each failure restarts it",
        "on-failure" | "always" | "unless-stopped" | "any" => return,
        _ if is_never(name) => "a failure restarts it all the same, since it is no job",
        "" if seems_to_end(draft, service) && context.deployed(&draft.key).is_none() => {
            "it starts again whenever it ends; if it is to run once, give it `restart: on-failure`"
        }
        "" => return,
        _ => "this is not `no`, `always`, `unless-stopped` or `on-failure`, and counts as `always`",
    };
    notes.warn(place.note(warning));
}

/// Returns `true` if the name, the command or the image of a service suggests that it runs once.
fn seems_to_end(draft: &Draft, service: &Item) -> bool {
    let words = ["entrypoint", "command"].into_iter().filter_map(|key| service.get(key));
    let words: Vec<_> = words.flat_map(Item::list).filter_map(|word| word.text().ok()).collect();
    let command = words.join(" ");
    let (key, image) = (draft.key.to_lowercase(), draft.image_name());

    if OF_JOBS.iter().any(|part| key.contains(part) || image.contains(part)) {
        return !draft.has("Route");
    }
    if command.is_empty() {
        return SHELLS.contains(&image) && service.get("tty").is_none();
    }
    !serves(draft) && !OF_SERVERS.iter().any(|part| command.contains(part))
}
