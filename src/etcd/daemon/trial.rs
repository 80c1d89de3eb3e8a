//! Finds the members that a system on trial [looks at](rpc::skipped_release), before it opens its data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::daemon::config::Config;
use crate::daemon::data_dir::Identity;
use crate::daemon::existing_cluster::query_all;
use crate::proxy::peer_urls_file::PeerUrlsFile;
use base::disk::{self, Disk};
use base::http::client::HttpClient;
use base::image::TRIAL_MARK;
use base::net::Net;
use rpc::members_http::Member;
use rpc::skipped_release::{self, SkippedRelease};

/// Returns `true` while the system is on trial.
pub(super) fn is_on(disk: &dyn Disk) -> bool {
    disk::exists(disk, TRIAL_MARK.as_ref()).unwrap_or(false)
}

/// Fails if the cluster in the data directory has a member before 0.3.0.
pub(super) async fn check_members(
    disk: &Arc<dyn Disk>,
    to_members: Arc<dyn Net>,
    config: &Config,
) -> Result<(), SkippedRelease> {
    let peers = known_peers(disk, config);
    if peers.is_empty() {
        return Ok(());
    }

    let http = HttpClient::new(to_members);
    let others = || async {
        let members =
            query_all(&http, &peers).await.into_iter().flat_map(|cluster| cluster.members);
        // This member does not serve yet, and one without client URLs has never done so.
        let serves = |member: &Member| {
            let is_own = member.peer_urls.iter().any(|url| config.advertise_peer.contains(url));
            !is_own && !member.client_urls.is_empty()
        };
        let by_id: BTreeMap<_, _> =
            members.filter(serves).map(|member| (member.id.clone(), member.urls())).collect();
        by_id.into_values().collect()
    };
    skipped_release::refuse(&http, others).await
}

/// Returns the peer URLs of the others in the data directory of a member or a proxy. It writes nothing.
fn known_peers(disk: &Arc<dyn Disk>, config: &Config) -> Vec<String> {
    // Files that cannot be read are reported by the start that follows.
    let identity = Identity::read(&**disk, &config.data_dir).ok().flatten();
    let first = identity.into_iter().flat_map(|Identity { member, members, .. }| {
        members.into_iter().filter(move |(id, _)| *id != member)
    });

    let files = [PeerUrlsFile::new, PeerUrlsFile::of_healing];
    let saved = files.map(|file| file(disk.clone(), &config.data_dir).read().ok().flatten());

    let urls =
        first.flat_map(|(_, peer)| peer.peer_urls).chain(saved.into_iter().flatten().flatten());
    urls.filter(|url| !config.advertise_peer.contains(url))
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}
