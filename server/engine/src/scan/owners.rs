//! Decides whether a row group is read locally or on the node that owns it, and reads the responses of those nodes.
//!
//! A scan sends each owner one request for all of that owner's row groups. The owner returns the rows in order, with a control
//! message before each row group (`relay.rs`). The scan uses these messages to interleave the responses in plan order.
//!
//! Tests: `server/tests/it/owners.rs`, `server/tests/it/node_requests.rs`.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use flightcache::peer::OwnerRequest;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_cluster::Cluster;
use flightcache_proto::relay::{FirstRows, Note, RelayOptions, ShareOptions};
use flightcache_proto::{Error, ErrorKind, Part, Result, Slot, SlotMap};
use flightcache_tiers::memory::{Charge, Lease};
use futures::StreamExt as _;
use futures::stream::BoxStream;

use super::copies::WantedCopies;
use super::relay::ResponsePart;
use super::{Batch, Delivery, Scanner};
use crate::plan::{ScanPlan, Unit};

/// The unread bytes of another node's response count against the memory budget, but at most `1 / UNREAD_DIVISOR` of the memory
/// limit is charged per response.
const UNREAD_DIVISOR: u64 = 64;

/// Maximum number of bytes of another node's response that are buffered before this server reads them.
pub(crate) const UNREAD_BYTES: u32 = 2 << 20;

/// The other nodes of the cluster. Their rows, states and top rows all arrive through [`Owners::read`].
pub(crate) trait Owners: Send + Sync {
    fn cluster(&self) -> &Arc<Cluster>;

    /// Returns the slot map without its unhealthy nodes.
    fn serving_map(&self) -> Arc<SlotMap>;

    /// Returns whether cached results for the object at `url` may be copied from other nodes.
    fn may_copy(&self, url: &str) -> bool;

    /// Returns the response to a request for rows of `schema`. The request is sent when the response is first read, and
    /// dropping the response stops the work at the owner.
    fn read(
        &self,
        request: OwnerRequest,
        schema: &SchemaRef,
        meter: &Arc<ScanMeter>,
    ) -> Result<BoxStream<'static, Result<Received>>>;
}

/// One message of an owner's response.
pub(crate) enum Received {
    Rows(RecordBatch),
    Note(Note),
}

/// Another server that owns some row groups.
#[derive(Clone)]
pub(crate) struct Owner {
    pub(super) node: String,
    /// The slot of the first row group.
    pub(super) slot: Slot,
}

/// Reads part of a scan from the node that owns its row groups. Falls back to a local read if no owner is available.
///
/// If the reader pauses while other requests need memory, the open response is dropped. The unfinished row groups are then
/// requested again, and the rows that were already delivered are skipped. Partial aggregates and top-k results cannot be
/// resumed in this way, because they depend on what the owner has cached.
pub(super) struct OwnerRead {
    scanner: Arc<Scanner>,
    part: Arc<ScanPlan>,
    /// The row groups to read. The other fields refer to a row group by its *position*, which is its index in this list.
    units: Vec<Unit>,
    owner: Owner,
    meter: Arc<ScanMeter>,
    options: ShareOptions,
    /// The range of indexes into `units` that the most recent request covers.
    requested: Range<usize>,
    /// Whether each request names only one row group, so that an error surfaces only when its row group is reached.
    requests_singly: bool,
    /// The index in `units` of the row group that is being received. It stays 0 if the response does not mark row group
    /// boundaries.
    position: usize,
    /// Number of rows of the current row group that were already delivered to the reader.
    delivered_rows: usize,
    rows_to_skip: usize,
    /// Whether a control message in the response has shown that the owner understood the options of the last request.
    is_acknowledged: bool,
    /// The metadata that the remote node sent about the top-k rows of each row group.
    pub(super) top_rows: Vec<FirstRows>,
    lease: Lease<Source>,
    /// The stream of rows. It is `None` between reads while the stream is stored in a lease, from which it can be dropped to
    /// free memory.
    source: Option<Source>,
}

/// A stream of rows, and a batch that was taken from it ahead of the reader.
struct Source {
    stream: SourceStream,
    prefetched: Option<Batch>,
}

enum SourceStream {
    Owner { response: BoxStream<'static, Result<Received>>, copies: Option<WantedCopies>, _unread: Charge },
    Here(BoxStream<'static, Result<ResponsePart>>),
}

enum Message {
    Rows(Batch),
    Note(Note),
}

/// Groups items by the node that reads them, either this node or a remote owner. The order within each group is preserved.
pub(super) fn by_owner<T>(
    items: impl IntoIterator<Item = T>,
    owner_of: impl Fn(&T) -> Option<Owner>,
) -> (Vec<T>, Vec<(Owner, Vec<T>)>) {
    let mut here = Vec::new();
    let mut elsewhere: Vec<(Owner, Vec<T>)> = Vec::new();
    for item in items {
        match owner_of(&item) {
            None => here.push(item),
            Some(owner) => match elsewhere.iter_mut().find(|(other, _)| other.node == owner.node) {
                Some((_, items)) => items.push(item),
                None => elsewhere.push((owner, vec![item])),
            },
        }
    }
    (here, elsewhere)
}

impl OwnerRead {
    /// Prepares to read the plan `part` from `owner` as a single stream, without row group boundaries. No request is sent yet.
    pub(super) fn new(scanner: &Arc<Scanner>, part: ScanPlan, owner: Owner, meter: &Arc<ScanMeter>) -> Self {
        Self {
            scanner: Arc::clone(scanner),
            units: part.units().collect(),
            part: Arc::new(part.resumable()),
            owner,
            meter: Arc::clone(meter),
            options: ShareOptions::new(None, None),
            requested: 0..0,
            requests_singly: false,
            position: 0,
            delivered_rows: 0,
            rows_to_skip: 0,
            is_acknowledged: false,
            top_rows: Vec::new(),
            lease: scanner.store.memory().lease(),
            source: None,
        }
    }

    /// Makes the remote node mark row group boundaries, so that the rows can be read one row group at a time.
    pub(super) fn unit_by_unit(self) -> Self {
        let relay = (self.units.len() > 1).then(|| RelayOptions { reports_progress: true, ..RelayOptions::default() });
        self.with_options(ShareOptions::new(None, relay))
    }

    pub(super) fn with_options(self, options: ShareOptions) -> Self {
        Self { options, ..self }
    }

    /// Returns the next rows of the row group at `position`, or `None` if that row group is finished. Positions must not
    /// decrease.
    pub(super) async fn next_of(&mut self, position: usize) -> Result<Option<Batch>> {
        let batch = self.receive(position).await?;
        self.delivered_rows += batch.as_ref().map_or(0, |batch| batch.rows.num_rows());
        Ok(batch)
    }

    /// Receives the first rows of the row group at `position` ahead of the reader.
    pub(super) async fn prefetch(mut self: Box<Self>, position: usize) -> Result<Box<Self>> {
        // If the response was dropped to free memory in the meantime, drop this batch too. Its rows will be requested again.
        if let Some(batch) = self.receive(position).await?
            && let Some(source) = self.take_source()
        {
            self.put(Source { prefetched: Some(batch), ..source });
        }
        Ok(self)
    }

    async fn receive(&mut self, position: usize) -> Result<Option<Batch>> {
        while self.position <= position {
            let mut source = match self.take_source() {
                Some(source) => source,
                None => self.request().or_else(|error| self.fall_back(error))?,
            };
            let batch = match self.next_message(&mut source).await {
                Ok(Some(Message::Rows(batch))) => self.without_delivered(batch),
                Ok(Some(Message::Note(note))) => {
                    self.take_note(note, &source);
                    None
                }
                Ok(None) => {
                    self.advance_to(self.requested.end.max(1));
                    continue;
                }
                Err(error) if matches!(source.stream, SourceStream::Here(_)) => return Err(error),
                Err(error) if self.is_of_later_unit(&error) => {
                    self.requests_singly = true;
                    continue;
                }
                Err(error) => {
                    source = self.fall_back(error)?;
                    None
                }
            };
            self.put(source);
            if batch.is_some() {
                return Ok(batch);
            }
        }
        Ok(None)
    }

    async fn next_message(&mut self, source: &mut Source) -> Result<Option<Message>> {
        if let Some(batch) = source.prefetched.take() {
            return Ok(Some(Message::Rows(batch)));
        }
        Ok(match &mut source.stream {
            SourceStream::Here(parts) => match parts.next().await.transpose()? {
                Some(ResponsePart::Answer(part)) => Some(Message::Rows(part.into_batch()?)),
                Some(ResponsePart::Note(note)) => Some(Message::Note(note)),
                None => None,
            },
            SourceStream::Owner { response, .. } => match response.next().await.transpose()? {
                Some(Received::Rows(_)) if !self.is_acknowledged => {
                    return Err(Error::new(ErrorKind::Unavailable, "the owner has ignored the options of its ticket"));
                }
                Some(Received::Rows(rows)) => Some(Message::Rows(self.scanner.charged(rows))),
                Some(Received::Note(note)) => Some(Message::Note(note)),
                None => None,
            },
        })
    }

    /// Removes the rows that an earlier request has delivered. Returns `None` if no row is left.
    fn without_delivered(&mut self, Batch { rows, held }: Batch) -> Option<Batch> {
        let skipped = self.rows_to_skip.min(rows.num_rows());
        self.rows_to_skip -= skipped;
        (skipped < rows.num_rows()).then(|| Batch { rows: rows.slice(skipped, rows.num_rows() - skipped), held })
    }

    fn take_note(&mut self, note: Note, source: &Source) {
        self.is_acknowledged = true;
        match (note, &source.stream) {
            (Note::Progress(position), _) => self.advance_to(self.requested.start + position as usize),
            (Note::TopRows(top), _) => self.top_rows = top.row_groups,
            (Note::Copy(copy), SourceStream::Owner { copies: Some(copies), .. }) => _ = copies.keep(&self.scanner, copy),
            (Note::Copy(_), _) => {}
        }
    }

    /// Advances to the row group at `position`. Earlier positions are ignored, because a resumed response repeats them.
    fn advance_to(&mut self, position: usize) {
        if position > self.position {
            self.position = position;
            self.delivered_rows = 0;
            self.rows_to_skip = 0;
        }
    }

    fn reports_progress(&self) -> bool {
        self.options.relay.as_ref().is_some_and(|relay| relay.reports_progress)
    }

    fn is_resumable(&self) -> bool {
        self.part.aggregate.is_none() && self.options.top.is_none()
    }

    /// Returns whether `error` may be about a row group that has not been reached yet. The remote node checks all objects
    /// before it sends any row, so a changed or missing object fails the response at its very start.
    fn is_of_later_unit(&self, error: &Error) -> bool {
        matches!(error.kind, ErrorKind::Changed | ErrorKind::NotFound) && !self.is_acknowledged && self.reports_progress()
    }

    /// Returns the plan of the next request, which begins with the first unfinished row group.
    fn next_part(&mut self) -> Arc<ScanPlan> {
        self.requested = self.position..if self.requests_singly { self.position + 1 } else { self.units.len() };
        self.rows_to_skip = self.delivered_rows;
        if self.requested.len() == self.units.len() {
            return Arc::clone(&self.part);
        }
        Arc::new(self.part.of_units(&self.units[self.requested.clone()]))
    }

    fn request(&mut self) -> Result<Source> {
        let part = self.next_part();
        let mut options = if self.requests_singly { ShareOptions::new(None, None) } else { self.options.clone() };
        self.is_acknowledged = options.relay.is_none();
        let copies = WantedCopies::of(&self.scanner, &part);
        if let Some(copies) = &copies {
            copies.add_to(options.relay.get_or_insert_default());
        }
        let ticket = part.relayed_ticket();
        let map = self.scanner.owners.serving_map();
        let slots =
            part.units().map(|unit| Slot::of(part.objects[unit.object].footer.object.url(), Part::RowGroup(unit.row_group)));
        let mut slots = slots.peekable();
        let slot = slots.peek().copied().unwrap_or(self.owner.slot);
        let request = OwnerRequest {
            ticket: if options.relay.is_some() { options.encode_with(&ticket) } else { ticket.encode() },
            slot,
            is_of_rows: self.is_resumable(),
            needs_preferred_owner: slots.any(|other| map.owner_indexes(other) != map.owner_indexes(slot)),
        };
        let response = self.scanner.owners.read(request, part.answer_schema(), &self.meter)?;
        let memory = self.scanner.store.memory();
        let unread_bytes = part.estimated_bytes().min(UNREAD_BYTES.into()).min(memory.limit_bytes() / UNREAD_DIVISOR);
        Ok(Source { stream: SourceStream::Owner { response, copies, _unread: memory.charge(unread_bytes) }, prefetched: None })
    }

    /// Falls back to reading locally if no owning node is available or has the source configured. Any other error is returned.
    fn fall_back(&mut self, error: Error) -> Result<Source> {
        let may_resume = self.delivered_rows == 0 || self.is_resumable();
        if !may_resume || !matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Denied) {
            if error.kind == ErrorKind::Changed {
                let failed = self.units[self.requested.clone()].iter().map(|unit| &self.part.objects[unit.object]);
                self.scanner.footers.invalidate_urls(&failed.map(|object| object.footer.object.url()).collect());
            }
            return Err(error);
        }
        flightcache_base::log!(debug, url = self.part.request.url, cause = %error, "a part of a scan is read here instead of at \
            its owner");
        let part = self.next_part();
        let positions = (0..).zip(part.units()).collect();
        let delivery = Delivery { is_inner: true, ..Delivery::default() };
        let parts = self.scanner.relayed(part, self.options.clone(), positions, Arc::clone(&self.meter), delivery);
        Ok(Source { stream: SourceStream::Here(parts), prefetched: None })
    }

    fn take_source(&mut self) -> Option<Source> {
        self.source.take().or_else(|| self.lease.take())
    }

    fn put(&mut self, source: Source) {
        if matches!(source.stream, SourceStream::Owner { .. }) && self.is_resumable() {
            self.lease.put(source);
        } else {
            self.source = Some(source);
        }
    }
}
