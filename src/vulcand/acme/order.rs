//! One order of a certificate, with the challenge HTTP-01 or DNS-01 (RFC 8555).

use std::pin::Pin;
use std::time::Duration;

use http::{StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, Identifier,
    NewAccount, NewOrder, Order, OrderStatus, Problem, RetryPolicy,
};
use jiff::fmt::rfc2822::DateTimeParser;
use tokio::time::sleep;

use crate::acme::plan::Setback;
use crate::certificates::Wish;
use crate::wire::json::{self, Blob};
use crate::wire::seal::SealKey;
use crate::wire::{Challenge, KeyPair};
use base::clock::{Clock as _, SystemClock};
use base::exit::chain;
use base::http::client::{HttpClient, Request};
use base::sha256::Sha256;
use base::url::Url;
use base::wait;
use rpc::document;
use rpc::keys::{Delete, Expect, Keys, KeysFailure, Write};
use rpc::wire::dns::{PROOFS, Proof, ProofState};

/// Timeout for one request to the CA.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for all balancers to learn of a challenge.
const SPREAD_TIME: Duration = Duration::from_secs(1);
/// Time between two attempts to fetch a certificate. The timeout of the order ends them.
const FETCH_DELAY: Duration = Duration::from_secs(2);
/// Time for the member that keeps the DNS records to take a proof, and then for the name servers to get it.
const KEEPER_TIMEOUT: Duration = Duration::from_secs(30);
const PROOF_TIMEOUT: Duration = Duration::from_mins(3);
const CHALLENGE_TTL: Duration = Duration::from_mins(10);
/// Longest text of a CA that is kept.
const CHARACTERS_MAX: usize = 500;

/// Failed order.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{why}")]
pub(super) struct Failure {
    pub(super) setback: Setback,
    pub(super) why: String,
}

impl Failure {
    pub(super) fn new(setback: Setback, why: &str) -> Self {
        Self {
            setback,
            why: why.replace(char::is_control, " ").chars().take(CHARACTERS_MAX).collect(),
        }
    }
}

impl From<KeysFailure> for Failure {
    fn from(failure: KeysFailure) -> Self {
        Self::new(Setback::Outage, &failure.to_string())
    }
}

impl From<&Problem> for Failure {
    fn from(problem: &Problem) -> Self {
        let is_transient = ["badNonce", "accountDoesNotExist"].iter().any(|kind| is(problem, kind));
        let detail = problem.detail.as_ref().or(problem.r#type.as_ref());
        let why = format!("the CA refuses: {}", detail.map_or("it names no cause", String::as_str));
        Self::new(if is_transient { Setback::Outage } else { Setback::Refusal(0) }, &why)
    }
}

impl From<instant_acme::Error> for Failure {
    fn from(error: instant_acme::Error) -> Self {
        if let instant_acme::Error::Api(problem) = &error {
            return problem.into();
        }
        if let instant_acme::Error::Other(cause) = &error
            && let Some(own) = cause.downcast_ref::<Self>()
        {
            return own.clone();
        }
        Self::new(
            Setback::Refusal(0),
            &format!("the CA's answer cannot be used: {}", chain(&error)),
        )
    }
}

fn is(problem: &Problem, kind: &str) -> bool {
    problem.r#type.as_ref().is_some_and(|name| name.rsplit(':').next() == Some(kind))
}

/// Way to the CA.
#[derive(Debug, Clone)]
struct Transport(HttpClient);

impl Transport {
    async fn call(
        self,
        request: http::Request<BodyWrapper<bytes::Bytes>>,
    ) -> Result<BytesResponse, Failure> {
        let (head, body) = request.into_parts();
        let url = head
            .uri
            .to_string()
            .parse::<Url>()
            .ok()
            .filter(|_| head.uri.scheme_str() == Some("https"));
        let url = url.ok_or_else(|| {
            Failure::new(Setback::Refusal(0), "the CA names a URL without `https://`")
        })?;
        let mut request = Request::new(head.method, url.target).within(REQUEST_TIMEOUT);
        request
            .headers
            .extend(head.headers.iter().map(|(name, value)| (name.clone(), value.clone())));
        let Ok(body) = body.collect().await;
        request.body = body.to_bytes();
        let answer = self.0.call(&url.origin, request).await;
        let answer = answer.map_err(|error| Failure::new(Setback::Outage, &chain(&error)))?;
        // These may come from a proxy, without JSON. The library would also drop their `Retry-After`.
        if answer.status == StatusCode::TOO_MANY_REQUESTS || answer.status.is_server_error() {
            let asked = answer
                .headers
                .get(header::RETRY_AFTER)
                .and_then(|value| seconds_until(value.to_str().ok()?));
            let is_outage = asked.is_none() && answer.status.is_server_error();
            let problem = serde_json::from_slice::<Problem>(&answer.body).ok();
            let detail =
                problem.and_then(|problem| problem.detail).map(|detail| format!(": {detail}"));
            let why = format!("the CA answers {}{}", answer.status, detail.unwrap_or_default());
            return Err(Failure::new(
                if is_outage { Setback::Outage } else { Setback::Refusal(asked.unwrap_or(0)) },
                &why,
            ));
        }
        let mut response = http::Response::new(Full::new(answer.body));
        (*response.status_mut(), *response.headers_mut()) = (answer.status, answer.headers);
        Ok(response.into())
    }
}

impl instant_acme::HttpClient for Transport {
    fn request(
        &self,
        request: http::Request<BodyWrapper<bytes::Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, instant_acme::Error>> + Send>> {
        let call = self.clone().call(request);
        Box::pin(async { call.await.map_err(|failure| instant_acme::Error::Other(failure.into())) })
    }
}

/// All that an order needs.
pub(super) struct Ordering<'a> {
    pub(super) keys: &'a dyn Keys,
    /// vulcand's directory.
    pub(super) prefix: &'a str,
    pub(super) http: &'a HttpClient,
    pub(super) seal_key: &'a SealKey,
    pub(super) wish: &'a Wish,
    pub(super) name: &'a str,
    pub(super) by_dns: bool,
}

impl Ordering<'_> {
    /// Returns a new private key with its certificates.
    pub(super) async fn run(&self) -> Result<KeyPair, Failure> {
        let account = self.account().await?;
        let begun =
            account.new_order(&NewOrder::new(&[Identifier::Dns(self.name.to_owned())])).await;
        if let Err(instant_acme::Error::Api(problem)) = &begun
            && ["accountDoesNotExist", "unauthorized"].iter().any(|kind| is(problem, kind))
        {
            self.remove(&self.account_path()).await?;
        }
        let mut order = begun?;
        self.answer_challenges(&mut order).await?;
        let polls = RetryPolicy::new().backoff(1.5).timeout(Duration::from_mins(1));
        if order.poll_ready(&polls).await? != OrderStatus::Ready {
            return Err(cause_of_invalid(&mut order).await);
        }
        // From here on a certificate may exist. It counts against the limit of five in a week, so it is not given up lightly.
        let counted = |failure: Failure| match failure.setback {
            Setback::Outage => Failure { setback: Setback::Refusal(0), ..failure },
            Setback::Refusal(_) | Setback::OtherSealKey => failure,
        };
        let key = order.finalize().await.map_err(|error| counted(error.into()))?;
        let chain = loop {
            match order.poll_certificate(&polls).await.map_err(Failure::from) {
                Err(Failure { setback: Setback::Outage, .. }) => sleep(FETCH_DELAY).await,
                fetched => break fetched?,
            }
        };
        Ok(KeyPair { key: Blob(key.into_bytes()), cert: Blob(chain.into_bytes()) })
    }

    fn account_path(&self) -> String {
        format!(
            "{}/acme/accounts/{}",
            self.prefix,
            digest(&format!("{} {}", self.wish.directory, self.wish.email))
        )
    }

    /// Returns the cluster's account, or opens one.
    async fn account(&self) -> Result<Account, Failure> {
        let builder = || Account::builder_with_http(Box::new(Transport(self.http.clone())));
        let path = self.account_path();
        if let Some((text, _)) = document::read(self.keys, &path).await? {
            let opened = text.parse().ok().and_then(|sealed| self.seal_key.open(&sealed).ok());
            let credentials = opened.and_then(|pair| serde_json::from_slice(&pair.key.0).ok()).ok_or_else(|| {
                let why = format!("a balancer has another seal key than the account; if that one is lost, remove {path}");
                Failure::new(Setback::OtherSealKey, &why)
            })?;
            return Ok(builder().from_credentials(credentials).await?);
        }
        let contact = format!("mailto:{}", self.wish.email);
        let contact = if self.wish.email.is_empty() { &[][..] } else { &[contact.as_str()] };
        let new =
            NewAccount { contact, terms_of_service_agreed: true, only_return_existing: false };
        let mut created = builder().create(&new, self.wish.directory.clone(), None).await;
        if let Err(instant_acme::Error::Api(problem)) = &created
            && ["invalidContact", "invalidEmail", "unsupportedContact"]
                .iter()
                .any(|kind| is(problem, kind))
        {
            tracing::warn!(self.wish.email, "the CA refuses the address, so the account gets none");
            let new = NewAccount { contact: &[], ..new };
            created = builder().create(&new, self.wish.directory.clone(), None).await;
        }
        let (account, credentials) = created?;
        let pair =
            KeyPair { key: Blob(json::text(&credentials).into_bytes()), cert: Blob::default() };
        self.keys.put(&self.account_path(), Write::set(self.seal_key.seal(&pair))).await?;
        Ok(account)
    }

    async fn answer_challenges(&self, order: &mut Order) -> Result<(), Failure> {
        let mut all = order.authorizations();
        while let Some(authorization) = all.next().await {
            let mut authorization = authorization?;
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }
            let (kind, name) = if self.by_dns {
                (ChallengeType::Dns01, "DNS-01")
            } else {
                (ChallengeType::Http01, "HTTP-01")
            };
            let lacking = || Failure::new(Setback::Refusal(0), &format!("the CA offers no {name}"));
            let mut challenge = authorization.challenge(kind).ok_or_else(lacking)?;

            let answer = challenge.key_authorization();
            if self.by_dns {
                self.publish_proof(answer.dns_value()).await?;
            } else {
                self.share_answer(&challenge.token, answer.as_str()).await?;
            }
            challenge.set_ready().await?;
        }
        Ok(())
    }

    /// Gives all balancers the answer, since the CA may ask any of them.
    async fn share_answer(&self, token: &str, answer: &str) -> Result<(), Failure> {
        // A token may begin with `_`, which would hide its key.
        let id = digest(token);
        let path = format!("{}/challenges/{id}", self.prefix);
        let value = Challenge { id, key_authorization: answer.to_owned() };
        self.keys.put(&path, Write::set(json::text(&value)).with_ttl(CHALLENGE_TTL)).await?;
        sleep(SPREAD_TIME).await;
        Ok(())
    }

    fn proof_path(&self) -> String {
        format!("{}/{PROOFS}/{}", self.prefix, digest(self.name))
    }

    /// Lets the member that keeps the DNS records publish a text, and waits until all name servers have it. The CA has
    /// not been asked by then, so a failure counts against none of its limits.
    async fn publish_proof(&self, text: String) -> Result<(), Failure> {
        let path = self.proof_path();
        let proof = Proof { name: self.name.to_owned(), text, state: ProofState::Asked };
        self.keys.put(&path, Write::json(&proof).with_ttl(CHALLENGE_TTL)).await?;

        let look = || document::parsed::<Proof>(self.keys, &path);
        let state_of = |found: Option<Proof>| found.map_or_default(|proof| proof.state);
        let mut state = state_of(
            wait::until(KEEPER_TIMEOUT, look, |it| state_of(it.clone()) != ProofState::Asked)
                .await?,
        );
        if matches!(state, ProofState::Waiting(_)) {
            let has_ended =
                |found: &Option<Proof>| !matches!(state_of(found.clone()), ProofState::Waiting(_));
            state = state_of(wait::until(PROOF_TIMEOUT, look, has_ended).await?);
        }

        let why = match state {
            ProofState::Published => return Ok(()),
            ProofState::Asked => "no member keeps the DNS records".to_owned(),
            ProofState::Waiting(why) | ProofState::Refused(why) => why,
        };
        Err(Failure::new(Setback::Outage, &format!("the proof by DNS has failed: {why}")))
    }

    /// Lets that member remove the text. The key's TTL does the same later.
    pub(super) async fn withdraw_proof(&self) {
        if self.by_dns {
            self.remove(&self.proof_path()).await.ok();
        }
    }

    /// The role of a balancer allows no recursive removal.
    async fn remove(&self, path: &str) -> Result<(), KeysFailure> {
        let one = Delete { recursive: false, dir: false, expect: Expect::Anything };
        self.keys.delete(path, one).await.map(drop)
    }
}

/// Finds the CA's words about a failed challenge.
async fn cause_of_invalid(order: &mut Order) -> Failure {
    if let Some(Ok(mut authorization)) = order.authorizations().next().await
        && let Ok(state) = authorization.refresh().await
        && let Some(problem) =
            state.challenges.iter().find_map(|challenge| challenge.error.as_ref())
    {
        return problem.into();
    }
    Failure::new(Setback::Refusal(0), "the CA refuses, and names no cause")
}

/// Parses `Retry-After`.
fn seconds_until(text: &str) -> Option<u64> {
    text.parse().ok().or_else(|| {
        let at = DateTimeParser::new().parse_timestamp(text).ok()?.as_second();
        Some(u64::try_from(at).ok()?.saturating_sub(SystemClock.now().as_secs()))
    })
}

fn digest(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..12])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_number_or_a_date() {
        assert_eq!(
            ["120", "Fri, 31 Dec 1999 23:59:59 GMT", "soon"].map(seconds_until),
            [Some(120), Some(0), None]
        );
    }
}
