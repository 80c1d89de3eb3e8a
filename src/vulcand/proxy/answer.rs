//! Responses that the balancer makes itself.

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};

const HTML: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");

#[derive(Debug)]
pub(crate) struct Answer(pub(super) Box<Response<Bytes>>);

/// Sentence of an error, for the client.
#[derive(Debug, Clone, Copy)]
struct Sentence(&'static str);

/// Cause of a 502 or 504, for the logs.
#[derive(Debug, Clone)]
pub(super) struct Blame {
    pub(super) server: String,
    pub(super) why: String,
}

impl Answer {
    pub(crate) fn of(status: StatusCode, content_type: Option<HeaderValue>, body: Bytes) -> Self {
        let mut response = Response::new(body);
        *response.status_mut() = status;
        response.headers_mut().extend(content_type.map(|value| (header::CONTENT_TYPE, value)));
        Self(Box::new(response))
    }

    /// Returns an error. `cause` has nothing that JSON or HTML would escape.
    pub(crate) fn error(status: StatusCode, cause: &'static str) -> Self {
        let json = HeaderValue::from_static("application/json");
        let mut answer = Self::of(status, Some(json), format!(r#"{{"error":"{cause}"}}"#).into());
        answer.0.extensions_mut().insert(Sentence(cause));
        answer
    }

    pub(crate) fn redirect(status: StatusCode, location: HeaderValue) -> Self {
        Self::of(status, None, Bytes::new()).with(header::LOCATION, location)
    }

    pub(crate) fn with(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.0.headers_mut().insert(name, value);
        self
    }

    pub(super) fn blaming(mut self, server: &impl ToString, why: String) -> Self {
        self.0.extensions_mut().insert(Blame { server: server.to_string(), why });
        self
    }

    /// Turns the error for a site that is down into a page for a browser: the owner's, or else a plain one.
    pub(super) fn into_down_page(mut self, page: Option<&Bytes>) -> Self {
        if !matches!(self.0.status().as_u16(), 502..=504) {
            return self;
        }

        if let Some(page) = page {
            self.0.extensions_mut().remove::<Sentence>();
            *self.0.body_mut() = page.clone();
        } else if self.0.status() == StatusCode::SERVICE_UNAVAILABLE {
            self.0
                .extensions_mut()
                .insert(Sentence("This site is down at the moment. Please try again later."));
        }
        self.with(header::CONTENT_TYPE, HTML)
            .with(header::CACHE_CONTROL, HeaderValue::from_static("no-store"))
    }

    /// Turns an error into a page for a browser.
    pub(super) fn into_page(mut self) -> Self {
        let Some(&Sentence(cause)) = self.0.extensions().get() else { return self };
        let status = self.0.status();
        *self.0.body_mut() = format!(
            "<!doctype html>\n<html lang=\"en\">\n<meta name=\"viewport\" content=\"width=device-width\">\n\
             <meta name=\"color-scheme\" content=\"light dark\">\n<title>{status}</title>\n\
             <body style=\"font-family: sans-serif; text-align: center; margin-top: 20vh\">\n\
             <h1>{status}</h1>\n<p>{cause}</p>\n"
        )
        .into();
        self.with(header::CONTENT_TYPE, HTML)
    }
}
