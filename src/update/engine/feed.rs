//! Fetches a feed, and finds a machine's next version in it.

use std::num::NonZeroU64;
use std::time::Duration;

use http::header::{CACHE_CONTROL, DATE};

use crate::engine::config::Config;
use crate::engine::download::login;
use crate::engine::preferences::{Preference, Preferences};
use crate::wire::age;
use crate::wire::feed::{self, BadFeed, CLOCK_DIFFERENCE_MAX, Entry, Feed, NoVersion};
use crate::wire::omaha::offer::Offer;
use crate::wire::payload::key::TrustedKeys;
use base::board::Board;
use base::clock::Timestamp;
use base::durable_file::WriteError;
use base::http::download::{Retries, RetryPolicy, Transient, is_transient_status};
use base::http::web::{WebClient, WebError, WebRequest, redacted};
use base::sha256::Sha256;
use rpc::wire::report::{CHANGES_MAX, UpdateOffer};

/// Timeout for a request.
const TIMEOUT: Duration = Duration::from_secs(30);

const RETRIES: RetryPolicy = RetryPolicy {
    attempts_max: 3,
    patience: Duration::MAX,
    first_wait: Duration::from_secs(1),
    longest_wait: Duration::from_secs(10),
};

/// Reason for which a feed gives no version.
#[derive(Debug, thiserror::Error)]
pub enum FeedError {
    #[error("cannot fetch the feed")]
    Web(#[from] WebError),
    #[error("cannot fetch the feed: `{url}` answered with status {status}")]
    Status { url: String, status: u16 },
    #[error(transparent)]
    Bad(#[from] BadFeed),
    /// The feed seems to be of another time, and its server's clock agrees with the feed.
    #[error("this machine's clock is wrong, so it cannot tell whether the feed is current")]
    Clock,
    #[error(transparent)]
    NoVersion(#[from] NoVersion),
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl Transient for FeedError {
    fn is_transient(&self) -> bool {
        matches!(self, Self::Web(WebError::NoAnswer { .. }))
            || matches!(self, Self::Status { status, .. } if is_transient_status(*status))
    }
}

/// Reader of one feed.
#[derive(Debug)]
pub struct FeedClient<'a> {
    pub web: &'a WebClient,
    pub url: &'a str,
    pub keys: &'a TrustedKeys,
    pub now: Timestamp,
}

impl FeedClient<'_> {
    /// Returns the current feed of a board, for an installation.
    pub async fn read(&self, board: Board) -> Result<Feed, FeedError> {
        self.fetch(WebRequest::get(self.url), board, 0).await
    }

    /// Returns the next version of a machine, or the `wanted` one. `None` if it runs that.
    pub(super) async fn offer(
        &self,
        config: &Config,
        preferences: &Preferences,
        wanted: Option<&str>,
    ) -> Result<Option<(Offer, UpdateOffer)>, FeedError> {
        // Another feed has serials of its own.
        let place = hex::encode(Sha256::digest(redacted(self.url)));
        let seen = preferences.get_for(Preference::FeedSerial, &place);
        let seen = seen.and_then(|serial| serial.parse().ok()).unwrap_or(0);
        let request = login(WebRequest::get(self.url), config.login.as_ref());
        let feed = self.fetch(request, config.board, seen).await?;

        preferences.set_for(
            Preference::FeedSerial,
            &place,
            &seen.max(feed.serial_to_keep(self.now)).to_string(),
        )?;
        if let Some(own) = feed.versions.iter().find(|entry| entry.version == config.version) {
            preferences.set_for(Preference::PackagesDate, &own.version, &own.packages_date)?;
        }

        let Some(entry) = feed.next(&config.version, wanted)? else { return Ok(None) };
        let (since, mut changes) = feed.changes(&config.version, entry);
        let changes_left_out = changes.split_off(changes.len().min(CHANGES_MAX)).len();
        let since = if since == entry.version { String::new() } else { since };
        let shown =
            UpdateOffer { version: entry.version.clone(), since, changes, changes_left_out };
        Ok(self.payload_of(entry).zip(Some(shown)))
    }

    fn payload_of(&self, Entry { version, payload, .. }: &Entry) -> Option<Offer> {
        Some(Offer {
            version: version.clone(),
            codebases: vec![feed::base_of(self.url).to_owned()],
            package: payload.url.clone(),
            size_bytes: NonZeroU64::new(payload.bytes)?,
            sha256: payload.digest()?,
            disable_payload_backoff: false,
            failures_per_url_max: 0,
        })
    }

    async fn fetch(
        &self,
        mut request: WebRequest,
        board: Board,
        seen: u64,
    ) -> Result<Feed, FeedError> {
        request.url = feed::url_for(self.url, board);
        // An earlier feed from a proxy would look like a replay.
        request.headers.push((CACHE_CONTROL, "no-cache".to_owned()));
        let mut retries = Retries::new(RETRIES);
        let response = loop {
            let failure = match self.web.fetch(&request, TIMEOUT, feed::BYTES_MAX).await {
                Ok(response) if response.status.is_success() => break response,
                Ok(response) => FeedError::Status {
                    url: redacted(&request.url),
                    status: response.status.as_u16(),
                },
                Err(error) => error.into(),
            };
            retries.wait_after(failure).await?;
        };

        let feed = Feed::verify(&response.body, self.keys)?;
        let Err(why) = feed.check(board, seen, self.now) else { return Ok(feed) };

        // Nobody has signed the server's time, so it only chooses the message.
        let theirs = response.headers.get(DATE).and_then(|it| age::parse_header(it.to_str().ok()?));
        let is_own_fault = theirs.is_some_and(|theirs| {
            theirs.abs_diff(self.now.as_secs()) > CLOCK_DIFFERENCE_MAX.as_secs()
                && (feed.issued..=feed.expires).contains(&theirs)
        });
        let is_of_time = matches!(why, BadFeed::Expired(_) | BadFeed::Early(_));
        Err(if is_of_time && is_own_fault { FeedError::Clock } else { why.into() })
    }
}
