//! Credentials that authenticate the client to a server.

use std::fmt;
use std::path::PathBuf;

use flightcache_proto::{Error, Result, saved};
use http::HeaderValue;

use super::files::FileCache;

/// A source of credentials that authenticate the client to a server.
pub trait Credentials: fmt::Debug + Send + Sync {
    /// Returns the value of the `authorization` header. The client calls this before each request. `server` is a location such as
    /// `grpc+tls://host:50051`.
    fn authorization(&self, server: &str) -> Result<Option<HeaderValue>>;

    /// Invalidates any cached value after a server has refused it. If `authorization` then returns a different value, the client
    /// sends the request again.
    fn expire(&self) {}
}

/// A fixed bearer token.
#[derive(Debug)]
pub(super) struct Token(Result<HeaderValue>);

/// A bearer token that is read from a file.
#[derive(Debug)]
pub(super) struct TokenFile {
    path: PathBuf,
    header: FileCache<HeaderValue>,
}

impl Token {
    pub(super) fn new(secret: &str) -> Self {
        Self(bearer(secret))
    }
}

impl Credentials for Token {
    fn authorization(&self, _: &str) -> Result<Option<HeaderValue>> {
        self.0.clone().map(Some)
    }
}

impl TokenFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, header: FileCache::default() }
    }

    fn read(&self) -> Result<HeaderValue> {
        let secret = std::fs::read(&self.path).and_then(saved::text).map_err(|e| Error::invalid(e.to_string()));
        let header = secret.and_then(|secret| bearer(&secret));
        header.map_err(|error| Error::invalid(format!("token file {}: {error}", self.path.display())))
    }
}

impl Credentials for TokenFile {
    fn authorization(&self, _: &str) -> Result<Option<HeaderValue>> {
        self.header.get(&[&self.path], || self.read()).map(Some)
    }

    fn expire(&self) {
        self.header.expire();
    }
}

/// Returns the `authorization` header for a secret, marked as sensitive so that logs omit it.
fn bearer(secret: &str) -> Result<HeaderValue> {
    let secret = secret.trim();
    let is_word = !secret.is_empty() && secret.bytes().all(|byte| byte.is_ascii_graphic());
    let header = HeaderValue::from_str(&format!("Bearer {secret}")).ok().filter(|_| is_word);
    let mut header = header.ok_or_else(|| Error::invalid("a token is one word of ASCII characters"))?;
    header.set_sensitive(true);
    Ok(header)
}

#[cfg(test)]
mod tests {
    use std::fs::{File, write};

    use super::*;

    fn header(credentials: &dyn Credentials) -> Result<String> {
        credentials.authorization("grpc+tls://cache:1").map(|header| header.unwrap().to_str().unwrap().to_owned())
    }

    #[test]
    fn a_token_file_is_read_again_when_it_changes() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        let file = TokenFile::new(path.clone());
        assert!(header(&file).unwrap_err().message.contains(path.to_str().unwrap()));

        write(&path, "first\n").unwrap();
        assert_eq!(header(&file).unwrap(), "Bearer first");
        write(&path, "another").unwrap();
        assert_eq!(header(&file).unwrap(), "Bearer another");
        // The file is empty while it is being rewritten, so the previous token is kept.
        write(&path, "").unwrap();
        assert_eq!(header(&file).unwrap(), "Bearer another");

        // Changes to the token file are detected by its length and modification time. If a rewrite changes neither, the old
        // token stays cached until `expire` is called.
        write(&path, "1234567").unwrap();
        assert_eq!(header(&file).unwrap(), "Bearer 1234567");
        let written_at = path.metadata().unwrap().modified().unwrap();
        write(&path, "7654321").unwrap();
        File::options().write(true).open(&path).unwrap().set_modified(written_at).unwrap();
        assert_eq!(header(&file).unwrap(), "Bearer 1234567");
        file.expire();
        assert_eq!(header(&file).unwrap(), "Bearer 7654321");
    }

    #[test]
    fn what_is_no_token_is_refused_without_being_told() {
        assert_eq!(header(&Token::new(" fct_a-b.c== \n")).unwrap(), "Bearer fct_a-b.c==");
        for secret in ["", "\n", "hush hush", "hush\nhush", "hüsh"] {
            let error = header(&Token::new(secret)).unwrap_err();
            assert!(!error.message.contains("sh"), "{error}");
        }
    }
}
