//! The leader keeps the record of each data's newest copy. Pure.

use crate::daemon::cluster::Cluster;
use crate::daemon::data::rules::Standing;
use crate::daemon::engine::orders::Order;

/// Orders in a round, after which the lease is checked again.
const ORDERS_MAX: usize = 64;

/// Returns the next orders. All machines must have had time to report, since a restored store has their old reports.
pub(super) fn orders(cluster: &Cluster) -> Vec<Order> {
    let catalog = cluster.catalog();
    let records = catalog.recorded_names().into_iter().filter_map(|name| {
        let record = Standing::of(cluster, name).next_record()?;
        let index = catalog.record(name).map(|before| before.index);
        Some(Order::Record(name.clone(), record, index))
    });

    let scheduled = cluster.index().scheduled.iter();
    let present = scheduled.filter(|(id, _)| cluster.machines().contains_key(*id));
    let homeless = present.flat_map(|(id, units)| {
        let all = units.constrained.values();
        all.filter(|unit| unit.data().any(|name| !cluster.data().contains_key(name)))
            .map(|unit| Order::Settle(unit.clone(), id.clone()))
    });

    records.chain(homeless).take(ORDERS_MAX).collect()
}
