//! The chunks of a place that no image needs, and their removal after a period of grace.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::Result;
use crate::images::chunks::Chunks;

const FILE: &str = "unneeded-chunks";

/// Unix times since which chunks are not needed, by their names.
type Since = BTreeMap<String, u64>;

/// The record of a place, while its disk has no room for it.
#[derive(Debug, Default)]
pub(super) struct Unneeded(Option<Since>);

impl Unneeded {
    /// Takes the chunks that are not needed now, and removes those that have not been for some seconds.
    pub(super) async fn sweep(
        &mut self,
        place: &Chunks,
        names: BTreeSet<String>,
        now: u64,
        grace: u64,
    ) -> Result<()> {
        let (before, mut after) = (self.read(place).await?, Since::new());
        for name in names {
            // A clock that was ahead must not keep a chunk for ever.
            let since = before.get(&name).map_or(now, |since| now.min(*since));
            if now - since >= grace {
                place.remove(&name).await?;
            } else {
                after.insert(name, since);
            }
        }
        self.write(place, &before, after).await
    }

    /// Gives chunks a whole period of grace again.
    pub(super) async fn reprieve(
        &mut self,
        place: &Chunks,
        names: &BTreeSet<String>,
    ) -> Result<()> {
        let before = self.read(place).await?;
        let mut after = before.clone();
        after.retain(|name, _| !names.contains(name));
        self.write(place, &before, after).await
    }

    async fn read(&self, place: &Chunks) -> Result<Since> {
        if let Some(unwritten) = &self.0 {
            return Ok(unwritten.clone());
        }
        let text = place.shelf.get(FILE, None).await?.unwrap_or_default();
        Ok(serde_json::from_slice(&text).unwrap_or_default())
    }

    async fn write(&mut self, place: &Chunks, before: &Since, after: Since) -> Result<()> {
        if *before == after && self.0.is_none() {
            return Ok(());
        }
        let text = serde_json::json!(after).to_string();
        self.0 = Some(after);
        match place.shelf.put(FILE, text.into()).await {
            Ok(()) => self.0 = None,
            // After a restart, the older record would end a grace early.
            Err(_) => place.shelf.remove(FILE).await?,
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::chunks::tests::{in_directory, store};

    #[tokio::test]
    async fn chunk_goes_after_a_whole_period_also_from_a_full_disk() {
        for is_full in [false, true] {
            let root = tempfile::tempdir().unwrap();
            let (place, mut unneeded) = (in_directory(root.path()), Unneeded::default());
            let image = store(&place, &["a"]).await;
            let parts = place.parts_of(&image).await.unwrap();
            if is_full {
                std::fs::create_dir_all(root.path().join("upload/blocked")).unwrap();
            }

            for (now, is_needed, left) in [
                (0, false, 2),
                (9, true, 2),
                (10, false, 2),
                (20, false, 2),
                (29, false, 2),
                (30, false, 0),
            ] {
                if now == 20 {
                    unneeded.reprieve(&place, &parts).await.unwrap();
                }
                let names = if is_needed { BTreeSet::new() } else { parts.clone() };
                unneeded.sweep(&place, names, now, 10).await.unwrap();
                assert_eq!(place.names().await.unwrap().len(), left, "at {now}");
                assert_eq!(unneeded.0.is_some(), is_full);
            }
        }
    }
}
