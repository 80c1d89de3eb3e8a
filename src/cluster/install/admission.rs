//! Checks that the cluster will let the servers in, before their disks are erased.

use crate::admin::founding::{self, Folder, MemberFile, parsed};
use crate::error::{Result, invalid};
use crate::install::refused;
use crate::install::server::Server;
use crate::store::Store;
use base::net::tls::Secret;
use base::url::Url;
use fleet_api::client::boards;
use fleet_api::wire::RegistryPaths;
use provision::wire::trust::Membership;
use rpc::wire::trust::{Call, MemberKeys, TOKENS, Token, TokenRecord, fingerprint};

/// `store` is that of a cluster that runs already.
pub(super) async fn check(
    folder: &Folder,
    store: Option<&Store>,
    servers: &[Server],
) -> Result<()> {
    let new = servers.iter().filter(|server| server.is_to_be_erased());
    let (members, workers): (Vec<_>, Vec<_>) = new.partition(|server| server.entry().is_some());

    if let Some((server, store)) =
        members.iter().chain(&workers).find(|it| !it.board().is_default()).zip(store)
        && let Some(obstacle) = boards::obstacle(&store.keys, &RegistryPaths::default()).await?
    {
        return Err(refused(&server.name, format!("it is {}, and {obstacle}", server.board())));
    }
    if !workers.is_empty() {
        check_token(folder, store, workers.len()).await?;
    }
    match store.filter(|_| !members.is_empty()) {
        Some(store) => check_places(store, &members).await,
        None => Ok(()),
    }
}

/// Refuses a config of workers with which so many cannot join.
async fn check_token(folder: &Folder, store: Option<&Store>, workers: usize) -> Result<()> {
    let path = folder.worker();
    let refuse = |why: &str| invalid(format!("`{}` {why}; nothing is changed", path.display()));
    let membership = parsed(&founding::read(&path)?).map(|config| config.coreos.membership);
    let Some(Membership::Worker(token, _)) = membership else {
        return refuse("has no valid section `join`");
    };

    let secret = Secret::new(&MemberFile::read(&folder.member())?.secret);
    if token.authority != fingerprint(&secret)? {
        return refuse("has a token of another cluster, or of an ended secret");
    }

    let Some(store) = store else { return Ok(()) };
    let (record, _) = store.read(&format!("{TOKENS}/{}", token.id)).await?;
    if admits(record, &token, &MemberKeys::of(&secret)?, workers) {
        return Ok(());
    }
    refuse("has a token that is revoked, expired or spent, which `corebox token new` replaces")
}

/// Returns `true` if so many more machines may join by a token with this record.
fn admits(record: Option<TokenRecord>, token: &Token, keys: &MemberKeys, machines: usize) -> bool {
    let Some(record) = record else { return token.text() == keys.first_token };
    record.hash == token.hash(&keys.token_salt) && record.has_uses_for(machines)
}

/// Refuses a server whose place among the members is that of one that runs.
async fn check_places(store: &Store, servers: &[&Server]) -> Result<()> {
    let members = store.each_member(Call::Status).await?;
    let running = members.iter().filter(|(_, status)| status.is_ok());
    let urls = running.flat_map(|(member, _)| &member.peer_urls);

    for url in urls.filter_map(|url| url.parse::<Url>().ok()) {
        let host = url.origin.server_name();
        if let Some(server) = servers.iter().find(|it| it.entry().is_some_and(|it| it == host)) {
            return Err(refused(
                &server.name,
                format!("the member {host} runs on another machine"),
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_token_with_enough_uses_admits_workers() {
        let secret = Secret::new(&"a".repeat(64));
        let (keys, first) = (MemberKeys::of(&secret).unwrap(), Token::first(&secret).unwrap());
        let later = Token::new(first.authority.clone(), [1; 4], [2; 32]);
        let record = |uses| {
            let (hash, used_by) = (later.hash(&keys.token_salt), ["m".to_owned()].into());
            Some(TokenRecord { hash, uses, used_by, ..TokenRecord::default() })
        };

        assert!(admits(None, &first, &keys, 9) && admits(record(Some(3)), &later, &keys, 2));
        assert!(!admits(Some(TokenRecord::default()), &first, &keys, 1), "revoked");
        assert!(!admits(None, &later, &keys, 1), "expired");
        assert!(!admits(record(Some(2)), &later, &keys, 2), "spent");
    }
}
