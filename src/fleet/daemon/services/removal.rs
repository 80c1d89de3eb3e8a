//! Orders that remove instances. Pure.

use crate::daemon::cluster::Cluster;
use crate::daemon::engine::orders::Order;
use crate::daemon::services::Service;
use crate::daemon::services::survey::{self, Member, Survey};
use fleet_api::wire::service_api::Condition;

/// Removes an instance with its companions.
pub(super) fn removal(cluster: &Cluster, service: &Service, member: &Member<'_>) -> Vec<Order> {
    let number = member.unit.name.number().unwrap_or_default();
    let companions = survey::companions(cluster, &service.name).into_iter();
    let names = companions
        .map(|template| template.name.with_instance(number))
        .chain([member.unit.name.clone()]);
    names
        .filter(|name| cluster.job(name.as_str()).is_some())
        .map(|name| Order::Destroy(name.to_string()))
        .collect()
}

/// Removes the instances of lost machines that already have replacements. The scheduler would start them anew, and
/// they would then compete with those, which are further along.
pub fn of_replaced_losses(cluster: &Cluster) -> Vec<Order> {
    let is_lost = |member: &&Member<'_>| {
        member.condition == Condition::Unplaced && !member.machine.is_empty()
    };

    let mut orders = Vec::new();
    for service in cluster.services().all().filter(|service| service.has_texts()) {
        let survey = Survey::of(cluster, service);
        let replaced = if survey.may_overlap { survey.excess() } else { 0 };
        for lost in survey.surplus.iter().filter(is_lost).take(replaced) {
            orders.extend(removal(cluster, service, lost));
        }
    }
    orders
}
