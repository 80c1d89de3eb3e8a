//! Substitution of `$private_ipv4` and similar variables, before user-data is parsed.

/// Addresses of this machine. Unknown ones are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Addresses {
    /// Address inside the cluster's network.
    pub private_ipv4: String,
    /// The same for IPv6.
    pub private_ipv6: String,
    /// Address on the internet.
    pub public_ipv4: String,
    /// The same for IPv6.
    pub public_ipv6: String,
}

impl Addresses {
    /// Returns the name in user-data, the environment variable and the value of each address, in
    /// the order of `/etc/environment`.
    pub fn each(&self) -> [(&'static str, &'static str, &str); 4] {
        [
            ("private_ipv4", "COREOS_PRIVATE_IPV4", &self.private_ipv4),
            ("private_ipv6", "COREOS_PRIVATE_IPV6", &self.private_ipv6),
            ("public_ipv4", "COREOS_PUBLIC_IPV4", &self.public_ipv4),
            ("public_ipv6", "COREOS_PUBLIC_IPV6", &self.public_ipv6),
        ]
    }

    /// Replaces unknown addresses by those of `fallback`.
    #[must_use]
    pub fn or(self, fallback: Self) -> Self {
        let pick = |own: String, other: String| if own.is_empty() { other } else { own };
        Self {
            private_ipv4: pick(self.private_ipv4, fallback.private_ipv4),
            private_ipv6: pick(self.private_ipv6, fallback.private_ipv6),
            public_ipv4: pick(self.public_ipv4, fallback.public_ipv4),
            public_ipv6: pick(self.public_ipv6, fallback.public_ipv6),
        }
    }

    /// Returns the environment variables of known addresses, in order.
    pub fn variables(&self) -> Vec<(String, String)> {
        let known = self.each().into_iter().filter(|(_, _, value)| !value.is_empty());
        known.map(|(_, name, value)| (name.to_owned(), value.to_owned())).collect()
    }
}

/// Result of a substitution.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Substituted {
    /// Text with addresses.
    pub text: String,
    /// Environment variables of unknown addresses that the text needs.
    pub missing: Vec<&'static str>,
}

/// Replaces `$private_ipv4` by the address, and `\$private_ipv4` by the literal text.
pub fn substitute(text: &str, addresses: &Addresses) -> Substituted {
    let mut out = String::with_capacity(text.len());
    let mut missing = Vec::new();
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        let (before, from) = rest.split_at(at);
        let found = addresses.each().into_iter().find(|(word, _, _)| from[1..].starts_with(word));
        let Some((word, variable, value)) = found else {
            out.push_str(&rest[..=at]);
            rest = &from[1..];
            continue;
        };
        if let Some(before) = before.strip_suffix('\\') {
            out.push_str(before);
            out.push('$');
            out.push_str(word);
        } else {
            out.push_str(before);
            out.push_str(value);
            if value.is_empty() && !missing.contains(&variable) {
                missing.push(variable);
            }
        }
        rest = &from[1 + word.len()..];
    }
    out.push_str(rest);
    Substituted { text: out, missing }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known() -> Addresses {
        Addresses {
            private_ipv4: "192.0.2.3".to_owned(),
            private_ipv6: "fe00:1234::".to_owned(),
            public_ipv4: "192.0.2.203".to_owned(),
            public_ipv6: "fe00:5678::".to_owned(),
        }
    }

    fn check(text: &str, expected: &str) {
        assert_eq!(substitute(text, &known()).text, expected);
    }

    #[test]
    fn addresses_are_substituted_everywhere() {
        check("addr: $private_ipv4:4001", "addr: 192.0.2.3:4001");
        check("$public_ipv4$public_ipv4", "192.0.2.203192.0.2.203");
        check("[$private_ipv6] [$public_ipv6]", "[fe00:1234::] [fe00:5678::]");
        check("#!/bin/sh\necho $public_ipv4é\n", "#!/bin/sh\necho 192.0.2.203é\n");
    }

    #[test]
    fn backslash_keeps_the_variable() {
        check(r"\$private_ipv4", "$private_ipv4");
        check(r"\\$private_ipv4", r"\$private_ipv4");
        check(r"addr: \$public_ipv4 $public_ipv4", "addr: $public_ipv4 192.0.2.203");
    }

    #[test]
    fn other_variables_are_kept() {
        check(
            "$unknown_ipv4 ${private_ipv4} $ $$private_ipv4 \\$HOME",
            "$unknown_ipv4 ${private_ipv4} $ $192.0.2.3 \\$HOME",
        );
    }

    #[test]
    fn environment_is_the_fallback() {
        let source = Addresses { public_ipv4: "203.0.113.1".to_owned(), ..Addresses::default() };
        let both = source.or(known());
        assert_eq!(both.public_ipv4, "203.0.113.1");
        assert_eq!(both.private_ipv4, "192.0.2.3");
    }

    #[test]
    fn unknown_address_is_empty_and_reported() {
        let done = substitute("a $private_ipv4 b $private_ipv4 c", &Addresses::default());
        assert_eq!(done.text, "a  b  c");
        assert_eq!(done.missing, ["COREOS_PRIVATE_IPV4"]);
        let kept = substitute(r"\$private_ipv4", &Addresses::default());
        assert_eq!(kept.missing, Vec::<&str>::new());
    }

    #[test]
    fn variables_have_the_order_of_the_environment_file() {
        let names: Vec<_> = known().variables().into_iter().map(|(name, _)| name).collect();
        assert_eq!(
            names,
            [
                "COREOS_PRIVATE_IPV4",
                "COREOS_PRIVATE_IPV6",
                "COREOS_PUBLIC_IPV4",
                "COREOS_PUBLIC_IPV6"
            ]
        );
        assert_eq!(Addresses::default().variables(), []);
    }
}
