//! S3 and the stores that speak its protocol.
//!
//! | file | job |
//! |---|---|
//! | `settings.rs` | merges the source's options, environment variables and the AWS profile |
//! | `credentials.rs`, `http_client.rs` | finds credentials with `aws-config` |
//! | `renewal.rs` | renews credentials before they expire, whether `aws-config` found them or a catalog vended them |
//! | `bucket.rs` | creates the `object_store` client for the bucket's region |
//! | `store.rs` | chooses between the source's credentials and those that a catalog vends |
//! | `express.rs` | supports directory buckets (S3 Express One Zone) |

mod bucket;
mod credentials;
mod express;
mod http_client;
mod renewal;
mod settings;
mod store;

use std::collections::BTreeMap;
use std::sync::Arc;

use flightcache_base::telemetry::metrics::Metrics;
use flightcache_proto::Error;
use object_store::aws::AwsCredentialProvider;

use self::bucket::Bucket;
pub(super) use self::express::is_directory_bucket;
pub(crate) use self::renewal::RenewedKeys;
pub use self::renewal::{ExpiringKeys, Renewer, are_well_formed, fits_a_header};
use self::settings::AwsSettings;
pub(super) use self::store::S3Store;
use super::options::{SourceConfig, check_endpoint, variables};
use super::transport::{Failure, Transport, describe};
use super::url::Cloud;

/// Creates the store and the transport of an S3 source. Sends no request.
pub(super) fn open(source: &SourceConfig<'_>, bucket: &str, metrics: &Metrics) -> Result<(S3Store, Transport), String> {
    let settings = AwsSettings::read(source.options, variables())?;
    check_endpoint(settings.endpoint.as_deref())?;
    let transport = Transport::new(Cloud::S3, &settings.client, source.timeout, source.retries, metrics)?;
    let bucket = Bucket::new(bucket, &settings, transport.clone());
    Ok((S3Store::new(bucket, credentials::find(&settings)?)?, transport))
}

/// Returns the default credential provider of this process, for AWS services other than S3. Sends no request.
pub fn default_credentials() -> Result<AwsCredentialProvider, String> {
    Ok(Arc::new(renewal::RecheckedKeys(credentials::find(&AwsSettings::read(&BTreeMap::new(), variables())?)?)))
}

/// Returns the AWS region from the environment variables or the profile of this process.
pub fn default_region() -> Option<String> {
    AwsSettings::read(&BTreeMap::new(), variables()).ok()?.region
}

/// Converts an error from the provider of [`default_credentials`] to a typed error.
pub fn credentials_error(error: &object_store::Error) -> Error {
    Failure::find(error).map_or_else(|| Error::internal(describe(error)), |failure| failure.clone().into())
}
