//! The options of `COPY … TO STDOUT`, which choose text, CSV or binary.

use flightcache_postgres::values::rows::Lines;

use super::command::syntax_error;
use super::failure::{Failure, NOT_SUPPORTED, Result};
use super::script::Words;

/// The header of binary `COPY` output: the signature, empty flags and an empty extension area.
pub(super) const BINARY_HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";

#[derive(Debug)]
pub(super) enum CopyFormat {
    Binary,
    Lines { lines: Lines, has_header: bool },
}

impl CopyFormat {
    /// Reads `[WITH] (FORMAT csv, HEADER)`, or the older `[WITH] CSV HEADER`.
    pub(super) fn parse(mut words: Words<'_>) -> Result<Self> {
        words.accept("WITH");
        if let Some(options) = words.bracketed() {
            if !words.is_at_end() {
                return Err(syntax_error(&words));
            }
            words = Words::new(options);
        }
        let mut format = "text".to_owned();
        let mut has_header = false;
        let mut is_all_quoted = false;
        let [mut delimiter, mut null, mut quote, mut escape] = [const { None }; 4];
        while !words.is_at_end() {
            let before = words.clone();
            let option = if words.accept_any(&["FORCE_QUOTE *", "FORCE QUOTE *"]).is_some() {
                Some("*".to_owned())
            } else {
                words.value()
            };
            words.accept("AS");
            let mut value = || words.value().ok_or_else(|| syntax_error(&before));
            match option.as_deref().ok_or_else(|| syntax_error(&before))? {
                "format" => format = value()?,
                name @ ("csv" | "binary") => name.clone_into(&mut format),
                "delimiter" => delimiter = Some(value()?),
                "null" => null = Some(value()?),
                "quote" => quote = Some(value()?),
                "escape" => escape = Some(value()?),
                "encoding" if value()?.to_ascii_lowercase().replace('-', "") == "utf8" => {}
                "*" => is_all_quoted = true,
                "header" => {
                    let stated = words.accept_any(&[
                        "true", "on", "1", "'true'", "'t'", "'on'", "false", "off", "0", "'false'", "'f'", "'off'",
                    ]);
                    has_header = stated.is_none_or(|stated| !stated.contains(['f', '0']));
                }
                other => {
                    return Err(Failure::new(
                        NOT_SUPPORTED,
                        format!("this form of the option {other:.100} of COPY is not supported"),
                    ));
                }
            }
            words.accept(",");
        }
        let byte = |given: Option<String>, default: u8| match given.as_ref().map(String::as_bytes) {
            None => Ok(default),
            Some(&[byte]) if !b"\n\r".contains(&byte) => Ok(byte),
            Some(_) => {
                Err(Failure::new(NOT_SUPPORTED, "a delimiter, a quote and an escape of COPY are one byte, and no line break"))
            }
        };
        let (default_delimiter, default_null, quotes) = match format.as_str() {
            "binary" => return Ok(Self::Binary),
            "text" => (b'\t', "\\N", None),
            "csv" => {
                let quote = byte(quote, b'"')?;
                (b',', "", Some([quote, byte(escape, quote)?]))
            }
            other => return Err(Failure::new("22023", format!("COPY format \"{other:.100}\" not recognized"))),
        };
        let null = null.unwrap_or_else(|| default_null.to_owned());
        Ok(Self::Lines { lines: Lines::new(byte(delimiter, default_delimiter)?, null, quotes, is_all_quoted), has_header })
    }
}
