//! Decides where a caller may write.

use std::sync::{Arc, OnceLock};

use flightcache_base::caller::Caller;
use flightcache_base::url::canonical;
use flightcache_engine::engine::Engine;
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_scratch::DatasetName;
use tokio::runtime::Handle;

use crate::{Destination, WriteConfig, as_directory, is_glob};

/// The places that may be written, and what is stored there now.
pub struct Targets {
    pub(crate) engine: Arc<Engine>,
    /// The configuration and the runtime for writes. The writable prefixes are canonical, and end in `/`.
    pub(crate) config: OnceLock<(WriteConfig, Handle)>,
}

impl Targets {
    /// Sets the configuration and the runtime for writes. Fails if a writable prefix lies in no source.
    pub fn configure(&self, mut config: WriteConfig, runtime: Handle) -> Result<()> {
        for prefix in &mut config.writable {
            *prefix = as_directory(&canonical(prefix));
            let refused = |cause: &str| Error::invalid(format!("--writable {prefix}: {cause}"));
            if prefix.starts_with(SCRATCH_ROOT) {
                return Err(refused("scratch datasets are turned on by --scratch-capacity"));
            }
            if is_glob(prefix) {
                return Err(refused("it has to be a plain prefix, without wildcards"));
            }
            self.engine.sources().source_of_directory(prefix).map_err(|error| refused(&error.message))?;
        }
        self.config.set((config, runtime)).map_err(|_| Error::internal("the writer is configured twice"))
    }

    pub fn is_enabled(&self) -> bool {
        !self.writable().is_empty() || self.engine.sources().scratch().is_some()
    }

    /// Fails unless writing is turned on for a valid URL, and the caller may write it. No I/O.
    pub fn check(&self, url: &str, caller: &Caller) -> Result<()> {
        match self.destination(url, caller)? {
            Destination::Scratch(_) => DatasetName::from_url(url).map(drop),
            Destination::Store(_) => Ok(()),
        }
    }

    /// Returns whether a put with the mode `create` would find that the URL already exists.
    pub async fn is_taken(&self, url: &str, caller: &Caller) -> Result<bool> {
        match self.destination(url, caller)? {
            Destination::Scratch(scratch) => {
                let name = DatasetName::from_url(url)?;
                scratch.catch_up().await;
                Ok(scratch.schema_tag(&name).is_some() || crate::to_scratch::check_spelling(scratch, &name).is_err())
            }
            Destination::Store(url) => {
                Ok(self.has_data(&as_directory(&url)).await? || !url.ends_with('/') && self.object(&url)?.head().await?.is_some())
            }
        }
    }

    pub(crate) fn destination(&self, url: &str, caller: &Caller) -> Result<Destination<'_>> {
        let is_scratch = url.starts_with(SCRATCH_ROOT);
        if !self.is_enabled() {
            let flag = if is_scratch { "--scratch-capacity" } else { "--writable" };
            return Err(Error::new(ErrorKind::Unsupported, format!("this server is read only; {flag} turns writing on")));
        }
        let denied = |message: &str| caller.denied(url, message);
        let sources = self.engine.sources();
        if is_scratch {
            let off = || denied("scratch datasets are off on this server; --scratch-capacity turns them on");
            let scratch = sources.scratch().ok_or_else(off)?;
            if url != SCRATCH_ROOT {
                DatasetName::from_url(url)?;
            }
            caller.check_write(url)?;
            return Ok(Destination::Scratch(scratch));
        }
        if sources.scratch().is_some() && !url.contains("://") && DatasetName::new(url).is_ok() {
            return Err(Error::invalid(format!("{url:?} is not a URL; for a dataset in the cluster, write {SCRATCH_ROOT}{url}")));
        }
        let url = canonical(url).into_owned();
        flightcache_object::RequestUrl::parse(&url)?;
        if is_glob(&url) {
            return Err(Error::invalid(format!("{url}: a glob cannot be written or deleted; name an object or a prefix")));
        }
        let directory = as_directory(&url);
        let is_open = |url: &str| self.is_writable(url) && caller.may_write(url);
        // Treat a URL without a trailing slash as a directory, if the caller has write access to that directory but not to an
        // object of the same name.
        let url = if !is_open(&url) && is_open(&directory) { directory } else { url };
        caller.check_write(&url)?;
        if !self.is_writable(&url) {
            let own: Vec<&str> = self.writable().iter().map(String::as_str).filter(|prefix| caller.may_write(prefix)).collect();
            let hint = if own.is_empty() { String::new() } else { format!("; you may write {}", own.join(", ")) };
            return Err(denied(&format!("{url} is outside the prefixes of --writable{hint}")));
        }
        Ok(Destination::Store(url))
    }

    fn writable(&self) -> &[String] {
        self.config.get().map_or(&[], |(config, _)| &config.writable)
    }

    pub(crate) fn is_writable(&self, url: &str) -> bool {
        self.writable().iter().any(|prefix| url.starts_with(prefix))
    }
}
