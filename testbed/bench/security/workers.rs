//! The row `workers`: the cost of a role, the join of many machines, and a revocation.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use base::http::client::{HttpClient, Request};
use base::net::TokioNet;
use base::net::tls::{Holder, KeyPair, Role, Secret, TlsFiles, Trust, uncertified};
use base::url::Url;
use futures_util::future::try_join_all;
use rpc::trust_http::{TrustClient, joining};
use rpc::wire::trust::{CLIENTS, Call, Certified, Join, MemberKeys, PREFIXES};
use testbed::error::{LabError, chain};
use testbed::etcd::Member;

use super::{Options, PUTS, Site, missing, rate};
use crate::etcd::kv;
use crate::etcd::rows::{Op, READ};
use crate::etcd::unary::Access;
use crate::figures::Figures;

const JOINS: u32 = 1_000;
/// Open connections of the worker that is revoked.
const WATCHES: usize = 100;

fn failed(error: impl std::error::Error) -> LabError {
    missing(&chain(&error))
}

impl Site {
    pub(super) async fn workers(
        &self,
        options: &Options,
        figures: &mut Figures,
    ) -> Result<(), LabError> {
        let secret = Secret::new("bench");
        let keys = MemberKeys::of(&secret).map_err(failed)?;
        std::fs::write(self.file("clients-ca.pem"), &keys.role_authority.certificate)
            .map_err(failed)?;
        std::fs::write(self.file("trust.json"), serde_json::json!(keys).to_string())
            .map_err(failed)?;
        let (member, secure) = self.member("one")?;
        let mut member = member
            .flag("role-ca-file", self.file("clients-ca.pem"))
            .flag("trust-file", self.file("trust.json"));
        member.start_healthy()?;
        kv::fill(member.client, Op::Put { keys: u64::MAX }, READ).await?;
        // The keys are small numbers in eight bytes.
        member.set(PREFIXES, r#"{"\u0000": true}"#)?;
        let url: Url = format!("https://{secure}").parse().map_err(failed)?;
        for round in 0..options.rounds {
            let name = format!("worker{round}");
            let worker = self.as_worker(&secret, &name).map_err(failed)?;
            for (what, op) in [("puts", PUTS), ("gets", Op::Get)] {
                let all =
                    rate(&Access { tls: Some(self.net()?), token: None }, secure, op, options)
                        .await?;
                let own = rate(&worker, secure, op, options).await?;
                figures.add_with_least(
                    &format!("{what} of a worker ÷ those of a member"),
                    0.9,
                    own / all,
                );
            }
            let took = self.join(&url, &keys.first_token, round).await?;
            figures.add(&format!("{JOINS} workers join at once"), "s", Some(30.0), took);
            let took = revoke(&member, &url, worker, &name).await?;
            figures.add(
                &format!("a revocation, until {WATCHES} watches have ended"),
                "s",
                Some(1.0),
                took,
            );
        }
        Ok(())
    }

    fn as_worker(&self, secret: &Secret, name: &str) -> io::Result<Access> {
        let [authorities, certificate, key] =
            ["ca.pem", "worker.pem", "worker-key.pem"].map(|name| self.file(name));
        let files = KeyPair { certificate: (&certificate).into(), key: (&key).into() };
        secret.issue_role(name, Role::Worker)?.write(&files).map_err(io::Error::other)?;
        let files = TlsFiles {
            authorities: Some(authorities),
            certificate: Some(certificate),
            key: Some(key),
        };
        Ok(Access {
            tls: Some(files.secure(Arc::new(TokioNet::default()), Trust::Known)?),
            token: None,
        })
    }

    /// Returns the seconds until the last machine has its certificates. Each has a connection of its own.
    async fn join(&self, url: &Url, token: &str, round: u8) -> Result<f64, LabError> {
        let authority = Holder::read(self.file("ca.pem").as_ref()).map_err(failed)?.fingerprint();
        let request = |number: u32| -> io::Result<Join> {
            let id = format!("{round:016x}{number:016x}");
            let key =
                |role| Ok((role, Holder::parse(&uncertified(&id, role)?.certificate)?.public_key));
            let keys =
                [Role::Worker, Role::Balancer].into_iter().map(key).collect::<io::Result<_>>()?;
            Ok(Join {
                token: token.to_owned(),
                id,
                hostname: String::new(),
                addresses: [].into(),
                keys,
            })
        };
        let requests = (0..JOINS).map(request).collect::<io::Result<Vec<_>>>().map_err(failed)?;
        let begun = Instant::now();
        let each = requests.iter().map(async |join| {
            let client = TrustClient {
                http: HttpClient::new(joining(&authority)),
                endpoints: vec![url.clone()].into(),
            };
            client.call::<Certified>(Call::Join, "", join).await
        });
        try_join_all(each).await.map_err(failed)?;
        Ok(begun.elapsed().as_secs_f64())
    }
}

/// Returns the seconds from the write of a revocation until the last watch has ended.
async fn revoke(member: &Member, url: &Url, worker: Access, name: &str) -> Result<f64, LabError> {
    let http = HttpClient::new(worker.tls.ok_or_else(|| missing("the worker's certificate"))?);
    let open = |_| http.open(&url.origin, Request::get("/v2/keys/services?wait=true&stream=true"));
    let watches = try_join_all((0..WATCHES).map(open)).await.map_err(failed)?;
    if !watches.iter().all(|watch| watch.status.is_success()) {
        return Err(missing("the watches of the worker"));
    }
    let begun = Instant::now();
    member.set(&format!("{CLIENTS}/{name}"), "{}")?;
    for mut watch in watches {
        let ended = async { while let Ok(Some(_)) = watch.chunk().await {} };
        tokio::time::timeout(super::PROGRAM, ended).await.map_err(failed)?;
    }
    Ok(begun.elapsed().as_secs_f64())
}
