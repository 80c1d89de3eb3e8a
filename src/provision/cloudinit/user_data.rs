//! Parses user-data, with placeholders for unknown addresses.

use std::collections::BTreeSet;

use super::missing_addresses::with_placeholders;
use super::sources::ReadError;
use crate::wire::cloud_config::access;
use crate::wire::cloud_config::config::CloudConfig;
use crate::wire::cloud_config::finding::Finding;
use crate::wire::cloud_config::multipart::{self, PartsError};
use crate::wire::cloud_config::substitute::{Addresses, substitute};
use crate::wire::cloud_config::user_data::{self, TextError, Unrecognized, UserData};
use crate::wire::cloud_config::validate;
use base::exit::chain;
use base::text::UNREADABLE;
use base::yaml::YamlError;

/// User-data cannot be read as a whole.
#[derive(Debug, thiserror::Error)]
pub enum UserDataError {
    /// File or URL cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// User-data is not text.
    #[error(transparent)]
    Text(#[from] TextError),
    /// Format is unknown.
    #[error(transparent)]
    Kind(#[from] Unrecognized),
    /// Multipart message is malformed.
    #[error(transparent)]
    Parts(#[from] PartsError),
    #[error("the cloud-config has a mistake")]
    Config(#[from] YamlError),
}

/// Contents of user-data.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// Cloud-config. If it is damaged, only hostname, users and ssh keys.
    pub(super) config: CloudConfig,
    /// Scripts in order.
    pub(super) scripts: Vec<String>,
    /// `true` for an Ignition config.
    pub(super) ignition: bool,
}

/// User-data after parsing.
#[derive(Debug, Default)]
pub(super) struct ParsedUserData {
    pub(super) contents: Contents,
    /// Contents with another placeholder, for each variable with an unknown address.
    pub(super) variants: Vec<(&'static str, Contents)>,
    pub(super) findings: Vec<Finding>,
    /// Error that made most of user-data unusable.
    pub(super) refused: Option<UserDataError>,
}

/// Parses user-data from a source.
pub(super) fn read(given: Result<Vec<u8>, ReadError>, addresses: &Addresses) -> ParsedUserData {
    let mut remarks = Vec::new();
    let (parts, unreadable) = match text(given) {
        Ok(text) if multipart::is_message(&text) => match multipart::parts(&text) {
            Ok(parts) => (parts, None),
            Err(error) => (vec![text], Some(error.into())),
        },
        Ok(text) => (vec![text], None),
        Err(UserDataError::Text(TextError::Encoding(bad)))
            if is_readable_except_comments(&bad.readable) =>
        {
            remarks.push(Finding::warning(bad.line, "a comment is not UTF-8 text"));
            (vec![bad.readable], None)
        }
        Err(UserDataError::Text(TextError::Encoding(bad))) => {
            (vec![bad.readable.clone()], Some(TextError::Encoding(bad).into()))
        }
        Err(error) => return ParsedUserData { refused: Some(error), ..ParsedUserData::default() },
    };
    let parse = if unreadable.is_some() { access_only } else { parse };
    let parse_all = |varied| {
        let known = with_placeholders(addresses, varied);
        let mut read = parts.iter().map(|part| parse(&substitute(part, &known).text));
        if parts.len() == 1 { read.next_back().unwrap_or_default() } else { merge_parts(read) }
    };
    let missing = parts.iter().flat_map(|part| substitute(part, addresses).missing);
    let missing: BTreeSet<_> = missing.collect();
    let variants = missing
        .into_iter()
        .map(|variable| (variable, parse_all(Some(variable)).contents))
        .collect();
    let read = parse_all(None);
    remarks.extend(read.findings);
    ParsedUserData { variants, findings: remarks, refused: read.refused.or(unreadable), ..read }
}

/// Returns `true` for a cloud-config whose invalid bytes are all in comments.
fn is_readable_except_comments(text: &str) -> bool {
    matches!(user_data::kind(text.to_owned()), UserData::CloudConfig(_))
        && CloudConfig::read(text).is_ok_and(|read| !read.fitted.tree.has(UNREADABLE))
}

/// Merges the parts of a multipart message. A damaged part does not affect the others.
fn merge_parts(parts: impl Iterator<Item = ParsedUserData>) -> ParsedUserData {
    let mut whole = ParsedUserData::default();
    for (number, part) in (1..).zip(parts) {
        let mut findings = part.findings;
        findings.extend(part.refused.map(|error| match error {
            UserDataError::Config(YamlError { line, message }) => Finding::error(line, message),
            error @ (UserDataError::Read(_)
            | UserDataError::Text(_)
            | UserDataError::Kind(_)
            | UserDataError::Parts(_)) => {
                Finding::warning(1, format!("left out: {}", chain(&error)))
            }
        }));
        if part.contents.ignition {
            findings.push(Finding::info(1, "an Ignition config is left out"));
        }
        whole.findings.extend(validate::in_part(number, findings));
        whole.contents.config.add(part.contents.config);
        whole.contents.scripts.extend(part.contents.scripts);
    }
    whole
}

/// Decodes user-data as text.
pub(super) fn text(given: Result<Vec<u8>, ReadError>) -> Result<String, UserDataError> {
    Ok(user_data::text(&given?)?)
}

fn parse(text: &str) -> ParsedUserData {
    let refused = match user_data::kind(text.to_owned()) {
        UserData::Empty => return ParsedUserData::default(),
        UserData::Ignition => {
            let contents = Contents { ignition: true, ..Contents::default() };
            return ParsedUserData { contents, ..ParsedUserData::default() };
        }
        UserData::Script(script) => {
            let contents = Contents { scripts: vec![script], ..Contents::default() };
            return ParsedUserData { contents, ..ParsedUserData::default() };
        }
        UserData::CloudConfig(text) => match validate::read(&text) {
            Ok((config, findings)) => {
                let contents = Contents { config, ..Contents::default() };
                return ParsedUserData { contents, findings, ..ParsedUserData::default() };
            }
            Err(error) => error.into(),
        },
        UserData::Unrecognized(error) => error.into(),
    };
    ParsedUserData { refused: Some(refused), ..access_only(text) }
}

/// Reads only hostname, users and ssh keys of a damaged text. A script has none.
fn access_only(text: &str) -> ParsedUserData {
    let config = if text.starts_with("#!") { CloudConfig::default() } else { access::read(text) };
    let contents = Contents { config, ..Contents::default() };
    ParsedUserData { contents, ..ParsedUserData::default() }
}
