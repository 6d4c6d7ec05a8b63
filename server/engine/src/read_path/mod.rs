//! The parts through which a request reads, for the folders that need most of them.

mod confirm;

use std::sync::Arc;

use flightcache_table::Tables;

use crate::chunks::Store;
use crate::describe::{Describer, Opener};
use crate::footers::FooterCache;
use crate::peers::PeerPool;
use crate::plan::ScanPlanner;
use crate::reuse::ResultCache;
use crate::scan::Scanner;

pub struct ReadPath {
    pub(crate) tables: Arc<Tables>,
    pub(crate) footers: Arc<FooterCache>,
    pub(crate) store: Arc<Store>,
    pub(crate) results: Arc<ResultCache>,
    pub(crate) opener: Arc<Opener>,
    pub(crate) describer: Arc<Describer>,
    pub(crate) planner: Arc<ScanPlanner>,
    pub(crate) scanner: Arc<Scanner>,
    pub(crate) peers: Arc<PeerPool>,
}
