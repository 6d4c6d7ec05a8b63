//! Serves tickets that carry options: a client's top-k request, or a request from another node that forwards the rows to its
//! own client.
//!
//! A response to another node starts with the cached results that the node wants to copy (`copies.rs`). The rows follow, with a
//! control message before each row group. A top-k response has a single control message before all rows. `owners.rs` reads
//! these responses.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::top::Top;
use flightcache_proto::relay::{Note, ShareOptions};
use flightcache_proto::{Error, Result, Ticket};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _, TryStreamExt as _};

use super::top::relayed_top_rows;
use super::unit_reader::UnitReader;
use super::{AnswerPart, Delivery, ReadAt, ScanEvent, Scanner};
use crate::plan::{ScanPlan, Unit};

/// A part of the response to a ticket.
pub enum ResponsePart {
    Answer(AnswerPart),
    /// A message for the node that relays the response.
    Note(Note),
}

type ResponseParts = BoxStream<'static, Result<ResponsePart>>;

impl Scanner {
    /// Like [`Scanner::execute`], for a ticket that may have options, and a client that also accepts chunk sets of at most
    /// `max_set_bytes`. The batches may be slices of cached arrays.
    pub fn respond(
        self: &Arc<Self>,
        plan: Arc<ScanPlan>,
        (ticket, options): (&Ticket, Option<ShareOptions>),
        caller: &Caller,
        meter: Arc<ScanMeter>,
        max_set_bytes: u64,
        read_at: ReadAt,
    ) -> Result<ResponseParts> {
        let delivery = Delivery { max_set_bytes, takes_slices: true, ..Delivery::default() };
        Ok(match options {
            Some(options) if options.relay.is_some() => {
                caller.check_server()?;
                let positions = plan.positions_in(ticket);
                let positions = positions.ok_or_else(|| Error::invalid("ticket: a relayed share must name its row groups"))?;
                self.relayed(plan, options, positions, meter, delivery)
            }
            // The client picked this server because it owns the first row group. Other row groups may belong to other nodes,
            // and are read there.
            Some(ShareOptions { top: Some(top), .. }) => {
                let rows = self.top_rows(plan, Arc::new(Top::from_request(top)), Arc::clone(&meter));
                meter_top_rows(rows.map_ok(|batch| ResponsePart::Answer(AnswerPart::Batch(batch))), meter, delivery)
            }
            _ => self.deliver(plan, meter, delivery, read_at).map(|event| event?.into_part().map(ResponsePart::Answer)).boxed(),
        })
    }

    /// Reads all row groups of `plan` locally, on behalf of another node. `positions` pairs each row group with its index in
    /// that node's ticket.
    pub(super) fn relayed(
        self: &Arc<Self>,
        plan: Arc<ScanPlan>,
        options: ShareOptions,
        positions: Vec<(u32, Unit)>,
        meter: Arc<ScanMeter>,
        delivery: Delivery,
    ) -> ResponseParts {
        let relay = options.relay.unwrap_or_default();
        let copies = self.copies.copies(&plan, &relay, &positions, meter.number());
        let copies = stream::iter(copies).map(|copy| Ok(ResponsePart::Note(Note::Copy(copy))));
        if let Some(top) = options.top {
            let rows = relayed_top_rows(
                UnitReader::new(Arc::clone(self), plan, Arc::clone(&meter)),
                Top::from_request(top),
                relay,
                positions,
            );
            return meter_top_rows(copies.chain(rows), meter, delivery);
        }
        let positions: HashMap<_, u32> = positions.into_iter().map(|(position, unit)| (unit, position)).collect();
        let events = self.deliver(plan, meter, Delivery { reports_units: relay.reports_progress, ..delivery }, ReadAt::Here);
        let parts = events.map_ok(move |event| match event {
            ScanEvent::Part(part) => ResponsePart::Answer(part),
            ScanEvent::Unit(unit) => ResponsePart::Note(Note::Progress(positions.get(&unit).copied().unwrap_or_default())),
        });
        copies.chain(parts).boxed()
    }
}

/// Counts the top rows of a response in `meter`, as [`Scanner::deliver`] counts other rows.
fn meter_top_rows(
    parts: impl Stream<Item = Result<ResponsePart>> + Send + 'static,
    meter: Arc<ScanMeter>,
    delivery: Delivery,
) -> ResponseParts {
    let count = move |part: &ResponsePart| {
        if let ResponsePart::Answer(AnswerPart::Batch(batch)) = part
            && !delivery.is_inner
        {
            meter.rows.fetch_add(batch.rows.num_rows() as u64, Ordering::Relaxed);
        }
    };
    parts.inspect_ok(count).boxed()
}
