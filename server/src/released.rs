//! Deprecated re-exports of the internal items that were public up to release 0.1.3. They keep existing code compiling. Do not
//! add to them.
//!
//! Items are re-exported by name, so that new `pub` items of the internal crates do not become public API. `ci/rust-api` checks
//! the list.

/// [Deprecated](crate#what-programs-should-use).
pub mod catalog {
    pub use flightcache_engine::plan::{
        Described, FileSchema, Footer, FooterCache, FooterSummary, OpenTable, PackedFooter, PeerFooter, PeerFooterFuture,
        PeerFooterQuery, PeerFooterSource, Purpose, Reading, ScanPlan, ScanPlanner as Catalog,
        ScanPlannerConfig as CatalogConfig, StepBound, TableDescription, announced_schema, check_widths, fixed_bytes,
        restart_on_change, sql_schema,
    };
}

/// [Deprecated](crate#what-programs-should-use).
pub mod cluster {
    pub use flightcache_cluster::{
        Cluster, ClusterConfig, DrainedNode, Environment, GossipKeys, GossipTiming, Identity, Profile, now_ms,
    };

    pub mod heat {
        pub use flightcache_cluster::heat::Heat;
    }

    pub mod identity {
        pub use flightcache_cluster::identity::Identity;
    }

    pub mod profile {
        pub use flightcache_cluster::profile::{Difference, Profile, source_setting};
    }

    pub mod scaling {
        pub use flightcache_cluster::scaling::{INTERVAL, NodeCounts, NodeResources, ScalingAdvisor, WINDOW, cpu_time, network};
    }

    pub mod seal {
        pub use flightcache_cluster::seal::{GossipKeys, MAX_CLOCK_DIFFERENCE};
    }

    pub mod seeds {
        pub use flightcache_cluster::seeds::{Resolver, system_resolver};
    }

    pub mod view {
        pub use flightcache_cluster::view::{MAX_MEMBERS, MAX_REPLICAS, MAX_WEIGHT, Member, PublishedEpoch, View};
    }
}

/// [Deprecated](crate#what-programs-should-use).
pub mod disk {
    pub use flightcache_tiers::disk::{
        DIRECTORY, DiskCache, DiskConfig, DiskUsage, RecordKey, RecordPart, WriteLimit, WriteReason,
    };
}

/// [Deprecated](crate#what-programs-should-use).
pub mod engine {
    pub use flightcache_engine::engine::{Engine, EngineConfig, HotColumn, HotObject, Hottest, TierCounts};
}

/// [Deprecated](crate#what-programs-should-use).
pub mod memory {
    pub use flightcache_tiers::memory::{
        Cache, CacheKey, CacheStats, Charge, DiskAdmission, Entry, EvictionCandidates, Lease, LoadError, LoadGroup, Lookup,
        Memory, MemoryConfig, Permit, Pinned, Policy, Reservation, ReserveError, Segment, SegmentedLru, SharedLoad, Usage,
    };
}

/// [Deprecated](crate#what-programs-should-use).
pub mod object {
    pub use flightcache_object::{
        ByteSegments, EntryPages, FULL_SCHEMA_OPTION, FetchLimits, Freshness, HiveColumns, INT96_OPTION, IfExists, Int96Unit,
        KeyMatch, ListedName, ListedObject, Listing, MAX_OBJECTS, NameRange, ObjectRef, Origin, Outcome, Pattern, RequestUrl,
        Revalidation, STALE_IF_ERROR_OPTION, Source, SourceConfig, SourceDefaults, SourceRegistry, SourceStatus, Subject, Suffix,
        Upload, UrlTarget, fixed_beginning, hive_directories, hive_directory, list, read_bytes, unreadable_key,
    };

    pub mod api {
        pub use flightcache_object::api::{ApiClient, Failure, Sign, get, post};
    }

    pub mod aws {
        pub use flightcache_object::aws::{
            ExpiringKeys, Renewer, are_well_formed, credentials_error, default_credentials, default_region, fits_a_header,
        };
    }
}

/// [Deprecated](crate#what-programs-should-use).
pub mod scan {
    pub use flightcache_engine::scan::{AnswerPart, Batch, PickedRows, ReadAt, RowReader, Scanner};
}

/// [Deprecated](crate#what-programs-should-use).
pub mod sql {
    pub use flightcache_statements::{
        CATALOG, Destination, Handle, MAX_NAME_BYTES, MAX_SQL_BYTES, PLAN_VERSION, Parameters, Partition, PreparedStatement,
        SCHEMA, Sql, SqlConfig, StatementStream, TASKS_PATH, TableNames, canonical_time_zone, check_setting, name_in_schema,
        set_option,
    };
}

/// [Deprecated](crate#what-programs-should-use).
pub mod store {
    pub use flightcache_engine::store::{ChunkKey, ChunkSet, PinnedChunk, RowGroupRef, Store};

    pub mod peers {
        pub use flightcache_engine::store::peers::{FooterAnswer, PeerPool};
    }
}

/// [Deprecated](crate#what-programs-should-use).
pub mod table {
    pub use flightcache_table::{
        CatalogKind, CatalogListing, CatalogSettings, CatalogTable, CatalogTableName, Catalogs, ColumnMapper, ColumnSource,
        Conversion, DataFile, DataFileReader, DeletedRows, DeletedRowsSource, FEW_FILES, FOOTERS_AT_A_TIME, FieldNames, FileHead,
        FileMatches, FileOrigin, FileRole, FooterReader, Grants, History, LeftOut, MAX_NAME_BYTES, MappingRules, NameKind,
        NamedDefinition, PartitionFilter, PartitionValues, Snapshot, Table, TableDefinition, TableIdentity, TableRegistry,
        Tables, TimestampNeed, ViewDefinition, Wanted, column_position, declared_column, is_in_own_schema, is_table_name,
        metadata_of_part, name_in_schema, places_by_name,
    };
}

/// [Deprecated](crate#what-programs-should-use).
pub mod telemetry {
    pub mod answer_report {
        pub use flightcache_base::telemetry::answer_report::{AnswerReport, Question};
    }

    pub mod ledger {
        pub use flightcache_base::telemetry::ledger::Ledger;
    }

    pub mod log {
        pub use flightcache_base::telemetry::log::{LogWriter, excerpt};
    }

    pub mod meter {
        pub use flightcache_base::telemetry::meter::{RevalidationWait, ScanMeter, add_time, background, table_key};
    }

    pub mod metrics {
        pub use flightcache_base::telemetry::metrics::Metrics;
    }

    pub mod record {
        pub use flightcache_base::telemetry::record::{ColumnLookup, Recorder, RequestRecord, RowGroupRecord, TracedRowGroup};
    }

    pub mod slow_requests {
        pub use flightcache_base::telemetry::slow_requests::{SlowRequest, SlowRequests};
    }

    pub mod spans {
        pub use flightcache_base::telemetry::spans::{RequestTrace, SpanQueue};

        pub mod otlp {
            pub use flightcache_base::telemetry::spans::otlp::{
                AnyValue, CLIENT, ExportRequest, ExportResponse, FAILED, INTERNAL, KeyValue, PartialSuccess, Resource,
                ResourceSpans, SERVER, ScopeSpans, Span, Status, Value,
            };
        }
    }
}
