//! Checks that the store keeps its quorum without this machine.

use std::time::Duration;

use futures_util::future::join_all;

use crate::locksmith::machine::MachineError;
use base::exit::chain;
use base::http::client::HttpClient;
use base::url::Url;
use rpc::keys::Keys as _;
use rpc::keys_http::KeysClient;
use rpc::members_http::{Member, MembersClient, NoAnswer};

/// Time in which a member must have applied all that the cluster has committed.
const TIMEOUT: Duration = Duration::from_secs(15);

/// No endpoint has listed the members.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the members are not known: {0}")]
pub struct UnknownMembers(pub NoAnswer);

/// Members of the store.
#[derive(Debug, Clone)]
pub struct Members {
    /// Client with the credentials for the store.
    pub http: HttpClient,
    /// Endpoints that know the members.
    pub endpoints: Vec<Url>,
}

impl Members {
    /// Returns an error unless each member answers a read with a quorum, which one that is behind cannot.
    pub async fn check(&self) -> Result<(), MachineError> {
        let each =
            self.each(TIMEOUT).await.map_err(|why| MachineError::Members(why.to_string()))?;
        each.into_iter().try_for_each(|(_, health)| health.map_err(MachineError::Members))
    }

    /// Returns the result for each member.
    pub async fn each(
        &self,
        deadline: Duration,
    ) -> Result<Vec<(Member, Result<(), String>)>, UnknownMembers> {
        let client = MembersClient::new(self.http.clone(), deadline);
        let members = client.list_as_reached(&self.endpoints).await.map_err(UnknownMembers)?;
        let checked = join_all(members.iter().map(|member| self.check_one(member, deadline))).await;
        Ok(members.into_iter().zip(checked).collect())
    }

    async fn check_one(&self, member: &Member, deadline: Duration) -> Result<(), String> {
        let name = if member.name.is_empty() { &member.id } else { &member.name };
        let failed = |why: &str| format!("{name} {why}");
        let urls = member.urls();
        if urls.is_empty() {
            return Err(failed("has not started"));
        }

        let keys = KeysClient::new(self.http.clone(), urls.clone()).with_deadline(deadline);
        let client = MembersClient::new(self.http.clone(), deadline);
        let (confirmed, answering) = tokio::join!(biased; keys.confirm("/"), client.id_at(&urls));
        match (confirmed, answering) {
            (_, Ok(id)) if id != member.id => {
                Err(failed("is gone: another store answers at its URL"))
            }
            (Ok(_), _) => Ok(()),
            (Err(why), Ok(_)) => {
                Err(failed(&format!("runs, but has no quorum or is behind: {}", chain(&why))))
            }
            (Err(why), Err(_)) => Err(failed(&format!("is unhealthy or behind: {}", chain(&why)))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::Router;
    use axum::routing::get;
    use http::StatusCode;

    use super::*;
    use base::http::listen;
    use base::net::{Address, MemoryNet, Net as _};
    use base::tasks::Tasks;

    #[tokio::test(start_paused = true)]
    async fn each_member_must_answer() {
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        let member = |number| {
            format!(
                r#"{{"id":"{number}","name":"m{number}","clientURLs":["http://10.0.0.{number}"]}}"#
            )
        };
        let list = format!(r#"{{"members":[{},{}]}}"#, member(1), member(2));
        let missing =
            (StatusCode::NOT_FOUND, r#"{"errorCode":100,"message":"Key not found","index":7}"#);
        let router = Router::new().route("/v2/members", get(list)).fallback(async move || missing);
        let start = async |number| {
            let incoming = net.bind(&Address::Tcp(([10, 0, 0, number], 80).into())).await.unwrap();
            listen::serve(incoming, router.clone(), &tasks);
        };
        let members = Members {
            http: HttpClient::new(Arc::new(net.clone())),
            endpoints: vec!["http://10.0.0.1".parse().unwrap()],
        };
        start(1).await;
        let refused = members.check().await.unwrap_err().to_string();
        assert!(refused.contains("m2 is unhealthy or behind"), "{refused}");
        start(2).await;
        members.check().await.unwrap();
    }
}
