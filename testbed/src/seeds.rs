//! Seeds on a command line.

/// Parses `500` or `100..200`.
pub fn range(text: &str) -> Result<std::ops::Range<u64>, String> {
    let wrong = |_| format!("`{text}` is neither a number of seeds nor `FROM..TO`");
    match text.split_once("..") {
        Some((from, to)) => Ok(from.parse().map_err(wrong)?..to.parse().map_err(wrong)?),
        None => Ok(0..text.parse().map_err(wrong)?),
    }
}
