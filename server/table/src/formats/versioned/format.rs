//! The table formats that have metadata, and constructors for their errors.

use std::fmt;

use flightcache_base::telemetry::log::excerpt;
use flightcache_proto::{Error, ErrorKind};
use serde::{Deserialize, Serialize};

/// A table format. If a directory has both formats, it is read as Delta, which sorts later, because Delta's `UniForm` also writes
/// Iceberg metadata, which may be outdated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Format {
    Iceberg,
    Delta,
    DuckLake,
}

impl Format {
    pub(crate) fn damaged(self, url: &str, why: impl fmt::Display) -> Error {
        Error::new(ErrorKind::Corrupt, format!("{url}: damaged {self} metadata: {}", excerpt(&why.to_string())))
    }

    /// Adds the format's name to the error from reading a Parquet delete file, if the error says that the file is corrupt.
    pub(crate) fn of_delete_file(self, error: Error) -> Error {
        if error.kind != ErrorKind::Corrupt {
            return error;
        }
        Error::new(ErrorKind::Corrupt, format!("a damaged {self} delete file: {}", error.message))
    }

    pub(crate) fn unsupported(self, url: &str, what: impl fmt::Display) -> Error {
        Error::new(ErrorKind::Unsupported, format!("{url}: the {self} table is not supported: {}", excerpt(&what.to_string())))
    }

    pub(crate) fn too_large(self, url: &str, what: impl fmt::Display) -> Error {
        Error::new(ErrorKind::ResourceExhausted, format!("{url}: the {self} metadata is too large: {what}"))
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Iceberg => "Iceberg",
            Self::Delta => "Delta",
            Self::DuckLake => "DuckLake",
        })
    }
}

/// Returns whether a name or a URL refers to an Iceberg metadata file.
pub(crate) fn is_metadata_file(name: &str) -> bool {
    name.ends_with(".metadata.json") || name.ends_with(".metadata.json.gz")
}

/// The folder that holds the log of a Delta table.
pub(crate) const DELTA_LOG: &str = "_delta_log";
