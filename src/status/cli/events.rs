//! `corebox events`: the events of the cluster, the oldest first.

use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::observer::{TIMEOUT, last_known};
use base::cli::output::{Format, Listing, Output, format_argument};
use base::cli::runtime;
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::exit::Exit;
use base::tasks::Tasks;
use fleet_api::wire::RegistryPaths;
use fleet_api::wire::events::{Event, printable};
use rpc::members_http::MembersClient;
use rpc::mirror::{self, Change, Values};
use update::cli::locksmith::ClusterAccess;

pub(super) const NAME: &str = "events";

pub(super) fn command() -> Command {
    let follow = Arg::new("follow").long("follow").short('f').action(ArgAction::SetTrue);
    let since = Arg::new("since").long("since").value_name("TIME");
    Command::new(NAME)
        .about("List what the cluster did, and why")
        .arg(follow.help("Keep printing new events; JSON then has one on each line"))
        .arg(
            since
                .value_parser(|text: &str| parse_since(text, SystemClock.now()))
                .help("Only those since an age (`90m`, `2d`), a date in UTC, or a time (`2026-01-31T22:00:00Z`)"),
        )
        .arg(format_argument())
}

pub(super) fn run(matches: &ArgMatches, output: &mut Output) -> Result<Exit, String> {
    let format = matches.get_one("output").copied().unwrap_or_default();
    let since = matches.get_one("since").copied().unwrap_or(0);
    let follows = matches.get_flag("follow");
    let access = ClusterAccess::of_user()?;
    runtime::on_this_thread(async {
        let tasks = Tasks::default();
        let path = RegistryPaths::default().events();
        let mut changes = mirror::follow(access.keys.clone(), &path, &tasks);
        let mut shown = Values::default();
        let mut outage = None;
        while let Some(mut change) = changes.recv().await {
            if let (Change::Lost { why }, false) = (&change, shown.is_listed) {
                let old = last_known(&*access.keys, &path).await.ok_or_else(|| why.clone())?;
                outage = Some(format!("there is no quorum, so later events may be missing: {why}"));
                change = old;
            }

            let is_new = |path: &String, value: &String| shown.by_path.get(path) != Some(value);
            let mut events = match &change {
                Change::Lost { why } => {
                    // A revocation first shows as a closed connection.
                    let client = MembersClient::new(access.members.http.clone(), TIMEOUT);
                    let failure = client.list(&access.members.endpoints).await.err();
                    if let Some(refusal) = failure.filter(|failure| failure.has_no_access) {
                        return Err(refusal.to_string());
                    }
                    output.complain(format_args!("waiting for the store: {why}"));
                    continue;
                }
                Change::Listed(all) => {
                    let new = all.entries.iter().filter(|(path, key)| is_new(path, &key.value));
                    Event::sorted(new.map(|(_, key)| &*key.value))
                }
                Change::Changed { value, .. } => Event::sorted(value.as_deref().into_iter()),
            };
            events.retain(|event| event.time >= since);
            print(&events, format, follows, output);
            if !follows || output.has_failed() {
                break;
            }
            if let Some(why) = outage.take() {
                output.complain(why);
            }
            shown.apply(change);
        }
        outage.map_or(Ok(Exit::Ok), Err)
    })
}

fn print(events: &[Event], format: Format, follows: bool, output: &mut Output) {
    match format {
        Format::Table => events.iter().for_each(|event| output.line(line(event))),
        Format::Json if follows => events.iter().for_each(|it| output.line(serde_json::json!(it))),
        Format::Yaml if follows && events.is_empty() => {}
        Format::Json | Format::Yaml => {
            output.listing(format, &Listing { headers: &[], rows: events, cells: |_| Vec::new() });
        }
    }
}

fn line(Event { time, kind, subject, is_warning, text, .. }: &Event) -> String {
    let (time, mark) = (Timestamp::from_secs(*time).rfc3339(), if *is_warning { '!' } else { ' ' });
    let [kind, subject, text] = [kind, subject, text].map(|text| printable(text));
    format!("{time} {mark} {kind:<11} {subject} {text}")
}

/// Returns the Unix time that an age, a date or a time stands for.
fn parse_since(text: &str, now: Timestamp) -> Result<u64, String> {
    let days =
        || Some(Duration::from_hours(u64::from(text.strip_suffix('d')?.parse::<u32>().ok()?) * 24));
    if let Some(age) = base::go_duration::parse(text).or_else(days) {
        return Ok(now.as_secs().saturating_sub(age.as_secs()));
    }
    let time = text.parse::<jiff::Timestamp>().or_else(|_| format!("{text}T00:00Z").parse());
    let time = time.map_err(|_| "write `90m`, `2d`, `2026-01-31` or `2026-01-31T22:00:00Z`")?;
    Ok(time.as_second().try_into().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_is_an_age_a_date_or_a_time_with_its_zone() {
        let parse = |text| parse_since(text, Timestamp::from_secs(200_000)).ok();
        assert_eq!(["1h30m", "2d", "99d"].map(parse), [194_600, 27_200, 0].map(Some));
        assert_eq!(
            ["1970-01-02", "1970-01-01T03:00:00+02:00"].map(parse),
            [86_400, 3_600].map(Some)
        );
        assert_eq!(["", "yesterday", "5", "1970-01-01T03:00:00"].map(parse), [None; 4]);
    }

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default()
        })]

        #[test]
        fn age_is_never_in_the_future(text in r"[-+0-9.]{0,22}[dhmsµ]{0,2}|[-+0-9]{0,7}-[0-9]{2}-[0-9]{2}[T :0-9Z+]{0,12}|\PC{0,9}") {
            let now = Timestamp::from_secs(200_000);
            let is_age = text.ends_with(['d', 'h', 'm', 's']);
            proptest::prop_assert!(!is_age || parse_since(&text, now).unwrap_or(0) <= now.as_secs());
        }
    }
}
