//! Tells a deploy what would become of the records of its hosts.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};

use crate::keeper::Term;
use crate::plan;
use crate::records::Authority;
use crate::sources::{Followed, parsed};
use crate::survey::Survey;
use rpc::keys::{Expect, KeysFailure, Write};
use rpc::wire::dns::{Host, QUESTIONS, Question};

/// Most hosts that get an answer, and those that are looked at together.
const HOSTS_MAX: usize = 64;
const BATCH_MAX: usize = 8;
const ANSWER_TTL: std::time::Duration = std::time::Duration::from_secs(30);

/// Returns only if the store fails.
pub(crate) async fn run(term: &Term<'_>, authority: &Authority) -> Result<!, KeysFailure> {
    let keys = &term.keeper.keys;
    let is_open =
        |text: &str| parsed::<Question>(text).filter(|question| question.answers.is_none());
    let mut open = Followed::new(keys, QUESTIONS, is_open, &term.tasks);
    loop {
        let Some((path, mut question)) = open.by_path.pop_first() else {
            open.changed().await;
            continue;
        };

        let goal = term.goals().current().await;
        let names = authority.own_names(goal.names.iter().chain(&question.hosts));
        let survey = Survey { authority, names: &names, own: &goal.own };
        let mut looks = Vec::new();
        for place in question.hosts.iter().filter_map(|name| authority.place(name)).take(HOSTS_MAX)
        {
            looks.push(async move {
                let host = match survey.of(place).await {
                    Ok((found, verdict)) => Host {
                        verdict,
                        is_made: plan::addresses_in(&found).is_empty(),
                        ..Host::default()
                    },
                    Err(error) => Host { failure: Some(error.to_string()), ..Host::default() },
                };
                (place.name.to_owned(), host)
            });
        }
        let answers: BTreeMap<_, _> = stream::iter(looks).buffered(BATCH_MAX).collect().await;

        question.answers = Some(answers);
        match keys
            .put(&path, Write::json(&question).with_ttl(ANSWER_TTL).expecting(Expect::Present))
            .await
        {
            Err(failure) if !failure.is_conflict() => return Err(failure),
            Ok(_) | Err(_) => {}
        }
    }
}
