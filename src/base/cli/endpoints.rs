//! Lists of endpoints of the store, as people write them.

use crate::url::{Url, UrlError};

/// Default endpoints: the client ports of 2015 on this machine.
pub const DEFAULT: &str = "http://127.0.0.1:2379,http://127.0.0.1:4001";

/// Parses a comma-separated list of endpoints. The default scheme is `http://`.
pub fn parse(list: &str) -> Result<Vec<Url>, UrlError> {
    list.split(',').map(str::trim).filter(|text| !text.is_empty()).map(one).collect()
}

fn one(text: &str) -> Result<Url, UrlError> {
    if text.contains("://") { text.parse() } else { format!("http://{text}").parse() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_may_leave_out_the_scheme() {
        let shown: Vec<_> =
            parse("core-1:2379, http://core-2:4001/").unwrap().iter().map(Url::to_string).collect();
        assert_eq!(shown, ["http://core-1:2379", "http://core-2:4001"]);
    }

    #[test]
    fn the_default_can_be_read() {
        assert_eq!(parse(DEFAULT).unwrap().len(), 2);
    }
}
