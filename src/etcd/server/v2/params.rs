//! Parses a v2 request to a read, a wait or a command. Pure.
//!
//! The error texts are those of etcd, recorded in `testbed/golden/etcd-v2-corners.txt`.

use crate::server::v2::form::{self, FormError};
use rpc::wire::keys_v2::{BATCH, RENEW};
use store::event::{Code, Refusal};
use store::{Command, Compare, Delete, Expect, Put};

/// A parsed request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeysRequest {
    /// Reads a key.
    Get {
        /// Includes all keys below it.
        recursive: bool,
        /// Confirms with a quorum that the read is not stale.
        quorum: bool,
    },
    /// Waits for a change.
    Wait {
        /// Includes changes of all keys below it.
        recursive: bool,
        /// First index of interest; `None` for the next change.
        since: Option<u64>,
        /// Changes in the response.
        extent: Extent,
    },
    /// Writes a key.
    Write {
        /// Command for the log.
        command: Command,
        /// Omits the value from the response.
        no_value_on_success: bool,
    },
}

/// Changes in the response to a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    /// The first one.
    One,
    /// The first one, and those that have followed it so far.
    Batch,
    /// All, without an end.
    Stream,
}

/// Value that Go's `ParseBool` refuses.
struct NotABool;

/// Parameters by name. If a name occurs twice, the first value counts.
#[derive(Debug, Clone, Default)]
pub struct Params(Vec<(String, String)>);

impl Params {
    /// Parses the body and the query. The body has precedence.
    pub fn parse(body: &[u8], query: &[u8]) -> Result<Self, Refusal> {
        let wrong = |error: FormError| refuse(Code::InvalidForm, error.to_string());
        let mut pairs = form::pairs(body).map_err(wrong)?;
        pairs.extend(form::pairs(query).map_err(wrong)?);
        Ok(Self(pairs))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Takes the value of a parameter that is not read again.
    fn take(&mut self, name: &str) -> String {
        let found = self.0.iter_mut().find(|(key, _)| key == name);
        found.map_or_default(|(_, value)| std::mem::take(value))
    }

    fn flag(&self, name: &str) -> Result<bool, Refusal> {
        let wrong = || refuse(Code::InvalidField, format!("invalid value for \"{name}\""));
        Ok(self.parse_bool(name).map_err(|NotABool| wrong())?.unwrap_or_default())
    }

    fn parse_bool(&self, name: &str) -> Result<Option<bool>, NotABool> {
        self.get(name).map(|text| base::go::boolean(text).ok_or(NotABool)).transpose()
    }

    fn index(&self, name: &str) -> Result<u64, Refusal> {
        let Some(text) = self.get(name) else { return Ok(0) };
        number(text).ok_or_else(|| refuse(Code::IndexNaN, format!("invalid value for \"{name}\"")))
    }

    fn ttl(&self) -> Result<Option<u64>, Refusal> {
        let Some(text) = self.get("ttl").filter(|text| !text.is_empty()) else { return Ok(None) };
        let wrong = || refuse(Code::TtlNaN, "invalid value for \"ttl\"".to_owned());
        number(text).map(Some).ok_or_else(wrong)
    }

    /// Returns a flag, or `None` if it is missing.
    fn optional_flag(&self, name: &str) -> Result<Option<bool>, Refusal> {
        let wrong = || refuse(Code::InvalidField, format!("invalid value for {name}"));
        self.parse_bool(name).map_err(|NotABool| wrong())
    }

    fn prev_value(&self) -> Result<String, Refusal> {
        if self.get("prevValue") == Some("") {
            let cause = "\"prevValue\" cannot be empty".to_owned();
            return Err(refuse(Code::PrevValueRequired, cause));
        }
        Ok(self.get("prevValue").unwrap_or_default().to_owned())
    }

    fn refresh(&self, ttl: Option<u64>) -> Result<bool, Refusal> {
        let refresh = self.optional_flag("refresh")?.unwrap_or_default();
        if refresh && self.get("value").is_some_and(|value| !value.is_empty()) {
            let cause = "A value was provided on a refresh".to_owned();
            return Err(refuse(Code::RefreshValue, cause));
        }
        if refresh && ttl.is_none() {
            return Err(refuse(Code::RefreshTtlRequired, "No TTL value set".to_owned()));
        }
        Ok(refresh)
    }
}

/// Parses a number that consists only of digits.
fn number(text: &str) -> Option<u64> {
    if text.starts_with('+') { None } else { text.parse().ok() }
}

fn refuse(code: Code, cause: String) -> Refusal {
    Refusal { code, cause, index: 0 }
}

/// The HTTP methods of `/v2/keys`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    Get,
    /// `HEAD`, which never reads from a quorum and never waits.
    Head,
    Put,
    Post,
    Delete,
}

/// Parses a request for a clean `path`. Every parameter is checked in etcd's order, even if the
/// method does not use it.
pub fn parse(method: Method, path: &str, mut params: Params) -> Result<KeysRequest, Refusal> {
    let prev_index = params.index("prevIndex")?;
    let wait_index = params.index("waitIndex")?;
    let recursive = params.flag("recursive")?;
    let _sorted = params.flag("sorted")?;
    let wait = params.flag("wait")?;
    let dir = params.flag("dir")?;
    let quorum = params.flag("quorum")?;
    let stream = params.flag("stream")?;
    if wait && method != Method::Get {
        let cause = "\"wait\" can only be used with GET requests".to_owned();
        return Err(refuse(Code::InvalidField, cause));
    }
    let compare = Compare { value: params.prev_value()?, index: prev_index };
    let no_value_on_success = params.flag("noValueOnSuccess")?;
    let ttl = params.ttl()?;
    let prev_exist = params.optional_flag("prevExist")?;
    let refresh = params.refresh(ttl)?;
    let (is_batch, is_renewal) = (params.flag(BATCH)?, params.flag(RENEW)?);
    let mut path_and_value = || (path.to_owned(), params.take("value"));
    let command = match method {
        // As in etcd, a quorum read does not wait.
        Method::Get if wait && !quorum => {
            let since = Some(wait_index).filter(|index| *index != 0);
            let extent = match (stream, is_batch) {
                (true, _) => Extent::Stream,
                (false, true) => Extent::Batch,
                (false, false) => Extent::One,
            };
            return Ok(KeysRequest::Wait { recursive, since, extent });
        }
        Method::Get => return Ok(KeysRequest::Get { recursive, quorum }),
        Method::Head => return Ok(KeysRequest::Get { recursive, quorum: false }),
        Method::Delete => {
            Command::Delete(Delete { path: path.to_owned(), dir, recursive, compare })
        }
        Method::Post => {
            let (path, value) = path_and_value();
            Command::CreateInOrder { path, value, ttl, dir }
        }
        Method::Put if is_renewal && ttl.is_some() => {
            let (path, value) = path_and_value();
            let expect = expectation(Some(true), Compare { value, index: prev_index });
            Command::Put(Put { path, value: String::new(), dir, ttl, expect, refresh: true })
        }
        Method::Put => {
            let (path, value) = path_and_value();
            let expect = expectation(prev_exist, compare);
            Command::Put(Put { path, value, dir, ttl, expect, refresh })
        }
    };
    Ok(KeysRequest::Write { command, no_value_on_success })
}

fn expectation(prev_exist: Option<bool>, compare: Compare) -> Expect {
    match prev_exist {
        Some(false) => Expect::Absent,
        _ if !compare.is_empty() => Expect::Equal(compare),
        Some(true) => Expect::Present,
        None => Expect::Anything,
    }
}

/// Decodes the path behind `/v2/keys`, and cleans it.
pub fn key_path(encoded: &str) -> String {
    let decoded = percent_encoding::percent_decode_str(encoded).decode_utf8_lossy();
    base::go_path::clean(&decoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(method: Method, query: &str) -> Result<KeysRequest, (Code, String)> {
        let params = Params::parse(b"", query.as_bytes()).unwrap();
        parse(method, "/k", params).map_err(|refusal| (refusal.code, refusal.cause))
    }

    fn expects(query: &str) -> Expect {
        let Ok(KeysRequest::Write { command: Command::Put(put), .. }) = parsed(Method::Put, query)
        else {
            panic!("{query} is not a put")
        };
        put.expect
    }

    #[test]
    fn conditions_of_a_put_match_etcd() {
        let equal = |value: &str, index| Expect::Equal(Compare { value: value.into(), index });
        for (query, expected) in [
            ("", Expect::Anything),
            ("prevExist=true", Expect::Present),
            ("prevExist=true&prevIndex=3", equal("", 3)),
            ("prevExist=false&prevValue=x", Expect::Absent),
            ("prevValue=x&prevIndex=3", equal("x", 3)),
            ("prevIndex=0", Expect::Anything),
        ] {
            assert_eq!(expects(query), expected, "{query}");
        }
    }

    #[test]
    fn errors_have_the_texts_of_etcd() {
        for (method, query, code, cause) in [
            (Method::Get, "wait", Code::InvalidField, "invalid value for \"wait\""),
            (
                Method::Get,
                "wait=true&waitIndex=x",
                Code::IndexNaN,
                "invalid value for \"waitIndex\"",
            ),
            (Method::Put, "prevExist=x", Code::InvalidField, "invalid value for prevExist"),
            (Method::Put, "prevValue=", Code::PrevValueRequired, "\"prevValue\" cannot be empty"),
            (Method::Put, "ttl=x", Code::TtlNaN, "invalid value for \"ttl\""),
            (Method::Put, "ttl=-1", Code::TtlNaN, "invalid value for \"ttl\""),
            (Method::Put, "ttl=%2B1", Code::TtlNaN, "invalid value for \"ttl\""),
            (Method::Put, "refresh=true", Code::RefreshTtlRequired, "No TTL value set"),
            (Method::Put, "refresh=x", Code::InvalidField, "invalid value for refresh"),
            (Method::Get, "prevExist=x", Code::InvalidField, "invalid value for prevExist"),
            (
                Method::Head,
                "wait=true",
                Code::InvalidField,
                "\"wait\" can only be used with GET requests",
            ),
        ] {
            assert_eq!(parsed(method, query).unwrap_err(), (code, cause.to_owned()), "{query}");
        }
    }

    #[test]
    fn quorum_reads_do_not_wait() {
        let read = |method, query| parsed(method, query).unwrap();
        let local = KeysRequest::Get { recursive: false, quorum: false };
        let quorum = KeysRequest::Get { recursive: false, quorum: true };
        assert_eq!(read(Method::Get, "quorum=T&wait=1&waitIndex=4"), quorum);
        assert_eq!(read(Method::Head, "quorum=true"), local);
    }

    #[test]
    fn broken_forms_are_refused() {
        let refused = Params::parse(b"value=%zz", b"").unwrap_err();
        assert_eq!((refused.code, refused.index), (Code::InvalidForm, 0));
        assert_eq!(refused.cause, "invalid URL escape \"%zz\"");
    }

    #[test]
    fn the_body_has_precedence_over_the_query() {
        let params = Params::parse(b"value=body", b"value=query&ttl=5").unwrap();
        assert_eq!(params.get("value"), Some("body"));
        assert_eq!(params.ttl().unwrap(), Some(5));
    }

    #[test]
    fn a_path_is_decoded_before_it_is_cleaned() {
        assert_eq!(key_path("/a%20b//c%2Fd/"), "/a b/c/d");
        assert_eq!(key_path(""), "/");
    }
}
