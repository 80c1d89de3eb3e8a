//! Amazon's Signature Version 4, in the header `Authorization`. Pure.

use std::fmt;

use ring::hmac;

use base::clock::Timestamp;
use base::http::client::Request;
use base::sha256::Sha256;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const SIGNED_HEADERS: &str = "host;x-amz-date";
/// Region of the global services.
const REGION: &str = "us-east-1";

pub(super) struct Signer {
    pub(super) id: String,
    pub(super) secret: String,
    pub(super) service: &'static str,
}

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Signer").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Signer {
    /// Returns the values of `X-Amz-Date` and `Authorization`. The request's query must be sorted and escaped.
    pub(super) fn sign(&self, request: &Request, host: &str, now: Timestamp) -> [String; 2] {
        let digits: String = now.rfc3339().chars().filter(char::is_ascii_digit).collect();
        let day = &digits[..8];
        let time = format!("{day}T{}Z", &digits[8..14]);

        let (path, query) = request.target.split_once('?').unwrap_or((&request.target, ""));
        let canonical = format!(
            "{}\n{path}\n{query}\nhost:{host}\nx-amz-date:{time}\n\n{SIGNED_HEADERS}\n{}",
            request.method,
            hex::encode(Sha256::digest(&request.body))
        );
        let scope = format!("{day}/{REGION}/{}/aws4_request", self.service);
        let text =
            format!("{ALGORITHM}\n{time}\n{scope}\n{}", hex::encode(Sha256::digest(canonical)));

        let first = format!("AWS4{}", self.secret).into_bytes();
        let signature = scope.split('/').chain([&*text]).fold(first, |key, part| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec()
        });
        let authorization = format!(
            "{ALGORITHM} Credential={}/{scope}, SignedHeaders={SIGNED_HEADERS}, Signature={}",
            self.id,
            hex::encode(signature)
        );
        [time, authorization]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The case `get-vanilla` of Amazon's test suite.
    #[test]
    fn signature_is_that_of_amazons_example() {
        let signer = Signer {
            id: "AKIDEXAMPLE".into(),
            secret: "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".into(),
            service: "service",
        };
        let [time, authorization] = signer.sign(
            &Request::get("/"),
            "example.amazonaws.com",
            Timestamp::from_secs(1_440_938_160),
        );

        assert_eq!(time, "20150830T123600Z");
        assert!(
            authorization
                .ends_with("=5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31")
        );
    }
}
