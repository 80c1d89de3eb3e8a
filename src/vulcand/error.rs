//! Reasons to refuse an object, such as a frontend or a listener.

use std::error::Error;

use crate::wire::json::JsonError;
use crate::wire::seal::SealError;
use base::net::tls::ProtocolError;

/// Error of any type. The parsers of routes and durations return only a message.
pub(crate) type Cause = Box<dyn Error + Send + Sync>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ObjectError {
    #[error(transparent)]
    Json(#[from] JsonError),
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error(transparent)]
    Tls(#[from] ProtocolError),
    #[error(transparent)]
    Certificate(Cause),
    #[error(transparent)]
    Regex(Cause),
    #[error("{0}, so the one in use stays")]
    WorseCertificate(crate::certificates::Flaw),
    #[error("check the seal key, or get a new certificate by `vctl certificate rm`")]
    Record(#[source] Box<Self>),
    #[error("`{field}`")]
    Inside { field: &'static str, source: Cause },
    #[error("it is missing")]
    Empty,
    #[error("`{0}` is missing")]
    Missing(&'static str),
    #[error("`{0}` is not supported")]
    Unsupported(&'static str),
    /// A field and the rule that it breaks. The value is left out, since it may be secret.
    #[error("`{0}` {1}")]
    Invalid(&'static str, &'static str),
    #[error("the {what} {value:?} is not {wanted}")]
    Unexpected { what: &'static str, value: String, wanted: &'static str },
    #[error("`{0}` has a line break or another control character")]
    ControlCharacter(String),
    #[error("TLS settings need the protocol `https`")]
    TlsWithoutHttps,
    #[error("the only action in `Replacement` is `{{{{.Request.Header.Get \"NAME\"}}}}`")]
    UnknownAction,
}

impl ObjectError {
    pub(crate) fn inside<E: Into<Cause>>(field: &'static str) -> impl Fn(E) -> Self {
        move |source| Self::Inside { field, source: source.into() }
    }

    pub(crate) fn unexpected(what: &'static str, value: &str, wanted: &'static str) -> Self {
        Self::Unexpected { what, value: value.to_owned(), wanted }
    }
}

#[cfg(test)]
mod tests {
    use crate::middleware::Stage;
    use crate::wire::json;

    fn refusal(kind: &str, settings: &str) -> String {
        let text = format!(r#"{{"Type":"{kind}","Middleware":{settings}}}"#);
        base::exit::chain(&Stage::new(&json::parse(&text).unwrap()).unwrap_err())
    }

    #[test]
    fn refusal_names_the_field_and_each_cause_once() {
        assert_eq!(
            refusal("cbreaker", r#"{"Condition":"NetworkErrorRatio() > 0.5","Fallback":"{"}"#),
            "`Fallback`: it is not valid JSON: EOF while parsing an object at line 1 column 1"
        );
        assert_eq!(
            refusal("rewrite", r#"{"Replacement":"{{.Other}}"}"#),
            r#"the only action in `Replacement` is `{{.Request.Header.Get "NAME"}}`"#
        );
    }

    #[test]
    fn refusal_does_not_quote_a_password() {
        assert_eq!(
            refusal("auth", r#"{"Username":"a","Password":1234}"#),
            "`auth` takes two strings, `Username` and `Password`, or a list of `Users`"
        );
    }
}
