//! The warnings in the headers of responses.

use std::sync::{Arc, Mutex, PoisonError};

use flightcache_proto::Warning;
use flightcache_proto::warning::WARNING_HEADER;
use http::HeaderMap;

use crate::client::Client;

/// Maximum number of warnings that a stream keeps.
const MAX_WARNINGS: usize = 64;

/// The distinct warnings of one scan or statement. The lock guards the list only.
pub(crate) type Warnings = Arc<Mutex<Vec<Warning>>>;

#[derive(Clone)]
pub(crate) struct WarningHandler(Arc<dyn Fn(&Warning) + Send + Sync>);

impl WarningHandler {
    pub(crate) fn read(&self, headers: &HeaderMap) {
        let warnings = headers.get_all(WARNING_HEADER).iter().filter_map(|json| serde_json::from_slice(json.as_bytes()).ok());
        warnings.for_each(|warning| (self.0)(&warning));
    }
}

impl std::fmt::Debug for WarningHandler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WarningHandler")
    }
}

impl Client {
    /// Returns a client that calls `handler` with the warnings of its scans, statements, actions and `DataFusion` tables.
    /// The handler must not block.
    ///
    /// ```no_run
    /// # fn example(cache: flightcache::Client) {
    /// let cache = cache.on_warning(|warning| eprintln!("warning: {}", warning.message));
    /// # }
    /// ```
    #[must_use]
    pub fn on_warning(mut self, handler: impl Fn(&Warning) + Send + Sync + 'static) -> Self {
        self.context.on_warning = Some(WarningHandler(Arc::new(handler)));
        self
    }

    /// Returns a client for one scan or statement, and the list in which it collects warnings. Several responses may repeat a
    /// warning, but the list and the handler get each warning once.
    pub(crate) fn collecting_warnings(self) -> (Self, Warnings) {
        let warnings = Warnings::default();
        let collected = Arc::clone(&warnings);
        let handler = self.context.on_warning.clone();
        let collect = move |warning: &Warning| {
            let mut known = collected.lock().unwrap_or_else(PoisonError::into_inner);
            if known.len() < MAX_WARNINGS && !known.contains(warning) {
                known.push(warning.clone());
                drop(known);
                handler.as_ref().inspect(|handler| (handler.0)(warning));
            }
        };
        (self.on_warning(collect), warnings)
    }
}
