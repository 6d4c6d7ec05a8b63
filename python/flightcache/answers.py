"""What the server answers, as it comes: JSON."""

from typing import Literal, NotRequired, TypedDict


class Evicted(TypedDict):
    """What was forgotten."""

    chunks: int
    """Column chunks dropped."""
    bytes: int
    """Bytes they held."""
    footers: int
    """Footers dropped."""


class Erased(TypedDict):
    """Where an erasure was applied."""

    nodes: int
    """The nodes whose cache files no longer hold the bytes."""
    down: list[str]
    """The nodes that were down, each as its id and its location."""


class Written(TypedDict):
    """The acknowledgement of a put."""

    url: str
    """The object or the dataset. For an append to a prefix, the new object."""
    version: str | None
    """The object's version in the store, or the id of the dataset's new part."""
    rows: int
    """Rows added; 0 for a duplicate."""
    bytes: int
    """Their size as Parquet."""
    duplicate: bool
    """An earlier append had the same token, so nothing was added."""
    redundancy: str | None
    """How the rows of a scratch dataset are stored, such as ``2`` or ``4+2``."""
    expires_ms: int | None
    """When a scratch dataset expires, in milliseconds since 1970."""


class Deleted(TypedDict):
    """What was deleted."""

    objects: int
    """Objects or datasets."""
    bytes: int
    """Their size, without redundancy."""


class DatasetInfo(TypedDict):
    """A dataset in the cluster."""

    url: str
    """``scratch://NAME``."""
    owner: str
    """The caller that created or last replaced it."""
    rows: int
    """Its rows."""
    size_bytes: int
    """Its size as Parquet."""
    stored_bytes: int
    """The size of all its shards."""
    parts: int
    """One for the first put, and one for each append."""
    redundancy: str
    """That of the part which survives the fewest losses."""
    modified_ms: int
    """When it was last written, in milliseconds since 1970."""
    expires_ms: int
    """When it expires, in milliseconds since 1970."""
    health: Literal["healthy", "degraded", "unavailable"]
    """A degraded dataset can be read, but survives fewer losses than its redundancy says."""


class ScratchStats(TypedDict):
    """The scratch space of one node, and the datasets of its cluster."""

    capacity_bytes: int
    """The node's quota."""
    data_bytes: int
    """The node's data shards and first copies."""
    stored_bytes: int
    """All of the node's shards."""
    dataset_count: int
    """The number of datasets that you may read."""
    datasets: list[DatasetInfo]
    """At most 100 of them: those in the worst health first, then the largest."""


class ListEntry(TypedDict):
    """A source, a prefix, an object, a table or a dataset."""

    kind: Literal["source", "prefix", "object", "table", "dataset", "other"]
    """What it is. ``other`` is a kind that a newer server knows."""
    name: str
    """Its URL, or a table's name. The URLs of sources and prefixes end in ``/``."""
    size_bytes: NotRequired[int]
    """The size of an object."""
    modified_ms: NotRequired[int]
    """When an object was written, in milliseconds since 1970."""
    location: NotRequired[str]
    """The URL of a table's files."""
    dataset: NotRequired[DatasetInfo]
    """The owner, expiry and health of a scratch dataset."""


class WarmRule(TypedDict):
    """A rule that keeps a table warm, with the figures of all nodes."""

    name: str
    """The rule's name, by default that of its table."""
    table: str
    """A table's name or URL."""
    every: str
    """The time between two listings of the table."""
    pin: bool
    """Whether other work cannot evict its chunks."""
    is_configured: bool
    """It comes from a configuration file."""
    state: Literal["warm", "loading", "partial", "failing"]
    """``partial`` if some data does not fit."""
    leader: str | None
    """The node that lists the table."""
    wanted_bytes: int
    """All that the rule selects, in its cached form."""
    resident_bytes: int
    """In memory."""
    pinned_bytes: int
    """Pinned in memory."""
    disk_bytes: int
    """On local disks."""
    pending_bytes: int
    """Still to be loaded."""
    unfit_bytes: int
    """The oldest data, for which neither memory nor disk has room."""
    behind_ms: int | None
    """The age of the newest listing that is loaded as far as it fits."""
    error: str | None
    """Why the last turn failed."""
    columns: NotRequired[list[str]]
    """Absent for all."""
    filter: NotRequired[str]
    """Absent for all rows."""


class WarmProgress(TypedDict):
    """How far warming is."""

    row_groups_done: int
    """Row groups done."""
    row_groups_total: int
    """Row groups in all."""
    chunks_hit: int
    """Column chunks found resident."""
    chunks_missed: int
    """Column chunks loaded."""
    store_bytes: int
    """Bytes read from the object store."""


class Stats(TypedDict):
    """A server's figures."""

    scratch: NotRequired[ScratchStats]
    """Missing without `--scratch-capacity`."""
    version: str
    """Version of the server."""
    instruction_set: str
    """The vector instructions that its kernels use: `avx2`, `sse2` or `neon`."""
    uptime_s: int
    """Seconds since start."""
    saved_bytes: int
    """Bytes that the cache saved reading from object stores."""
    saved_requests: int
    """`net_saved_requests`, or 0 if that is negative."""
    net_saved_requests: int
    """The reads that were needed, less all reads and listings that were sent."""
    net_saved_cost: float
    """The same in dollars, with the bytes."""
    values_reused: int
    """Times that a row group's values of a costly expression were cached."""
    indexes_used: int
    """Times that an index ruled out a row group, or most of its rows."""
    index_bytes: int
    """The part of `result_bytes` that indexes take."""
    capacity_bytes: int
    """Capacity of the chunk cache."""
    reserve_bytes: int
    """Bytes beyond the capacity that loads and evicted-but-streaming chunks may hold."""
    resident_bytes: int
    """Bytes of resident chunks."""
    in_flight_bytes: int
    """Bytes reserved by loads under way."""
    streaming_bytes: int
    """Bytes of evicted chunks that streams still hold."""
    resident_encoded_bytes: int
    """Of the resident bytes: encoded."""
    resident_arrow_bytes: int
    """Of the resident bytes: Arrow arrays."""
    resident_parquet_bytes: int
    """Of the resident bytes: Parquet."""
    resident_chunks: int
    """Resident chunks."""
    resident_footers: int
    """Resident footers."""
    footer_bytes: int
    """Bytes of resident footers."""
    chunks_hit: int
    """Chunk look-ups that hit."""
    chunks_missed: int
    """Chunk look-ups that missed (joined loads included)."""
    chunks_joined: int
    """Of the misses: those that joined a load already under way."""
    chunks_decoded: int
    """Times a chunk was decoded from Parquet pages for the rows of a response."""
    chunks_encoded: int
    """Chunks that were encoded because a second request used them."""
    evictions: int
    """Chunks evicted for space."""
    disk_capacity_bytes: int
    """Capacity of the disk cache; 0 where there is none."""
    disk_bytes: int
    """Bytes on disk."""
    disk_records: int
    """Chunks and footers on disk."""
    disk_directories_off: int
    """Directories that are switched off, since reads or writes keep failing."""
    disk_read_bytes: int
    """Bytes read from disk."""
    disk_written_bytes: int
    """Bytes written to disk."""
    chunks_from_disk: int
    """Of the misses: chunks that came from disk."""
    chunks_pulled: int
    """Of the misses: chunks that came from other servers of the cluster."""
    pulled_bytes: int
    """Bytes that came from other servers."""
    store_requests: int
    """Requests sent to object stores: reads, listings, writes and deletes, with their retries."""
    store_bytes: int
    """Bytes read from object stores."""
    served_bytes: int
    """Encoded bytes sent to clients."""
    scans: int
    """Scans answered or under way."""
    stale_responses: int
    """Requests served from the cache beyond their freshness bound, under `--stale-if-error`."""
    result_capacity_bytes: int
    """The share of the capacity that reusable results may take; 0 with `--reuse off`."""
    result_bytes: int
    """Of the resident bytes: reusable results."""
    masks_reused: int
    """Row groups whose matching rows were cached, so that their filter was not evaluated."""
    states_reused: int
    """Row groups whose aggregate states were cached, so that none of their columns was read."""
    answers_reused: int
    """Statements whose whole result was cached."""
    results_published: int
    """Masks, states and whole results that were computed and offered to the cache."""
    results_bypassed: int
    """Those that were computed and were too large for it."""


class ColumnInfo(TypedDict):
    """One column of an object."""

    name: str
    """Name."""
    data_type: str
    """Arrow type, in Arrow's notation."""
    nullable: bool
    """Whether it may hold NULL."""
    compressed_bytes: int
    """Compressed bytes in the file, all row groups."""
    resident_chunks: int
    """Row groups whose chunk is resident."""
    resident_bytes: int
    """Bytes resident."""


class RowGroupInfo(TypedDict):
    """One row group of an object."""

    rows: int
    """Rows."""
    compressed_bytes: int
    """Compressed bytes in the file."""
    uncompressed_bytes: int
    """Uncompressed bytes, as the file states them."""
    slot: int
    """Hash slot."""
    resident_chunks: int
    """Column chunks resident."""


class TableSummary(TypedDict):
    """One snapshot of an Iceberg or Delta table."""

    format: str
    """``iceberg`` or ``delta``."""
    location: str
    """The table's directory."""
    snapshot: str | None
    """The Delta version or the Iceberg snapshot id. An Iceberg table that was never written to has none."""
    committed_at_ms: int | None
    """When the snapshot was committed, in milliseconds since 1970."""
    partitioning: list[str]
    """How new files are partitioned: columns, and transforms such as ``day(ts)``."""
    columns: list[ColumnInfo]
    """The table's columns, with their sizes in all files."""
    files: int
    """Data files."""
    rows: int
    """Rows, without the deleted ones."""
    deleted_rows: int
    """Rows that the data files still have and the table no longer does."""
    size_bytes: int
    """Bytes of the data files."""
    chunks: int
    """Column chunks that the table's columns have in the data files."""
    resident_chunks: int
    """Those of them that are in the memory of the server that was asked."""
    resident_bytes: int
    """The bytes that they take there."""


class ObjectInfo(TypedDict):
    """One object."""

    url: str
    """Canonical URL."""
    version: str | None
    """Version, if it has one."""
    size_bytes: int
    """Size of the object."""
    rows: int
    """Rows."""
    columns: list[ColumnInfo]
    """Columns, as the schema announces them."""
    left_out: NotRequired[dict[str, int]]
    """With the first object of a prefix or a glob: how many files there are no part of the table, by reason. Missing if there are none."""
    deleted_rows: NotRequired[int]
    """Rows of the object that its table has deleted. ``rows`` does not count them. Missing if there are none."""
    table: NotRequired[TableSummary]
    """With the first object of an Iceberg or Delta table: its snapshot."""
    row_groups: list[RowGroupInfo]
    """Row groups."""
    resident_bytes: int
    """Bytes of its chunks that are resident."""
