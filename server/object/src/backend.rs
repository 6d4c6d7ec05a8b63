//! Opens the store of a source, by the scheme of its URL.

use std::any::Any;
use std::sync::Arc;

use flightcache_base::telemetry::metrics::Metrics;
use object_store::ObjectStore;
use object_store::list::PaginatedListStore;

use super::aws::{self, S3Store};
use super::local::LocalFiles;
use super::options::SourceConfig;
use super::status::Health;
use super::transport::Transport;
use super::url::Cloud;
use super::vended::Vend;
use super::{azure, gcs};

/// The kind of a store, with the capabilities that it has beyond [`ObjectStore`].
#[derive(Clone)]
pub(super) enum Backend {
    Remote(Remote),
    Files(Arc<LocalFiles>),
    /// One object in memory, whose bytes count towards the memory budget while `_charge` exists.
    Generated {
        _charge: Arc<dyn Any + Send + Sync>,
    },
    Other,
}

#[derive(Clone)]
pub(super) struct Remote {
    pub(super) cloud: Cloud,
    pub(super) pages: Arc<dyn PaginatedListStore>,
    pub(super) s3: Option<Arc<S3Store>>,
    /// The store's interface for accepting credentials that a catalog vends, if it supports them.
    pub(super) vended: Option<Arc<dyn Vend>>,
    /// Whether this is an S3 directory bucket, which lists only whole directories, and in no particular order.
    pub(super) is_directory_bucket: bool,
}

pub(super) struct OpenStore {
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) backend: Backend,
    pub(super) health: Health,
}

/// Opens the store of `source`, whose URL must be validated and canonical. Sends no request. Errors do not name the source.
pub(super) fn open(source: &SourceConfig<'_>, metrics: &Metrics) -> Result<OpenStore, String> {
    let (scheme, rest) = source.url.split_once("://").unwrap_or_default();
    let Some(cloud) = Cloud::of_scheme(scheme) else {
        let files = Arc::new(LocalFiles::new(rest.as_ref(), source.follows_links).map_err(|e| e.to_string())?);
        return Ok(OpenStore { store: Arc::clone(&files) as _, backend: Backend::Files(files), health: Health::default() });
    };
    let bucket = rest.split('/').next().unwrap_or_default();
    Ok(match cloud {
        Cloud::S3 => {
            let (store, transport) = aws::open(source, bucket, metrics)?;
            let store = Arc::new(store);
            remote(cloud, bucket, Arc::clone(&store), Some(Arc::clone(&store)), Some(store), &transport)
        }
        Cloud::Gcs => {
            let (store, transport) = gcs::open(source, bucket, metrics)?;
            let store = Arc::new(store);
            remote(cloud, bucket, Arc::clone(&store), None, Some(store), &transport)
        }
        Cloud::Azure => {
            let (store, transport) = azure::open(source, bucket, metrics)?;
            remote(cloud, bucket, Arc::new(store), None, None, &transport)
        }
    })
}

fn remote<S: ObjectStore + PaginatedListStore>(
    cloud: Cloud,
    bucket: &str,
    store: Arc<S>,
    s3: Option<Arc<S3Store>>,
    vended: Option<Arc<dyn Vend>>,
    transport: &Transport,
) -> OpenStore {
    let is_directory_bucket = cloud == Cloud::S3 && aws::is_directory_bucket(bucket);
    let backend = Backend::Remote(Remote { cloud, pages: Arc::clone(&store) as _, s3, vended, is_directory_bucket });
    OpenStore { store, backend, health: Health::new(Some(transport.admission())) }
}
