//! The destination of a write statement or a bulk ingestion.

use flightcache_base::telemetry::log::excerpt;
use flightcache_proto::write::{PutMode, PutRequest, parse_ttl};
use flightcache_proto::{Error, ErrorKind, Result};

/// The table and the options that a write statement or a bulk ingestion specifies.
pub struct Destination {
    /// A short description of the write, for messages.
    pub(crate) summary: String,
    /// The put request. Its URL may still be an unresolved table name.
    pub request: PutRequest,
    pub must_exist: bool,
    pub(crate) if_not_exists: bool,
    /// The columns that become `key=value` directories. The rows have to be sorted by these columns.
    pub(crate) partition_by: Vec<String>,
}

impl Destination {
    /// Creates a destination for `table`, which is a name or a URL. `verb` names the statement in messages.
    pub fn new(verb: &str, table: String, mode: PutMode) -> Self {
        let summary = format!("{verb} {:?}", excerpt(&table));
        let mut request = PutRequest::new(table);
        request.mode = mode;
        Self { summary, request, must_exist: false, if_not_exists: false, partition_by: Vec::new() }
    }

    pub fn set_option(&mut self, name: &str, value: &str) -> Result<()> {
        match name.to_ascii_lowercase().as_str() {
            "ttl" => self.request.ttl = Some(parse_ttl(value)?),
            "redundancy" => self.request.redundancy = Some(value.parse()?),
            _ => {
                let message = format!(
                    "{} takes no option {name:?}; a dataset has ttl and redundancy, and COPY also mode and partition_by",
                    self.summary
                );
                return Err(Error::new(ErrorKind::Unsupported, message));
            }
        }
        Ok(())
    }
}
