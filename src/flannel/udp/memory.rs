//! Carrier that starts nothing.

use std::sync::{Arc, Mutex, PoisonError};

use crate::udp::{Call, Carrier, CarrierSettings, Peers};
use base::tasks::Tasks;

/// Remembers the tunnels that were started. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct MemoryCarrier(Arc<Mutex<Vec<(CarrierSettings, Peers)>>>);

impl MemoryCarrier {
    /// Returns all tunnels with their peers.
    pub fn started(&self) -> Vec<(CarrierSettings, Peers)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Carrier for MemoryCarrier {
    fn start<'a>(
        &'a self,
        settings: &'a CarrierSettings,
        peers: Peers,
        _tasks: &'a Tasks,
    ) -> Call<'a, ()> {
        Box::pin(async move {
            let mut started = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            started.push((settings.clone(), peers));
            Ok(())
        })
    }
}
