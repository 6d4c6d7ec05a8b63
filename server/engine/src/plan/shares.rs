//! Splits a scan into parts, called *shares*, that clients can read concurrently from several servers.

use arrow::datatypes::Schema;
use flightcache_datafusion::predicate::TypedPredicate;
use flightcache_proto::layout::{LayoutHeader, LayoutObject, LayoutRowGroup};
use flightcache_proto::{ObjectShare, Part, ScanRequest, Share, Slot, SlotMap, Ticket, aggregation};
use xxhash_rust::xxh3::Xxh3Default;

use super::scan_plan::{ObjectPlan, RowGroupPlan, ScanPlan, Unit};

/// Maximum number of objects in the ticket for one part of a scan. The limit keeps tickets small.
pub(crate) const MAX_SHARE_OBJECTS: usize = 4_096;
/// Maximum total size in bytes of a scan's Flight endpoints when the scan is split by owning node. All endpoints are sent in
/// one message, and clients accept at most 4 MiB.
const MAX_SHARES_BYTES: usize = 2 << 20;
/// Estimated bytes of one Flight endpoint of a scan, apart from the request, the schema, the object's URL and the owners'
/// locations.
const SHARE_BYTES: usize = 400;

impl ScanPlan {
    /// Splits the scan into consecutive parts, called *shares*. Each share is returned with a hash slot, and should be read
    /// from the nodes that own that slot.
    ///
    /// 1. A share ends once its row groups take about `target_bytes` as Arrow, or more if there would be more than `max_shares`.
    /// 2. A share also ends where the next row group has other owners, unless there would be too many shares for one message.
    /// 3. A scan with a limit or with row numbers is not cut, because only a single reader can stop at the limit or keep the
    ///    order.
    pub fn shares(&self, map: &SlotMap, target_bytes: u64, max_shares: u64) -> Vec<(Ticket, Slot)> {
        let target = target_bytes.max(self.estimated_bytes() / max_shares.max(1) + 1);
        let is_whole = self.request.limit.is_some() || self.request.rows.is_some();
        let empty =
            Share { epoch: map.epoch(), schema_hash: answer_hash(&self.request, &self.schema), ..self.share_of(Vec::new()) };
        let is_cut_by_owner = self.may_cut_by_owner(map, empty.schema.as_ref().map_or(0, Vec::len));
        let new_share = |slot: Slot| (empty.clone(), slot);
        let mut shares: Vec<(Share, Slot)> = Vec::new();
        let mut filled_bytes = 0;
        for object in &self.objects {
            let url = object.footer.object.url();
            // Whether this object has yet to be added to the ticket that is being built.
            let mut is_new = true;
            for group in &object.row_groups {
                let slot = Slot::of(url, Part::RowGroup(group.number));
                let is_full = |(share, of): &(Share, Slot)| {
                    let has_other_owners = || is_cut_by_owner && map.owner_indexes(*of) != map.owner_indexes(slot);
                    !is_whole && (filled_bytes >= target || share.objects.len() >= MAX_SHARE_OBJECTS || has_other_owners())
                };
                if shares.last().is_none_or(is_full) {
                    shares.push(new_share(slot));
                    filled_bytes = 0;
                    is_new = true;
                }
                filled_bytes += group.decoded_bytes.max(1);
                let Some((share, _)) = shares.last_mut() else { continue };
                match share.objects.last_mut() {
                    Some(part) if !is_new => part.row_groups.get_or_insert_default().push(group.number),
                    _ => share.objects.push(object.share(vec![group.number])),
                }
                is_new = false;
            }
            // If a ticket covers all row groups of an object, omit the row group numbers, so that the ticket stays valid if the
            // object is overwritten.
            let last = shares.last_mut().and_then(|(share, _)| share.objects.last_mut());
            let is_all = |numbers: &Vec<u32>| numbers.iter().copied().eq(object.row_groups.iter().map(|group| group.number));
            if let Some(part) = last.filter(|part| part.row_groups.as_ref().is_some_and(is_all) && part.url == url)
                && object.whole
            {
                part.row_groups = None;
            }
        }
        // Return one ticket even if the scan has no row groups, so that the client still receives the schema.
        if let (true, Some(object)) = (shares.is_empty(), self.objects.first()) {
            let (mut share, slot) = new_share(Slot::of(object.footer.object.url(), Part::Footer));
            let row_groups = (!object.whole || !object.row_groups.is_empty()).then(Vec::new);
            share.objects.push(ObjectShare { row_groups, ..object.share(Vec::new()) });
            shares.push((share, slot));
        }
        if shares.is_empty() {
            return vec![(Ticket::Scan(self.encoded_request()), Slot::of(&self.request.url, Part::Footer))];
        }
        // A scan that was not split may have more objects than a ticket can list. In that case, use the original request as the
        // ticket.
        let ticket = |share: Share| {
            if share.objects.len() > MAX_SHARE_OBJECTS { Ticket::Scan(self.encoded_request()) } else { Ticket::Share(share) }
        };
        shares.into_iter().map(|(share, slot)| (ticket(share), slot)).collect()
    }

    /// Returns the row groups of the scan, for a client that splits the scan into parts itself. `schema` is the plan's schema
    /// as Flight serializes it.
    pub fn layout(&self, schema: Vec<u8>) -> (LayoutHeader, Vec<LayoutObject>) {
        let mut share = Share { schema_hash: answer_hash(&self.request, &self.schema), ..self.share_of(Vec::new()) };
        // Only a filter uses the request time. Without a filter, clear the time, so that responses for the same snapshot are
        // identical.
        if self.predicate.is_none() {
            share.asked_at_us = 0;
        }
        let header = LayoutHeader { ticket: Ticket::Share(share).encode(), schema, pinned: self.snapshot.header.pinned.clone() };
        let row_group =
            |group: &RowGroupPlan| LayoutRowGroup { number: group.number, rows: group.rows, bytes: group.decoded_bytes };
        let object = |object: &ObjectPlan| {
            let ObjectShare { url, version, .. } = object.share(Vec::new());
            LayoutObject { url, version, row_groups: object.row_groups.iter().map(row_group).collect() }
        };
        (header, self.objects.iter().filter(|object| !object.row_groups.is_empty()).map(object).collect())
    }

    /// Returns a ticket that requests all row groups of this plan from another server, on behalf of this server's user.
    ///
    /// The ticket has no schema hash, because the reader checks the response's schema itself.
    pub(crate) fn relayed_ticket(&self) -> Ticket {
        let objects =
            self.objects.iter().map(|object| object.share(object.row_groups.iter().map(|group| group.number).collect()));
        let mut share = self.share_of(objects.collect());
        share.scan.compression = None;
        Ticket::Share(share)
    }

    /// Returns each planned row group with its index in the list of row groups in `ticket`. Indexes have gaps where row groups
    /// were pruned. Returns `None` unless the ticket lists all of the plan's row groups.
    pub(crate) fn positions_in(&self, ticket: &Ticket) -> Option<Vec<(u32, Unit)>> {
        let Ticket::Share(share) = ticket else { return None };
        let named = share.objects.iter().flat_map(|object| object.row_groups.iter().flatten().map(move |group| (object, *group)));
        let mut named = (0..).zip(named);
        let with_position = |unit: Unit| {
            let url = self.objects[unit.object].footer.object.url();
            named.find(|(_, (object, group))| *group == unit.row_group && object.url == url).map(|(position, _)| (position, unit))
        };
        self.units().map(with_position).collect()
    }

    /// Returns the ticket for the part of the scan that reads `objects`. It names the table by its canonical URL, and carries
    /// the snapshot's schema and id.
    pub(crate) fn share_of(&self, objects: Vec<ObjectShare>) -> Share {
        let url = self.snapshot.definition.as_ref().map_or(self.request.url.as_str(), |table| table.url()).to_owned();
        Share {
            scan: ScanRequest { url, ..self.encoded_request() },
            objects,
            epoch: 0,
            schema: (!self.snapshot.is_one_object).then(|| self.snapshot.ticket_schema().to_vec()),
            schema_hash: 0,
            asked_at_us: self.asked_at_us,
        }
    }

    pub fn typed_predicate(&self) -> Option<&TypedPredicate> {
        self.typed.as_deref()
    }

    /// Returns the plan's request as it is sent in a ticket, with a typed predicate serialized.
    pub(super) fn encoded_request(&self) -> ScanRequest {
        TypedPredicate::encode_into(self.typed_predicate(), self.request.clone())
    }

    /// Returns whether the scan can be split by owning node. In the worst case that produces one ticket per row group, and all
    /// tickets must fit in one message.
    fn may_cut_by_owner(&self, map: &SlotMap, schema_bytes: usize) -> bool {
        let location_bytes = map.nodes().iter().map(|node| node.uri.as_ref().map_or(0, String::len)).max().unwrap_or(0);
        let owners = map.ranges().iter().map(|range| range.owners.len()).max().unwrap_or(0);
        let share_bytes = SHARE_BYTES + self.request.to_protobuf().len() + schema_bytes + location_bytes * owners;
        let of_object = |object: &ObjectPlan| (share_bytes + object.footer.object.url().len()) * object.row_groups.len();
        map.ranges().len() > 1 && self.objects.iter().map(of_object).sum::<usize>() <= MAX_SHARES_BYTES
    }
}

impl ObjectPlan {
    /// Builds the ticket entry that selects `row_groups` of this object.
    pub(super) fn share(&self, row_groups: Vec<u32>) -> ObjectShare {
        ObjectShare {
            url: self.footer.object.url().to_owned(),
            version: self.footer.version().map(ToString::to_string),
            row_groups: Some(row_groups),
        }
    }
}

/// Returns a hash that identifies the response's format. It hashes the request's aggregation if there is one, and `schema`
/// otherwise.
pub(crate) fn answer_hash(request: &ScanRequest, schema: &Schema) -> u64 {
    request.aggregation.as_deref().map_or_else(|| schema_hash(schema), aggregation::schema_hash)
}

/// Returns a hash of the fields' names, types and nullability.
pub(crate) fn schema_hash(schema: &Schema) -> u64 {
    let mut hasher = Xxh3Default::new();
    for field in schema.fields() {
        hasher.update(format!("{:?} {} {};", field.name(), field.data_type(), field.is_nullable()).as_bytes());
    }
    hasher.digest()
}
