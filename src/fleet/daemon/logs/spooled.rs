//! Reads the lines of a query from spools: the access log, and the copies of other machines.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};

use base::spool::{self, Position, Segment};
use base::tasks::blocking;
use fleet_api::wire::logs::Line;

/// Interval between two looks for new lines.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Reads a line of a spool. Returns `None` for one that is not wanted.
pub(super) type Pick = Arc<dyn Fn(&[u8]) -> Option<Line> + Send + Sync>;
pub(super) type Lines = BoxStream<'static, Line>;

/// Returns the last lines of some segments, or all of them.
pub(super) fn earlier(segments: Vec<Segment>, count: Option<u32>, pick: Pick) -> Lines {
    let start = async move {
        let Some(mut count) = count else { return from(segments, 0, pick) };
        for (at, segment) in segments.iter().enumerate().rev() {
            let (segment, own) = (segment.clone(), pick.clone());
            match blocking(move || start_of_last(&segment.read(), count, &own)).await {
                Ok(offset) => return from(segments[at..].to_vec(), offset, pick),
                Err(lacking) => count = lacking,
            }
        }
        from(segments, 0, pick)
    };
    start.flatten_stream().boxed()
}

/// Returns the offset of the last wanted lines, or else the number that the text lacks.
fn start_of_last(text: &[u8], mut count: u32, pick: &Pick) -> Result<u64, u32> {
    let mut offset = text.len();
    for line in text.split_inclusive(|byte| *byte == b'\n').rev() {
        if count == 0 {
            break;
        }
        offset -= line.len();
        count -= u32::from(pick(line.trim_suffix(b"\n")).is_some());
    }
    if count == 0 { Ok(offset as u64) } else { Err(count) }
}

/// Returns the lines from an offset in the first segment on.
fn from(segments: Vec<Segment>, offset: u64, pick: Pick) -> Lines {
    let offsets = std::iter::once(offset).chain(std::iter::repeat(0));
    let chunks = move |(segment, offset): (Segment, u64)| {
        let pick = pick.clone();
        stream::unfold(offset, move |offset| {
            let (segment, pick) = (segment.clone(), pick.clone());
            blocking(move || {
                let text = Some(segment.read_from(offset)).filter(|text| !text.is_empty())?;
                Some((picked(&text, &pick), offset + text.len() as u64))
            })
        })
    };
    stream::iter(segments.into_iter().zip(offsets)).flat_map(chunks).flat_map(stream::iter).boxed()
}

fn picked(text: &[u8], pick: &Pick) -> Vec<Line> {
    spool::lines(text).filter_map(&**pick).collect()
}

/// Returns each line behind a position, without an end.
pub(super) fn later(directory: &Path, position: Position, pick: Pick) -> Lines {
    let directory = directory.to_owned();
    let next = move |mut position: Position| {
        let (directory, pick) = (directory.clone(), pick.clone());
        async move {
            let (lines, position, is_at_end) = blocking(move || {
                let text = position.read(&directory).lines;
                (picked(&text, &pick), position, text.is_empty())
            })
            .await;
            if is_at_end {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Some((lines, position))
        }
    };
    stream::unfold(position, next).flat_map(stream::iter).boxed()
}

/// Joins lines that are each in the order of time.
pub(super) fn merged(all: Vec<Lines>) -> Lines {
    let next = async |mut all: Vec<(Option<Line>, Lines)>| {
        for (head, rest) in all.iter_mut().filter(|(head, _)| head.is_none()) {
            *head = rest.next().await;
        }
        all.retain(|(head, _)| head.is_some());

        let (first, _) = all.iter_mut().min_by_key(|(head, _)| head.as_ref().map(|it| it.time))?;
        Some((first.take()?, all))
    };
    stream::unfold(all.into_iter().map(|lines| (None, lines)).collect(), next).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::spool::Extent;

    #[tokio::test]
    async fn last_wanted_lines_come_from_several_segments_in_order() {
        let directory = tempfile::tempdir().unwrap();
        for time in 0..30 {
            let extent = Extent { bytes: 1 << 20, seconds: 128 };
            spool::append(directory.path(), extent, format!("{time}\n").as_bytes(), time).unwrap();
        }
        let multiples = |of: u64, count| {
            let pick = move |text: &[u8]| {
                let time = str::from_utf8(text).unwrap().parse::<u64>().unwrap();
                time.is_multiple_of(of).then(|| Line { time, ..Line::default() })
            };
            earlier(spool::segments(directory.path()), count, Arc::new(pick))
        };

        let all = vec![
            multiples(3, Some(4)),
            multiples(13, None),
            multiples(25, Some(9)),
            multiples(1, Some(0)),
        ];
        let times: Vec<_> = merged(all).map(|line| line.time).collect().await;
        assert_eq!(times, [0, 0, 13, 18, 21, 24, 25, 26, 27]);
    }
}
