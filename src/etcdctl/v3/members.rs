//! `member`: the members of the cluster, and changes of them.

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::args::{flag, group, value, verb};
use crate::v3::keys::word;
use crate::v3::show::MemberChange;
use crate::v3::{CommandError, CommandResult, Session, go_text, required};
use rpc::v3::ClientError;
use rpc::wire::peer_urls;
use rpc::wire::v3::etcdserverpb as pb;

/// Describes the verb.
pub(super) fn verb_member() -> Command {
    let id = || word("id", "ID", "ID of the member, in hex; `member list` has it");
    let urls = || {
        value("peer-urls", "URLS", "URLs at which other members reach it, separated by commas")
            .value_delimiter(',')
            .action(ArgAction::Append)
    };
    group("member", "List and change the members").subcommands([
        verb("list", "List the members").arg(
            Arg::new("consistency")
                .long("consistency")
                .value_name("LEVEL")
                .help("Read linearizable (`l`) or serializable (`s`)")
                .default_value("l"),
        ),
        verb("add", "Add a member, and print the settings with which it starts")
            .args([word("name", "NAME", "Name of the new member"), urls()])
            .arg(flag("learner", "Add it without a vote, until it is promoted")),
        verb("remove", "Remove a member").arg(id()),
        verb("update", "Replace the peer URLs of a member").args([id(), urls()]),
        verb("promote", "Give a learner its vote").arg(id()),
    ])
}

impl Session {
    pub(super) async fn member(&mut self, words: &ArgMatches) -> CommandResult<()> {
        match words.subcommand() {
            Some(("list", words)) => {
                let local =
                    words.get_one::<String>("consistency").is_some_and(|level| level == "s");
                let listed = self.members(!local).await?;
                self.show(&listed)
            }
            Some(("add", words)) => self.member_add(words).await,
            Some(("remove", words)) => self.member_remove(words).await,
            Some(("update", words)) => self.member_update(words).await,
            Some(("promote", words)) => self.member_promote(words).await,
            other => Err(CommandError::unknown(&format!(
                "member {}",
                other.map_or("", |(verb, _)| verb)
            ))),
        }
    }

    pub(super) async fn members(
        &self,
        linearizable: bool,
    ) -> Result<pb::MemberListResponse, ClientError> {
        let request = pb::MemberListRequest { linearizable };
        self.client
            .read(|mut services| async move { services.cluster.member_list(request).await })
            .await
    }

    async fn member_add(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let name = required(words, "name", "member name not provided")?;
        let urls = urls(words)?;
        let request = pb::MemberAddRequest {
            peer_ur_ls: urls.clone(),
            is_learner: words.get_flag("learner"),
        };
        let added = self
            .client
            .write(|mut services| async move { services.cluster.member_add(request).await });
        let added = added.await?;
        self.show(&MemberChange::added(name, &urls, added))
    }

    async fn member_remove(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let id = id(words)?;
        let request = pb::MemberRemoveRequest { id };
        let removed = self
            .client
            .write(|mut services| async move { services.cluster.member_remove(request).await });
        let removed = removed.await?;
        self.show(&MemberChange::removed(id, removed))
    }

    async fn member_update(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let id = id(words)?;
        let request = pb::MemberUpdateRequest { id, peer_ur_ls: urls(words)? };
        let updated = self
            .client
            .write(|mut services| async move { services.cluster.member_update(request).await });
        let updated = updated.await?;
        self.show(&MemberChange::updated(id, updated))
    }

    async fn member_promote(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let id = id(words)?;
        let request = pb::MemberPromoteRequest { id };
        let promoted = self
            .client
            .write(|mut services| async move { services.cluster.member_promote(request).await });
        let promoted = promoted.await?;
        self.show(&MemberChange::promoted(id, promoted))
    }
}

fn id(words: &ArgMatches) -> CommandResult<u64> {
    let id = required(words, "id", "member ID is not provided")?;
    go_text::unsigned(id, 16).map_err(|why| {
        CommandError::arguments(format_args!("bad member ID arg ({why}), expecting ID in Hex"))
    })
}

fn urls(words: &ArgMatches) -> CommandResult<Vec<String>> {
    let urls: Vec<String> = words.get_many("peer-urls").unwrap_or_default().cloned().collect();
    if urls.iter().all(String::is_empty) {
        return Err(CommandError::arguments("member peer urls not provided"));
    }
    peer_urls::check(&urls).map_err(CommandError::error)?;
    Ok(urls)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read<T>(line: &str, read: impl Fn(&ArgMatches) -> CommandResult<T>) -> CommandResult<T> {
        let matches = verb_member().try_get_matches_from(line.split(' ')).unwrap();
        read(matches.subcommand().unwrap().1)
    }

    #[test]
    fn peer_urls_are_separated_by_commas_or_repeated() {
        let both = ["http://a:1", "https://b:1"];
        assert_eq!(read("member add x --peer-urls=http://a:1,https://b:1", urls).unwrap(), both);
        let line = "member update 7 --peer-urls http://a:1 --peer-urls https://b:1";
        assert_eq!(read(line, urls).unwrap(), both);
    }

    #[test]
    fn bad_arguments_are_refused_in_the_words_of_the_original() {
        let missing = CommandError::new(128, "member peer urls not provided");
        assert_eq!(read("member add x", urls), Err(missing));
        let missing = CommandError::new(128, "member peer urls not provided");
        assert_eq!(read("member add x --peer-urls=", urls), Err(missing));
        let scheme = CommandError::new(1, "URL scheme must be http, https, unix, or unixs: foo");
        assert_eq!(read("member add x --peer-urls=foo", urls), Err(scheme));
        assert_eq!(
            read("member remove", id),
            Err(CommandError::new(128, "member ID is not provided"))
        );
        let text = "bad member ID arg (strconv.ParseUint: parsing \"xyz\": invalid syntax), \
                    expecting ID in Hex";
        assert_eq!(read("member remove xyz", id), Err(CommandError::new(128, text)));
        assert_eq!(read("member promote ffffffffffffffff", id), Ok(u64::MAX));
    }
}
