//! Reads the end of an object. The response also reports the object's size and current version.

use bytes::Bytes;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::{Error, ErrorKind, Result, Version};
use object_store::{GetOptions, GetRange, GetResult, ObjectMeta};

use super::{FetchLimits, store_error};
use crate::backend::{Backend, Remote};
use crate::source::ObjectRef;
use crate::transport::Failure;
use crate::url::Cloud;

/// Maximum number of retries when an object is overwritten between the request for its size and the read of its end.
const SIZED_SUFFIX_RETRIES: usize = 2;

/// The result of [`ObjectRef::suffix`].
pub enum Suffix {
    /// The version that the caller already knows is still current.
    NotModified,
    /// The last bytes of the current version.
    Read {
        /// The bytes that were read, which end at the end of the object.
        bytes: Bytes,
        /// Size of the whole object, in bytes.
        size: u64,
        /// The object's version, if the store reports one.
        version: Option<Version>,
    },
}

impl ObjectRef {
    /// Reads the last `len` bytes of the object's current version, unless that version is `known`. This takes one request, or
    /// two on Azure.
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
            // A range read of an empty object fails without saying why, so check the size with a separate request.
            Err(error) if is_about_the_range(&error) && meter.paying(self.is_empty()).await => {
                Err(Error::new(ErrorKind::Corrupt, format!("{}: an empty object is no Parquet file", self.url)))
            }
            Err(error) => Err(store_error(&self.url, &what, &error)),
        }
    }

    /// Reads the end of an object from a store without suffix ranges: requests the size first, then a range of that version.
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

/// Returns whether the store may have rejected a read because of its range. `object_store` has no error type for this, so the
/// message is searched. A false match only costs a request for the object's size.
fn is_about_the_range(error: &object_store::Error) -> bool {
    match Failure::find(error) {
        Some(failure) => failure.status == Some(http::StatusCode::RANGE_NOT_SATISFIABLE),
        None => matches!(error, object_store::Error::Generic { .. }) && error.to_string().to_lowercase().contains("range"),
    }
}
