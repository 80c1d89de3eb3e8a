//! `lease`: leases that limit the life of keys.

use std::pin::pin;
use std::time::Duration;

use clap::{ArgMatches, Command};
use tokio::time::Instant;

use crate::args::{flag, group, verb};
use crate::reader;
use crate::v3::keys::word;
use crate::v3::show::{Format, Revoked, TimeToLive};
use crate::v3::{CommandError, CommandResult, Session, go_text, required};
use base::backoff::Backoff;
use rpc::v3::{ClientError, is_broken};
use rpc::wire::v3::etcdserverpb as pb;

/// Shortest interval of renewals, for any time to live.
const RENEWAL_MIN: Duration = Duration::from_millis(500);
/// First and longest wait before a retry of a renewal.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

/// Describes the verbs.
pub(super) fn verb_lease() -> Command {
    let id = || word("lease", "LEASE", "The lease's id, in hex");
    group("lease", "Grant, renew and revoke leases").subcommands([
        verb("grant", "Make a lease").arg(word(
            "ttl",
            "SECONDS",
            "How long it lives unless renewed",
        )),
        verb("revoke", "End a lease and remove its keys").arg(id()),
        verb("timetolive", "Show how long a lease still lives")
            .arg(id())
            .arg(flag("keys", "Show its keys too")),
        verb("list", "List every lease"),
        verb("keep-alive", "Renew a lease until it ends")
            .arg(id())
            .arg(flag("once", "Renew it once")),
    ])
}

impl Session {
    pub(super) async fn lease(&mut self, words: &ArgMatches) -> CommandResult<()> {
        match words.subcommand() {
            Some(("grant", words)) => self.grant(words).await,
            Some(("revoke", words)) => self.revoke(words).await,
            Some(("timetolive", words)) => self.time_to_live(words).await,
            Some(("list", _)) => self.leases().await,
            Some(("keep-alive", words)) => self.keep_alive(words).await,
            other => {
                Err(CommandError::unknown(&format!("lease {}", other.map_or("", |(verb, _)| verb))))
            }
        }
    }

    async fn grant(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let text = required(words, "ttl", "lease grant command needs TTL argument")?;
        let ttl = go_text::integer(text, 10);
        let ttl = ttl.map_err(|why| CommandError::arguments(format_args!("bad TTL ({why})")))?;
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        let granted = self
            .client
            .write(|mut services| async move { services.lease.lease_grant(request).await });
        let granted = granted.await.map_err(|error| failed("failed to grant lease", error))?;
        self.show(&granted)
    }

    async fn revoke(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let id = id(words, "lease revoke command needs 1 argument")?;
        let request = pb::LeaseRevokeRequest { id };
        let revoked = self
            .client
            .write(|mut services| async move { services.lease.lease_revoke(request).await });
        let answer = revoked.await.map_err(|error| failed("failed to revoke lease", error))?;
        self.show(&Revoked { id, answer })
    }

    async fn time_to_live(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let id = id(words, "lease timetolive command needs lease ID as argument")?;
        let request = pb::LeaseTimeToLiveRequest { id, keys: words.get_flag("keys") };
        let left = self
            .client
            .read(|mut services| async move { services.lease.lease_time_to_live(request).await });
        let answer = left.await?;
        self.show(&TimeToLive { answer, keys: request.keys })
    }

    async fn leases(&mut self) -> CommandResult<()> {
        let listed = self.client.read(|mut services| async move {
            services.lease.lease_leases(pb::LeaseLeasesRequest {}).await
        });
        let listed = listed.await?;
        self.show(&listed)
    }

    async fn keep_alive(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let id = id(words, "lease keep-alive command needs lease ID as argument")?;
        if words.get_flag("once") {
            let kept = self.client.renew(id).await?;
            if kept.ttl <= 0 {
                return Err(CommandError::new(2, "etcdserver: requested lease not found"));
            }
            return self.show(&kept);
        }
        let mut retry = Backoff::new(RETRY.0, RETRY.1);
        let mut lives_until = None;
        let mut output_closed = pin!(reader::closed());
        loop {
            let wait = match self.client.renew(id).await {
                Ok(kept) if kept.ttl <= 0 => break,
                Ok(kept) => {
                    self.show(&kept)?;
                    retry.reset();
                    let ttl = Duration::from_secs(kept.ttl.unsigned_abs());
                    lives_until = Some(Instant::now() + ttl);
                    (ttl / 3).max(RENEWAL_MIN)
                }
                Err(ClientError::Refused { status }) if !is_broken(&status) => {
                    return Err(ClientError::Refused { status }.into());
                }
                // After a first renewal, retry until the lease expires.
                Err(error) => match lives_until {
                    None => return Err(error.into()),
                    Some(end) if Instant::now() >= end => break,
                    Some(_) => {
                        self.client.switch_endpoint();
                        retry.next_wait()
                    }
                },
            };
            tokio::select! {
                biased;
                () = tokio::time::sleep(wait) => {}
                () = &mut output_closed => return Ok(()),
            }
        }
        if self.settings.show.format == Format::Simple {
            self.output.line(format_args!("lease {id:016x} expired or revoked."));
        }
        Ok(())
    }
}

fn id(words: &ArgMatches, needs: &str) -> CommandResult<i64> {
    let text = required(words, "lease", needs)?;
    go_text::integer(text, 16).map_err(|why| {
        CommandError::arguments(format_args!("bad lease ID arg ({why}), expecting ID in Hex"))
    })
}

fn failed(what: &str, error: ClientError) -> CommandError {
    let failed = CommandError::from(error);
    CommandError { text: format!("{what} ({})", failed.text), ..failed }
}
