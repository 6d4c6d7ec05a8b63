//! Refuses settings that are out of range or contradict each other.

use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use flightcache_base::url::is_trusted_url;
use flightcache_cluster::GossipTiming;
use flightcache_cluster::view::{MAX_REPLICAS, MAX_WEIGHT};
use flightcache_proto::{Error, Result};
use flightcache_table::{CatalogSettings, Catalogs};

use super::{Settings, host_of, paths, tables};

const MAX_CLUSTER_NAME_BYTES: usize = 64;
const MAX_SEEDS: usize = 64;
/// Minimum value of `peer_bandwidth`. At a lower rate, no row group would ever be fetched from a peer.
const MIN_PEER_BANDWIDTH: ByteSize = ByteSize::mib(1);

/// Minimum disk capacity. A smaller disk would have no room for individual column chunks.
const MIN_DISK_CAPACITY: ByteSize = ByteSize::mib(64);

impl Settings {
    pub(super) fn check(&self) -> Result<()> {
        let is_empty =
            self.sources.is_empty() && !self.has_scratch() && !self.catalogs.iter().any(CatalogSettings::has_any_location);
        refuse_if(is_empty, "no source is declared: pass --source s3://bucket/ or set [[source]] in the config file")?;
        refuse_if(!(0.0..=1.0).contains(&self.protected_share), "protected_share must lie between 0 and 1")?;
        refuse_if(!(0.0..=1.0).contains(&self.otlp_ratio), "otlp_ratio must lie between 0 and 1")?;
        if let Some(collector) = self.otlp.as_deref().filter(|url| !is_collector(url)) {
            return Err(Error::invalid(format!("otlp: {collector:?} is no URL such as http://collector:4317")));
        }
        let is_exposed = |url: &String| !is_trusted_url(url) && !self.access.as_ref().is_some_and(|access| access.plaintext);
        if self.otlp_headers.is_some() && self.otlp.as_ref().is_some_and(is_exposed) {
            return Err(Error::invalid(
                "otlp_headers, or OTEL_EXPORTER_OTLP_HEADERS, would be sent in clear text: use https://, or set `plaintext` in [access] \
                 if the network is encrypted in another way",
            ));
        }
        tables::check(&self.tables)?;
        let has_zero = self.partitions == 0 || self.connections == 0 || self.store_requests == 0 || self.sql_statements == 0;
        refuse_if(has_zero, "partitions, connections, store_requests and sql_statements must be at least 1")?;
        if !self.disk.is_empty() && self.disk_capacity.as_u64() / (self.disk.len() as u64) < MIN_DISK_CAPACITY.as_u64() {
            let found = too_small(self.disk_capacity);
            return Err(Error::invalid(format!("disk_capacity must be at least {MIN_DISK_CAPACITY} for each directory{found}")));
        }
        let directories = self.disk.iter().map(|disk| ("disk", Some(disk)));
        let others = [("data_directory", &self.data_directory), ("sql_spill_directory", &self.sql_spill_directory)];
        let is_url = |path: &PathBuf| path.to_str().and_then(paths::as_url).is_some();
        if let Some((name, _)) =
            directories.chain(others.map(|(name, path)| (name, path.as_ref()))).find(|(_, path)| path.is_some_and(is_url))
        {
            return Err(Error::invalid(format!("{name} is a directory of this host, not a URL")));
        }
        if [self.store_timeout, self.handshake_timeout, self.reader_timeout].contains(&Duration::ZERO) {
            return Err(Error::invalid(
                "store_timeout, handshake_timeout and reader_timeout cannot be 0: to wait longer, set a time such as 1h",
            ));
        }
        Catalogs::check_names(&self.catalog_names())?;
        self.check_warm()?;
        self.check_scratch()?;
        self.check_access()?;
        self.check_cluster()
    }

    fn check_access(&self) -> Result<()> {
        if let Some(access) = &self.access {
            let lacks_secret = self.cluster.is_some() && access.cluster_secret.is_none();
            refuse_if(lacks_secret, "access: in a cluster, servers need a cluster_secret to authenticate each other")?;
            let is_tls = |uri: &String| uri.starts_with("grpc+tls://");
            let lacks_tls = access.certificate.is_some() && !self.advertise.as_ref().is_none_or(is_tls);
            refuse_if(lacks_tls, "advertise: the server has a certificate, so its location begins with grpc+tls://")?;
            return access.check();
        }
        let gossip = self.cluster.is_some().then(|| ("gossip", self.gossip_addr()));
        let ports = [("listen", self.listen), ("admin", self.admin)]
            .into_iter()
            .chain(gossip)
            .chain(self.postgres.map(|addr| ("postgres", addr)));
        match ports.into_iter().find(|(_, addr)| !self.open && !addr.ip().is_loopback()) {
            Some((name, addr)) => Err(Error::invalid(format!(
                "{name}: others reach {addr}, and the server would not authenticate them: set [access] in the config file, or pass \
                 --open to let everybody read, evict and drain"
            ))),
            None => Ok(()),
        }
    }

    fn check_cluster(&self) -> Result<()> {
        self.zone.as_deref().map_or(Ok(()), flightcache_proto::zones::check_name)?;
        let Some(name) = &self.cluster else {
            return refuse_if(!self.seeds.is_empty(), "seeds are set without a cluster: name it with --cluster");
        };
        let has_bad_length = name.is_empty() || name.len() > MAX_CLUSTER_NAME_BYTES;
        refuse_if(has_bad_length, format!("cluster: a name has 1 to {MAX_CLUSTER_NAME_BYTES} bytes"))?;
        if self.listen.ip().is_unspecified() && self.advertise.is_none() {
            return Err(Error::invalid(
                "the server listens on every address: in a cluster --advertise has to name one that others reach",
            ));
        }
        if let Some(advertise) = self.advertise.as_deref().filter(|uri| host_of(uri).is_none()) {
            return Err(Error::invalid(format!("advertise: {advertise:?} is no location such as grpc+tcp://host:50051")));
        }
        let is_seed = |seed: &str| {
            seed.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse().is_ok_and(|port: u16| port > 0))
        };
        if let Some(seed) = self.seeds.iter().find(|seed| !is_seed(seed)) {
            return Err(Error::invalid(format!("seed: {seed:?} is no host:port")));
        }
        refuse_if(self.seeds.len() > MAX_SEEDS, format!("seed: {} are more than {MAX_SEEDS}", self.seeds.len()))?;
        let has_bad_weight = self.weight.is_some_and(|weight| !(1..=MAX_WEIGHT).contains(&weight));
        refuse_if(has_bad_weight, format!("weight must lie between 1 and {MAX_WEIGHT}"))?;
        refuse_if(!(1..=MAX_REPLICAS).contains(&self.replicas), format!("replicas must lie between 1 and {MAX_REPLICAS}"))?;
        if let Some(found) = self.peer_bandwidth.filter(|bandwidth| *bandwidth < MIN_PEER_BANDWIDTH).map(too_small) {
            return Err(Error::invalid(format!("peer_bandwidth must be at least {MIN_PEER_BANDWIDTH} a second{found}")));
        }
        refuse_if(self.move_rate.as_u64() == 0, "move_rate cannot be 0: set bytes a second, such as 64MiB")?;
        let has_bad_interval = !(Duration::from_millis(10)..=Duration::from_mins(1)).contains(&self.gossip_interval);
        refuse_if(has_bad_interval, "gossip_interval must lie between 10ms and 1m")?;
        let shortest = GossipTiming::shortest_bound(self.gossip_interval);
        if !(shortest..=Duration::from_hours(1)).contains(&self.detection_bound) {
            let shortest = humantime::format_duration(shortest);
            return Err(Error::invalid(format!("detection_bound must lie between {shortest} (21 gossip intervals) and 1h")));
        }
        Ok(())
    }
}

/// Fails with `message` if `is_refused` is true.
pub(super) fn refuse_if(is_refused: bool, message: impl Into<String>) -> Result<()> {
    if is_refused { Err(Error::invalid(message)) } else { Ok(()) }
}

/// Returns a hint about a missing unit, to append to the error for a size that is too small. It is empty for 1 MiB or more.
fn too_small(size: ByteSize) -> String {
    if size < ByteSize::mib(1) { format!(", and is {} bytes: is the unit missing?", size.as_u64()) } else { String::new() }
}

/// Returns whether `url` can be a gRPC endpoint, which is an HTTP or HTTPS URL without a path or a query.
fn is_collector(url: &str) -> bool {
    let is_http =
        |uri: &http::Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.path() == "/" && uri.query().is_none();
    url.parse().is_ok_and(|uri| is_http(&uri))
}
