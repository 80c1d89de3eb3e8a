//! A systemd that takes long to answer, as during the `daemon-reload` of a loaded machine.

use std::path::Path;

use super::services::{deploy_shop, serving, succeeds};
use super::*;
use base::systemd::{Call, Changes, Failure, Lasting, Systemd, Transient, UnitState, Verb};

/// systemd that answers no call during a time.
#[derive(Debug)]
struct Busy {
    inner: MemorySystemd,
    during: std::ops::Range<Instant>,
}

macro_rules! delayed {
    ($($name:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {$(
        fn $name<'a>(&'a self, $($argument: $kind),*) -> Call<'a, $result> {
            Box::pin(async move {
                if self.during.contains(&Instant::now()) {
                    tokio::time::sleep_until(self.during.end).await;
                }
                self.inner.$name($($argument),*).await
            })
        }
    )*};
}

#[expect(clippy::elidable_lifetime_names, reason = "most methods need the name")]
impl Systemd for Busy {
    delayed! {
        run(verb: Verb, unit: &'a UnitName) -> ();
        run_transient(transient: &'a Transient) -> ();
        link(path: &'a Path) -> ();
        enable(units: &'a [UnitName], lasting: Lasting) -> ();
        disable(units: &'a [UnitName], lasting: Lasting) -> ();
        mask(units: &'a [UnitName], lasting: Lasting) -> ();
        unmask(units: &'a [UnitName], lasting: Lasting) -> ();
        reset_failed(unit: &'a UnitName) -> ();
        daemon_reload() -> ();
        states(units: &'a [UnitName]) -> BTreeMap<UnitName, UnitState>;
        failure(unit: &'a UnitName) -> Option<Failure>;
        file_state(unit: &'a UnitName) -> String;
        list() -> BTreeMap<String, UnitState>;
        changes() -> Changes;
    }
}

#[tokio::test(start_paused = true)]
async fn instances_stay_listed_while_systemd_is_busy() {
    let (_cluster, mut node) = cluster_of_one().await;
    succeeds(&node, &deploy_shop(&node, "one", "Container=shop-%i")).await;
    let during = Instant::now() + TTL * 5..Instant::now() + TTL * 15;
    node.context.systemd = Arc::new(Busy { inner: node.systemd.clone(), during: during.clone() });
    let nodes = [node.restart().await];
    tokio::time::sleep_until(during.start).await;
    while Instant::now() < during.end + TTL {
        assert_eq!(serving(&nodes), ["one"; 3], "after {:?}", during.start.elapsed());
        tokio::time::sleep(TTL / 10).await;
    }
}
