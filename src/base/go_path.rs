//! Paths as Go's programs read them.

/// Cleans a path like Go's `path.Clean`: `//a/./b/..` becomes `/a`.
pub fn clean(path: &str) -> String {
    let mut kept: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(kept.pop()),
            part => kept.push(part),
        }
    }
    format!("/{}", kept.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_cleaned_as_go_does() {
        for (given, expected) in
            [("//a/./b/..", "/a"), ("", "/"), ("/", "/"), ("a/", "/a"), ("/../a", "/a")]
        {
            assert_eq!(clean(given), expected, "{given}");
        }
    }
}
