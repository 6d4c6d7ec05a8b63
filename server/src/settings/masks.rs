//! Which options of a source are secrets, and which name files.
//!
//! `object_store` takes most options in several spellings, such as `account_key` and `azure_storage_access_key`. So keys are matched by
//! their words, which also masks most secrets under a misspelled key.

/// What `--print-config` shows in place of a secret.
pub(super) const MASK: &str = "********";

const SECRET_WORDS: [&str; 10] =
    ["secret", "token", "key", "password", "sas", "connectionstring", "externalid", "proxyurl", "credential", "authorization"];
/// Suffixes of option keys that hold no secret, even if they contain one of `SECRET_WORDS`.
const PUBLIC_ENDINGS: [&str; 4] = ["keyid", "keyenabled", "uri", "serviceurl"];
const FILE_ENDINGS: [&str; 5] = ["file", "path", "cabundle", "serviceaccount", "applicationcredentials"];
/// Substrings that mark a value as secret under any key. They occur in service account keys, connection strings and shared access
/// signatures.
const SECRET_CONTENTS: [&str; 5] = ["private_key", "client_secret", "refresh_token", "accountkey=", "sig="];

/// Returns `key` in lower case, without separators.
fn letters(key: &str) -> String {
    key.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()).collect()
}

pub(super) fn is_file_option(key: &str) -> bool {
    let key = letters(key);
    FILE_ENDINGS.iter().any(|ending| key.ends_with(ending))
}

pub(super) fn is_secret_option(key: &str) -> bool {
    let name = letters(key);
    SECRET_WORDS.iter().any(|word| name.contains(word))
        && !PUBLIC_ENDINGS.iter().any(|ending| name.ends_with(ending))
        && !is_file_option(key)
}

/// Returns whether a value looks secret regardless of its key: it has a known secret format, or is a URL with a user or a query.
pub(super) fn has_secret(value: &str) -> bool {
    let lower = value.to_ascii_lowercase();
    SECRET_CONTENTS.iter().any(|content| lower.contains(content)) && !std::path::Path::new(value).is_file()
        || lower.starts_with("http") && lower.contains("://") && lower.contains(['@', '?'])
}
