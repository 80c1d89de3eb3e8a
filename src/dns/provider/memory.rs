//! A zone in memory. Like the weakest real provider, it changes one record at a time, and compares nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::provider::{Call, Edit, Kind, Place, Provider, ProviderError, Record};

/// Time of a request.
const LATENCY: Duration = Duration::from_millis(150);

/// Change of one record.
#[derive(Debug, Clone)]
pub(crate) struct Change {
    pub(crate) at: Instant,
    pub(crate) author: String,
    pub(crate) name: String,
    pub(crate) value: String,
    /// Records of the name afterwards.
    pub(crate) left: Vec<Record>,
}

#[derive(Debug, Default)]
pub(crate) struct Zone {
    pub(crate) records: BTreeMap<String, Vec<Record>>,
    pub(crate) changes: Vec<Change>,
    pub(crate) requests: usize,
    /// Answer to each request.
    pub(crate) failure: Option<ProviderError>,
    /// `true` if a change has its effect in spite of that.
    pub(crate) fails_late: bool,
    /// Authors that do not reach it.
    pub(crate) far: Vec<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct MemoryProvider {
    pub(crate) zone: Arc<Mutex<Zone>>,
    pub(crate) author: String,
}

impl MemoryProvider {
    async fn request(&self) -> Result<(), ProviderError> {
        sleep(LATENCY).await;
        let mut zone = self.zone.lock();
        zone.requests += 1;
        if zone.far.contains(&self.author) {
            return Err(ProviderError::Unreachable(String::new()));
        }
        zone.failure.clone().filter(|_| !zone.fails_late).map_or(Ok(()), Err)
    }

    async fn change(&self, name: &str, record: Record, stays: bool) -> Result<(), ProviderError> {
        self.request().await?;
        let mut zone = self.zone.lock();
        let records = zone.records.entry(name.to_owned()).or_default();
        records.retain(|other| other.value != record.value);
        records.extend(stays.then(|| record.clone()));

        let left = records.clone();
        zone.changes.push(Change {
            at: Instant::now(),
            author: self.author.clone(),
            name: name.to_owned(),
            value: record.value,
            left,
        });
        zone.failure.clone().map_or(Ok(()), Err)
    }
}

impl Provider for MemoryProvider {
    fn list<'a>(&'a self, place: Place<'a>, _: &'a [Kind]) -> Call<'a, Vec<Record>> {
        Box::pin(async move {
            self.request().await?;
            Ok(self.zone.lock().records.get(place.name).cloned().unwrap_or_default())
        })
    }

    fn apply<'a>(&'a self, place: Place<'a>, edit: &'a Edit) -> Call<'a, ()> {
        Box::pin(async move {
            let kept: Vec<_> = edit.added().chain(edit.retimed().map(|it| &it.value)).collect();
            for value in kept {
                self.change(place.name, Record::new(edit.kind, value, Some(edit.ttl)), true)
                    .await?;
            }
            for record in edit.removed().collect::<Vec<_>>() {
                self.change(place.name, record.clone(), false).await?;
            }
            Ok(())
        })
    }
}
