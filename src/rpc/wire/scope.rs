//! The stacks and the hosts that a context with the role `deploy` is limited to. Pure.

use serde::{Deserialize, Serialize};

use base::glob;

/// Patterns of either kind in one scope.
pub const PATTERNS_MAX: usize = 64;
/// Longest pattern, which is the longest name in DNS.
const PATTERN_BYTES_MAX: usize = 253;

/// Patterns of names, in lower case. A `*` stands for any characters but a dot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Scope {
    pub stacks: Vec<String>,
    pub hosts: Vec<String>,
}

impl Scope {
    pub fn has_stack(&self, name: &str) -> bool {
        self.stacks.iter().any(|pattern| matches(pattern, name))
    }

    pub fn has_host(&self, name: &str) -> bool {
        self.hosts.iter().any(|pattern| matches(pattern, name))
    }
}

impl std::fmt::Display for Scope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.hosts.join(" ").as_str() {
            "" => write!(f, "{}, without hosts", self.stacks.join(" ")),
            hosts => write!(f, "{} at {hosts}", self.stacks.join(" ")),
        }
    }
}

/// Returns `true` for a pattern of a host. That of a stack is one without a dot.
pub fn is_pattern(text: &str) -> bool {
    let is_plain = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || "-_*".contains(it);
    let is_label = |label: &str| !label.is_empty() && label.chars().all(is_plain);
    text.len() <= PATTERN_BYTES_MAX && text.split('.').all(is_label)
}

fn matches(pattern: &str, name: &str) -> bool {
    let (patterns, labels) = (pattern.split('.'), name.split('.'));
    patterns.clone().count() == labels.clone().count()
        && patterns.zip(labels).all(|(own, label)| !label.is_empty() && glob::matches(own, label))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn star_stays_within_one_label() {
        let scope = Scope {
            stacks: vec!["shop".into(), "shop-pr-*".into()],
            hosts: vec!["*.shop.example".into()],
        };

        assert!(scope.has_stack("shop") && scope.has_stack("shop-pr-7"));
        for other in ["", "shops", "my-shop", "shop-pr", "shop-pr-7.bank"] {
            assert!(!scope.has_stack(other), "{other}");
        }
        assert!(scope.has_host("www.shop.example"));
        for other in ["shop.example", ".shop.example", "a.b.shop.example", "a.shop.example.org"] {
            assert!(!scope.has_host(other), "{other}");
        }
    }
}
