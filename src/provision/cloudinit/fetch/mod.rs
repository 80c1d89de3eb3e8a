//! Downloads a file over HTTP, with retries and redirects. [`client`] sends single requests.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use tokio::time::timeout;
use tracing::info;

use base::http::download::{RetryPolicy, Transient, is_transient_status, retry};
pub use base::http::web::redacted;
use base::http::web::{RefusedRedirect, WebRequest, redirect};

pub mod client;

/// Timeout for one request, as in CoreOS's coreos-cloudinit, for which clouds were built.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Attempts for one file. With the waits between, they take a little over a minute.
const RETRIES: RetryPolicy = RetryPolicy {
    attempts_max: 15,
    patience: Duration::MAX,
    first_wait: Duration::from_millis(50),
    longest_wait: Duration::from_secs(5),
};

/// Future that [`Fetch::send`] returns.
pub type Call<'a> = Pin<Box<dyn Future<Output = Result<FetchResponse, FetchError>> + Send + 'a>>;

/// HTTP response with any status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchResponse {
    pub status: u16,
    /// `Location` header.
    pub location: Option<String>,
    pub body: Vec<u8>,
}

/// File cannot be downloaded.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// URL is invalid or not supported; a retry would not help.
    #[error("cannot ask for `{url}`: {why}")]
    Address { url: String, why: String },
    /// Redirect is not followed.
    #[error(transparent)]
    Redirect(#[from] RefusedRedirect),
    #[error("`{url}` answered with status {status}; give the address of the file itself")]
    Status { url: String, status: u16 },
    #[error("`{url}` refuses the request with status {status}")]
    Refused { url: String, status: u16 },
    /// Server did not answer, or has an error of its own.
    #[error("no answer from `{url}`")]
    NoAnswer { url: String, source: io::Error },
}

impl Transient for FetchError {
    fn is_transient(&self) -> bool {
        matches!(self, Self::NoAnswer { .. })
    }
}

/// HTTP client that sends each request once.
pub trait Fetch: fmt::Debug + Send + Sync {
    /// Sends a request and returns the response.
    fn send<'a>(&'a self, request: &'a WebRequest) -> Call<'a>;
}

/// Downloads a file, or returns `None` if the server does not have it. Follows redirects and
/// retries after temporary errors.
pub async fn get(fetch: &dyn Fetch, url: &str) -> Result<Option<Vec<u8>>, FetchError> {
    download(fetch, WebRequest::get(url)).await
}

/// Downloads a file like [`get`], with additional headers.
pub async fn download(
    fetch: &dyn Fetch,
    mut request: WebRequest,
) -> Result<Option<Vec<u8>>, FetchError> {
    let mut redirects = 0;
    loop {
        let url = &request.url;
        let attempt =
            || async { interpret(url, timeout(REQUEST_TIMEOUT, fetch.send(&request)).await) };
        let location = match Box::pin(retry(RETRIES, attempt)).await? {
            Verdict::Found(body) => return Ok(Some(body)),
            Verdict::NotFound => return Ok(None),
            Verdict::Redirect(location) => location,
        };
        redirects += 1;
        let to = redirect(url, &location, redirects)?;
        info!(url = redacted(url), to = redacted(&to.url), "redirected");
        if to.other_server {
            // The headers may be secrets of the first server.
            request.headers.clear();
        }
        request.url = to.url;
    }
}

/// Meaning of a response.
enum Verdict {
    Found(Vec<u8>),
    NotFound,
    Redirect(String),
}

fn interpret(
    url: &str,
    asked: Result<Result<FetchResponse, FetchError>, tokio::time::error::Elapsed>,
) -> Result<Verdict, FetchError> {
    let no_answer = |source| FetchError::NoAnswer { url: redacted(url), source };
    let reply = asked.map_err(|_| no_answer(io::ErrorKind::TimedOut.into()))??;
    match (reply.status, reply.location) {
        (200..=299, _) => Ok(Verdict::Found(reply.body)),
        (301 | 302 | 303 | 307 | 308, Some(location)) => Ok(Verdict::Redirect(location)),
        // Azure answers 410 while it updates its service.
        (status, _) if status == 410 || is_transient_status(status) => {
            Err(no_answer(io::Error::other(format!("it has status {status}"))))
        }
        (404, _) => Ok(Verdict::NotFound),
        (status @ 400..=499, _) => Err(FetchError::Refused { url: redacted(url), status }),
        (status, _) => Err(FetchError::Status { url: redacted(url), status }),
    }
}

/// HTTP client with prepared responses, for tests.
#[cfg(test)]
pub(crate) mod mock {
    use std::collections::{BTreeMap, VecDeque};

    use parking_lot::Mutex;

    use super::*;

    /// Status with a body or a redirect target; `None` if the server cannot be reached.
    pub(crate) type MockResponse = Option<(u16, &'static str)>;

    /// Response that never arrives.
    pub(crate) const SILENCE: MockResponse = Some((0, ""));

    /// Responds to each request by its [`words`], and to unknown ones as to `*`. The last response
    /// of a list repeats.
    #[derive(Debug, Default)]
    pub(crate) struct MockFetch {
        answers: Mutex<BTreeMap<String, VecDeque<MockResponse>>>,
        asked: Mutex<Vec<String>>,
    }

    impl MockFetch {
        pub(crate) fn new(answers: &[(&str, &[MockResponse])]) -> Self {
            let answers = answers
                .iter()
                .map(|(url, answers)| ((*url).to_owned(), answers.iter().copied().collect()))
                .collect();
            Self { answers: Mutex::new(answers), asked: Mutex::default() }
        }

        pub(crate) fn requests(&self) -> Vec<String> {
            self.asked.lock().clone()
        }
    }

    /// Returns a request as tests write it: a plain URL, or `PUT http://a/ name: value`.
    fn words(request: &WebRequest) -> String {
        let method = Some(request.method.to_string()).filter(|method| method != "GET");
        let headers = request.headers.iter().map(|(name, value)| format!("{name}: {value}"));
        let url = request.url.clone();
        let body =
            request.body.as_ref().map(|(_, body)| String::from_utf8_lossy(body).into_owned());
        method.into_iter().chain([url]).chain(headers).chain(body).collect::<Vec<_>>().join(" ")
    }

    impl Fetch for MockFetch {
        fn send<'a>(&'a self, request: &'a WebRequest) -> Call<'a> {
            Box::pin(async move {
                let url = &*request.url;
                let words = words(request);
                self.asked.lock().push(words.clone());
                let answer = {
                    let mut answers = self.answers.lock();
                    let known = if answers.contains_key(&words) { &words } else { "*" };
                    match answers.get_mut(known) {
                        Some(row) if row.len() > 1 => row.pop_front().flatten(),
                        Some(row) => row.front().copied().flatten(),
                        None => None,
                    }
                };
                match answer {
                    SILENCE => std::future::pending().await,
                    Some((status @ 300..=399, to)) if !to.is_empty() => Ok(FetchResponse {
                        status,
                        location: Some(to.to_owned()),
                        body: Vec::new(),
                    }),
                    Some((status, body)) => {
                        Ok(FetchResponse { status, location: None, body: body.as_bytes().to_vec() })
                    }
                    None => Err(FetchError::NoAnswer {
                        url: url.to_owned(),
                        source: io::ErrorKind::ConnectionRefused.into(),
                    }),
                }
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::mock::{MockFetch, MockResponse};
    use super::*;

    const URL: &str = "http://192.0.2.1/user-data";

    async fn got(
        answers: &[MockResponse],
    ) -> (Result<Option<Vec<u8>>, FetchError>, usize, Duration) {
        let fetch = MockFetch::new(&[(URL, answers)]);
        let begun = Instant::now();
        let got = get(&fetch, URL).await;
        (got, fetch.requests().len(), begun.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn available_file_is_returned_at_once() {
        let (got, asked, took) = got(&[Some((200, "a"))]).await;
        assert_eq!((got.unwrap(), asked, took), (Some(b"a".to_vec()), 1, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn only_404_is_a_missing_file() {
        for status in [400, 401, 403, 404] {
            let (got, asked, _) = got(&[Some((status, "gone"))]).await;
            assert_eq!((got.ok(), asked), ((status == 404).then_some(None), 1), "{status}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn server_error_is_retried_with_growing_waits() {
        let answers = [Some((500, "")), None, Some((503, "")), Some((200, "a"))];
        let (got, asked, took) = got(&answers).await;
        assert_eq!((got.unwrap(), asked), (Some(b"a".to_vec()), 4));
        assert_eq!(took.as_millis(), 50 + 100 + 200);
    }

    #[tokio::test(start_paused = true)]
    async fn download_fails_after_fifteen_tries() {
        let (got, asked, took) = got(&[None]).await;
        let error = got.unwrap_err();
        assert_eq!(error.to_string(), format!("no answer from `{URL}`"));
        assert_eq!(asked, 15);
        // 50 ms doubling seven times, then 5 s seven times.
        assert_eq!(took.as_millis(), 50 + 100 + 200 + 400 + 800 + 1600 + 3200 + 7 * 5000);
    }

    #[tokio::test(start_paused = true)]
    async fn redirects_are_limited_and_stay_encrypted() {
        let from = |url: &'static str, to: &'static [MockResponse]| async move {
            let there: &[MockResponse] = &[Some((200, "there"))];
            let answers = [(url, to), ("http://b/x", there), ("https://b/x", there)];
            let got = get(&MockFetch::new(&answers), url).await;
            got.map(Option::unwrap_or_default).map_err(|error| error.to_string())
        };
        let there = Ok(b"there".to_vec());
        assert_eq!(from("http://a/", &[Some((302, "http://b/x"))]).await, there);
        assert_eq!(from("http://a/", &[Some((301, "https://b/x"))]).await, there);
        assert_eq!(from("https://a/", &[Some((307, "//b/x"))]).await, there);
        let refused = from("https://a/", &[Some((302, "http://b/x"))]).await.unwrap_err();
        assert!(refused.starts_with("`https://a/` redirects to `http://b/x`, which is not encr"));
        let refused = from("http://a/", &[Some((302, "/"))]).await.unwrap_err();
        assert_eq!(refused, "`http://a/` redirects to `http://a/`, which is one redirect too many");
        let refused = from("http://a/", &[Some((304, ""))]).await.unwrap_err();
        assert!(refused.starts_with("`http://a/` answered with status 304; "), "{refused}");
    }
}
