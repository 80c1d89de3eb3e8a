//! Answers the calls for the history of this machine, and for the copies that it has of others.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncWriteExt as _, BufStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::daemon::history::History;
use base::net::Io;
use base::tasks::blocking;
use fleet_api::wire::history::{Answer, MINUTE, Question, Span, in_steps};
use fleet_api::wire::logs::{receive, send};

/// Time for which a caller may keep its connection without a question.
const IDLE_TIMEOUT: Duration = Duration::from_mins(3);
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// Most steps of a span.
const STEPS_MAX: u64 = 400;
/// Questions that are answered at once. Each holds its samples in memory.
static TURNS: Semaphore = Semaphore::const_new(2);

/// Serves one caller, until that has gone.
pub async fn serve(history: Arc<History>, io: Box<dyn Io>) {
    let mut connection = BufStream::new(io);
    while let Ok(question) = receive(&mut connection, IDLE_TIMEOUT).await {
        let _turn = TURNS.acquire().await;
        let answered = timeout(WRITE_TIMEOUT, answer(&history, question, &mut connection)).await;
        if !matches!(answered, Ok(Ok(()))) {
            return;
        }
    }
}

async fn answer(
    history: &History,
    question: Question,
    connection: &mut BufStream<Box<dyn Io>>,
) -> io::Result<()> {
    let mut tell = async |answers: Vec<Answer>| {
        for answer in answers {
            send(connection, &answer, WRITE_TIMEOUT).await?;
        }
        io::Result::Ok(())
    };

    match question {
        Question::Own(span) => tell(own(history, checked(span)?).await).await?,
        Question::Copies(span, except) => {
            let (span, shelf) = (checked(span)?, history.shelf.clone());
            for (origin, archive) in blocking(move || shelf.histories(&except)).await {
                let span = span.clone();
                let samples = blocking(move || archive.read(&span)).await.into_iter();
                tell(
                    [Answer::Copy(origin)].into_iter().chain(samples.map(Answer::Sample)).collect(),
                )
                .await?;
            }
        }
        Question::Totals => {
            let totals = history.totals().await.unwrap_or_default().into_iter();
            tell(totals.map(|(route, counts)| Answer::Total(route, counts)).collect()).await?;
        }
    }
    tell(vec![Answer::End]).await?;
    connection.flush().await
}

fn checked(span: Span) -> io::Result<Span> {
    let is_valid =
        span.step >= MINUTE && span.until.saturating_sub(span.since) / span.step <= STEPS_MAX;
    if is_valid { Ok(span) } else { Err(io::ErrorKind::InvalidInput.into()) }
}

async fn own(history: &History, span: Span) -> Vec<Answer> {
    let (now, minute) = {
        let state = history.state.lock();
        (state.now.clone(), state.minute.clone())
    };
    let archive = history.archive.clone();

    blocking(move || {
        // It may have reached the disk meanwhile.
        let is_wanted =
            |time| (span.since..span.until).contains(&time) && time != archive.last_minute();
        let stored = archive.read(&span);
        let minute = minute.filter(|minute| is_wanted(minute.time)).map(|it| span.select(it));

        let samples = in_steps(stored.into_iter().chain(minute), span.step).into_iter();
        samples.map(Answer::Sample).chain(now.map(|it| Answer::Now(span.select(it)))).collect()
    })
    .await
}
