//! Recognises Parquet files by their names.

const PARQUET_EXTENSIONS: [&str; 3] = ["parquet", "parq", "pq"];
const CODEC_SUFFIXES: [&str; 11] = ["br", "brotli", "gz", "gzip", "lz4", "lz4_raw", "lzo", "snappy", "sz", "zst", "zstd"];
/// Maximum length of an extension, in bytes. A longer suffix is part of the name.
const MAX_EXTENSION_BYTES: usize = 12;

#[derive(PartialEq, Eq)]
pub(super) enum Extension {
    Parquet,
    None,
    Other,
}

pub(crate) fn has_parquet_extension(url: &str) -> bool {
    extension(url) == Extension::Parquet
}

pub(crate) fn has_no_extension(url: &str) -> bool {
    extension(url) == Extension::None
}

fn is_among(known: &[&str], end: &str) -> bool {
    known.iter().any(|known| end.eq_ignore_ascii_case(known))
}

pub(super) fn extension(url: &str) -> Extension {
    let kind = |end| if is_among(&PARQUET_EXTENSIONS, end) { Extension::Parquet } else { Extension::Other };
    file_extension(url).map_or(Extension::None, kind)
}

/// Returns the extension of a URL, ignoring a codec's suffix. A number such as `.0001` or Spark's `.c000` is not an extension.
pub(super) fn file_extension(url: &str) -> Option<&str> {
    let name = url.rsplit('/').next().unwrap_or_default();
    let name = name.rsplit_once('.').filter(|(_, end)| is_among(&CODEC_SUFFIXES, end)).map_or(name, |(name, _)| name);
    let (_, end) = name.rsplit_once('.')?;
    let is_number =
        end.strip_prefix('c').filter(|rest| !rest.is_empty()).unwrap_or(end).bytes().all(|byte| byte.is_ascii_digit());
    let is_word = !is_number && end.bytes().all(|byte| byte.is_ascii_alphanumeric());
    (is_word && end.len() <= MAX_EXTENSION_BYTES).then_some(end)
}

/// Returns whether a URL is a glob that ends in `*.parquet`, and so asks for the files of a table format without its metadata.
pub(super) fn names_raw_files(url: &str) -> bool {
    url.contains(['*', '?', '[', '{']) && has_parquet_extension(url)
}

/// Returns whether a file is named as Iceberg's libraries name data files: `00000-7-<uuid>.parquet`.
pub(super) fn is_named_by_iceberg(url: &str) -> bool {
    let mut parts = url.rsplit('/').next().unwrap_or_default().split(['-', '.']);
    parts.by_ref().take(2).all(|number| number.parse::<u64>().is_ok()) && parts.take(5).map(str::len).eq([8, 4, 4, 4, 12])
}
