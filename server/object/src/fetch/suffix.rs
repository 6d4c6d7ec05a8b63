//! Reads the end of an object, which also tells its size and its current version.

use bytes::Bytes;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::{Error, ErrorKind, Result, Version};
use object_store::{GetOptions, GetRange, GetResult, ObjectMeta};

use super::{FetchLimits, store_error};
use crate::backend::{Backend, Remote};
use crate::source::ObjectRef;
use crate::transport::Failure;
use crate::url::Cloud;

/// Times that an object may be overwritten between asking for its size and reading its end.
const SIZED_SUFFIX_RETRIES: usize = 2;

/// Answer to [`ObjectRef::suffix`].
pub enum Suffix {
    /// The version asked about is still current.
    NotModified,
    /// The last bytes of the current version.
    Read {
        /// They end where the object ends.
        bytes: Bytes,
        /// Size of the object.
        size: u64,
        /// Its version, if it has one.
        version: Option<Version>,
    },
}

impl ObjectRef {
    /// The last `len` bytes of whatever version is current, unless that is `known`. One request, and two on Azure.
    pub async fn suffix(&self, len: u64, known: Option<&Version>, limits: &FetchLimits, meter: &ScanMeter) -> Result<Suffix> {
        let options = GetOptions {
            range: Some(GetRange::Suffix(len)),
            if_none_match: match known {
                Some(Version::ETag(tag)) => Some(tag.to_string()),
                _ => None,
            },
            ..GetOptions::default()
        };
        let what = format!("last {len} bytes");
        let read = if matches!(self.source.backend, Backend::Remote(Remote { cloud: Cloud::Azure, .. })) {
            self.sized_suffix(len, options, &what, limits, meter).await
        } else {
            self.get(options, &what, limits, meter, GetResult::bytes).await
        };
        match read {
            Ok((meta, bytes)) => {
                let version = Version::new(meta.e_tag.as_deref(), meta.version.as_deref());
                if known.is_some() && version.as_ref() == known {
                    return Ok(Suffix::NotModified);
                }
                Ok(Suffix::Read { bytes, size: meta.size, version })
            }
            Err(object_store::Error::NotModified { .. }) => Ok(Suffix::NotModified),
            // Nothing can be read of an empty object, not even that it is empty.
            Err(error) if is_about_the_range(&error) && meter.paying(self.is_empty()).await => {
                Err(Error::new(ErrorKind::Corrupt, format!("{}: an empty object is no Parquet file", self.url)))
            }
            Err(error) => Err(store_error(&self.url, &what, &error)),
        }
    }

    /// The end of an object in a store that has no suffix ranges: the size first, then a range of that version.
    async fn sized_suffix(
        &self,
        len: u64,
        options: GetOptions,
        what: &str,
        limits: &FetchLimits,
        meter: &ScanMeter,
    ) -> object_store::Result<(ObjectMeta, Bytes)> {
        let mut retries = 0;
        loop {
            let head = GetOptions { head: true, range: None, ..options.clone() };
            let (meta, ()) = self.get(head, "size", limits, meter, |_| std::future::ready(Ok(()))).await?;
            if meta.size == 0 {
                return Err(object_store::Error::Generic { store: "Azure", source: "an empty object has no range".into() });
            }
            let range = GetRange::Bounded(meta.size.saturating_sub(len)..meta.size);
            let end = GetOptions { range: Some(range), if_match: meta.e_tag, ..GetOptions::default() };
            match self.get(end, what, limits, meter, GetResult::bytes).await {
                Err(error)
                    if retries < SIZED_SUFFIX_RETRIES && store_error(&self.url, what, &error).kind == ErrorKind::Changed =>
                {
                    retries += 1;
                }
                read => return read,
            }
        }
    }
}

/// Whether a store may have refused a read because of its range. The library has no type for it; a name that looks like it costs
/// a look at the object's size.
fn is_about_the_range(error: &object_store::Error) -> bool {
    match Failure::find(error) {
        Some(failure) => failure.status == Some(http::StatusCode::RANGE_NOT_SATISFIABLE),
        None => matches!(error, object_store::Error::Generic { .. }) && error.to_string().to_lowercase().contains("range"),
    }
}
