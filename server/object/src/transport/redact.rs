//! Masks a request's credentials in the text of its response. Stores, proxies and login services echo the credentials that they
//! reject.
//!
//! Tests: `ci/tests/test_aws_secrets.py`, `ci/tests/test_cloud_credentials.py`.

use std::collections::HashSet;

use object_store::client::HttpRequest;
use serde_json::Value;
use url::form_urlencoded;

/// A word is masked if it contains this many consecutive bytes of a secret. This also catches an echo that is truncated or
/// percent-encoded.
const RUN_BYTES: usize = 10;
/// Minimum length of a secret, in bytes. A shorter value is not masked, because masking it would garble messages.
const MIN_SECRET_BYTES: usize = 4;
const MAX_TEXT_CHARS: usize = 300;
const MASK: &str = "********";
const BEARER: &str = "Bearer ";

#[derive(Default)]
pub(super) struct Secrets(Vec<String>);

impl Secrets {
    /// Collects the credentials in a request's headers, query and body.
    pub(super) fn of(request: &HttpRequest) -> Self {
        let mut secrets = Vec::new();
        for (name, value) in request.headers() {
            let Ok(text) = value.to_str() else { continue };
            if name == http::header::AUTHORIZATION && text.starts_with("AWS4-") {
                let key_id = text.split_once("Credential=").and_then(|(_, scope)| scope.split('/').next());
                secrets.extend(key_id.into_iter().chain(text.rsplit("Signature=").next()).map(str::to_owned));
            } else if name == http::header::AUTHORIZATION && !text.starts_with(BEARER) {
                // The secret is the last part of the header value. It follows the authentication scheme, or
                // `SharedKey account:` on Azure.
                secrets.extend(text.rsplit([' ', ':']).next().map(str::to_owned));
            }
            if text.starts_with(BEARER) || value.is_sensitive() || is_secret(name.as_str()) {
                secrets.push(text.trim_start_matches(BEARER).to_owned());
            }
        }
        let body = request.body().as_bytes().map_or(&[][..], |body| body);
        for form in [request.uri().query().unwrap_or_default().as_bytes(), body] {
            secrets.extend(form_urlencoded::parse(form).filter(|(name, _)| is_secret(name)).map(|(_, value)| value.into_owned()));
        }
        if let Ok(Value::Object(fields)) = serde_json::from_slice(body) {
            let values = fields.iter().filter(|(name, _)| is_secret(name)).filter_map(|(_, value)| value.as_str());
            secrets.extend(values.map(str::to_owned));
        }
        secrets.retain(|secret| secret.len() >= MIN_SECRET_BYTES);
        let encoded: Vec<String> =
            secrets.iter().map(|secret| form_urlencoded::byte_serialize(secret.as_bytes()).collect()).collect();
        secrets.extend(encoded);
        Self(secrets)
    }

    /// Returns untrusted `text` as one line of bounded length, without control characters. Words that contain part of a secret
    /// are masked.
    pub(super) fn redact(&self, text: &str) -> String {
        let text = self.mask_phrases(text);
        let runs: HashSet<&[u8]> = self.0.iter().flat_map(|secret| secret.as_bytes().windows(RUN_BYTES)).collect();
        let is_revealing = |word: &str| {
            self.0.iter().any(|secret| word.contains(secret)) || word.as_bytes().windows(RUN_BYTES).any(|run| runs.contains(run))
        };
        let words = text.split(ends_word).filter(|word| !word.is_empty());
        let words: Vec<&str> = words.take(MAX_TEXT_CHARS).map(|word| if is_revealing(word) { MASK } else { word }).collect();
        let mut line = words.join(" ");
        if let Some((end, _)) = line.char_indices().nth(MAX_TEXT_CHARS) {
            line.truncate(end);
            line.push('…');
        }
        line
    }

    /// Applies [`Secrets::redact`] to the text before the first occurrence of `end`.
    pub(super) fn redact_before(&self, text: &str, end: &str) -> String {
        self.redact(self.mask_phrases(text).split(end).next().unwrap_or_default())
    }

    /// Masks the secrets that span several words, which the word-by-word check would miss.
    fn mask_phrases(&self, text: &str) -> String {
        self.0.iter().filter(|secret| secret.contains(ends_word)).fold(text.to_owned(), |text, secret| text.replace(secret, MASK))
    }
}

fn ends_word(c: char) -> bool {
    c.is_whitespace() || c.is_control()
}

/// Returns whether a header, a parameter or a field called `name` holds a credential.
fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_setting = name.ends_with("ttl-seconds") || name.ends_with("_type");
    let parts = ["token", "secret", "assertion", "customer-key", "identity-header", "externalid"];
    name == "sig" || !is_setting && parts.iter().any(|part| name.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn echoed_credentials_are_masked_in_any_form() {
        let request = http::Request::builder()
            .uri("https://store.example/t?sv=2024&sig=abc%2Fdef%2Bghi%3D")
            .header(
                "authorization",
                "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20260101/eu-west-1/s3/aws4_request, Signature=0123456789abcdef",
            )
            .header("x-amz-security-token", "IQoJb3JpZ2luX2VjE/long+session+token")
            .body(String::from("Action=AssumeRoleWithWebIdentity&WebIdentityToken=eyJhbGciOiJSUzI1NiJ9").into())
            .unwrap();
        let secrets = Secrets::of(&request);
        for echo in ["AKIDEXAMPLE", "token=IQoJb3JpZ2luX2…", "abc/def+ghi=", "?sig=abc%2Fdef%2Bghi%3D", "'eyJhbGciOiJSUzI1NiJ9'"]
        {
            assert_eq!(secrets.redact(&format!("refused {echo} in\n\x1beu-west-1")), "refused ******** in eu-west-1");
        }
        assert_eq!(secrets.redact(&"word ".repeat(1000)).chars().count(), MAX_TEXT_CHARS + 1);
    }
}
