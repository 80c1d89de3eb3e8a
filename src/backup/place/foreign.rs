//! Lists the backups in a bucket without their cluster. It only reads.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::error::{Result, refused};
use crate::manifest::Manifest;
use crate::place::keys::{self, Key};
use crate::place::shelf::Shelf;
use crate::place::{POINTS, STACKS, repository};
use fleet_api::wire::backups::{Point, Source};

/// Manifests that are read at once.
const READS_AT_ONCE: usize = 8;

/// Backups of one stack of one cluster.
pub(crate) struct Listed {
    /// Directory of the cluster.
    pub(crate) cluster: String,
    pub(crate) stack: String,
    /// The oldest first; `None` for one that the source does not open.
    pub(crate) points: Vec<Option<Point>>,
}

/// Lists the oldest cluster first. Fails if the source opens no cluster with backups.
pub(crate) async fn list(source: &Source, stack: Option<&str>) -> Result<Vec<Listed>> {
    let mut shelves = Shelf::of_clusters(source).await?;
    // The address may be that of one cluster's directory.
    let last_step = source.address.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    shelves.push((last_step.to_owned(), Shelf::below(source.location()?, "")));

    let (mut all, mut is_any_open) = (Vec::new(), false);
    for (cluster, shelf) in shelves {
        let mut stacks = shelf.directories(STACKS).await?;
        stacks.retain(|name| stack.is_none_or(|wanted| wanted == name));
        if stacks.is_empty() {
            continue;
        }

        let key = keys::opened_by(source, &shelf).await?;
        for stack in stacks {
            let points = points(&shelf, key.as_ref(), &stack).await?;
            if !points.is_empty() {
                is_any_open |= key.is_some();
                all.push(Listed { cluster: cluster.clone(), stack, points });
            }
        }
    }

    if is_any_open || all.is_empty() {
        return Ok(all);
    }
    refused(format!("no secret in that directory opens the backups in {}", source.address))
}

async fn points(shelf: &Shelf, key: Option<&Key>, stack: &str) -> Result<Vec<Option<Point>>> {
    let read = |id: String| async move {
        let path = format!("{}/{POINTS}/{id}", repository(stack));
        let text = match key {
            Some(key) => shelf.get(&path, None).await?.and_then(|sealed| key.open(&path, &sealed)),
            None => None,
        };
        Result::Ok(text.and_then(|text| Manifest::parse(&text)).map(|manifest| manifest.point))
    };
    stream::iter(shelf.points(stack).await?).map(read).buffered(READS_AT_ONCE).try_collect().await
}
