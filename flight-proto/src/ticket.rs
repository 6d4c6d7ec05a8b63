//! Tickets: what `DoGet` takes.

use prost::Message as _;

use crate::error::{Error, Result};
use crate::pb;
use crate::scan::ScanRequest;

/// The argument of Flight's `DoGet`. It describes either a whole scan, or the part of a scan that one Flight endpoint returns.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Ticket {
    /// A whole scan, returned in a single response.
    Scan(ScanRequest),
    /// The part of a scan that one Flight endpoint returns.
    Share(Share),
}

/// The part of a scan that one Flight endpoint returns: selected row groups of one or more objects.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Share {
    /// The request for the whole scan, of which this ticket reads one part.
    pub scan: ScanRequest,
    /// The parts to read, in order.
    pub objects: Vec<ObjectShare>,
    /// Epoch of the slot map with which this part of the scan was planned.
    pub epoch: u64,
    /// The Arrow schema of the columns that the scan uses, as an encapsulated IPC message. It is set only if the schema cannot
    /// be derived from the objects in this ticket.
    pub schema: Option<Vec<u8>>,
    /// A fingerprint of the response's schema, which detects an object that was overwritten with another schema. It is zero if
    /// the reader checks the schema itself.
    pub schema_hash: u64,
    /// The time at which the scan was planned, in microseconds since 1970. It is the value of `now()` in the scan's filter.
    pub asked_at_us: i64,
}

/// The row groups of one object that a partial scan reads.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ObjectShare {
    /// The object's canonical URL.
    pub url: String,
    /// The object version that the scan was planned on, as text, or `None` if the object has no version.
    pub version: Option<String>,
    /// The row groups to read. `None` reads the whole object, and then a newer version of the object may be read instead.
    pub row_groups: Option<Vec<u32>>,
}

impl Ticket {
    /// Returns the scan that the ticket reads, in whole or in part.
    pub fn request(&self) -> &ScanRequest {
        match self {
            Self::Scan(request) => request,
            Self::Share(share) => &share.scan,
        }
    }

    /// Reads a JSON scan when the bytes start with `{`, otherwise the opaque form [`Ticket::encode`] makes.
    pub fn parse(bytes: &[u8]) -> Result<Self> {
        if bytes.first() == Some(&b'{') {
            return ScanRequest::parse(bytes).map(Self::Scan);
        }
        let message = pb::Ticket::decode(bytes).map_err(|e| Error::invalid(format!("ticket cannot be read: {e}")))?;
        match message.kind {
            Some(pb::ticket::Kind::Scan(scan)) => Ok(Self::Scan(scan.try_into()?)),
            Some(pb::ticket::Kind::Share(share)) => {
                let scan = share.scan.ok_or_else(|| Error::invalid("ticket: a share without its scan"))?;
                let objects = share.objects.into_iter().map(|object| ObjectShare {
                    url: object.url,
                    version: (!object.version.is_empty()).then_some(object.version),
                    row_groups: (!object.whole).then_some(object.row_groups),
                });
                Ok(Self::Share(Share {
                    scan: scan.try_into()?,
                    objects: objects.collect(),
                    epoch: share.epoch,
                    schema: (!share.schema.is_empty()).then_some(share.schema),
                    schema_hash: share.schema_hash,
                    asked_at_us: share.asked_at_us,
                }))
            }
            None => Err(Error::invalid("ticket is empty")),
        }
    }

    /// Encodes the ticket in its opaque form, which never starts with `{`.
    pub fn encode(&self) -> Vec<u8> {
        let kind = match self.clone() {
            Self::Scan(scan) => pb::ticket::Kind::Scan(scan.into()),
            Self::Share(share) => pb::ticket::Kind::Share(pb::Share {
                scan: Some(share.scan.into()),
                objects: share
                    .objects
                    .into_iter()
                    .map(|object| pb::ObjectShare {
                        url: object.url,
                        version: object.version.unwrap_or_default(),
                        whole: object.row_groups.is_none(),
                        row_groups: object.row_groups.unwrap_or_default(),
                    })
                    .collect(),
                epoch: share.epoch,
                schema: share.schema.unwrap_or_default(),
                schema_hash: share.schema_hash,
                asked_at_us: share.asked_at_us,
            }),
        };
        pb::Ticket { kind: Some(kind) }.encode_to_vec()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn shares_round_trip(
            objects in proptest::collection::vec(
                ("[a-z]{1,9}", proptest::option::of("[a-z]{1,9}"), proptest::option::of(proptest::collection::vec(any::<u32>(), 0..5))),
                0..4,
            ),
            epoch in any::<u64>(),
            asked_at_us in any::<i64>(),
        ) {
            let objects = objects.into_iter().map(|(url, version, row_groups)| ObjectShare { url, version, row_groups }).collect();
            let ticket = Ticket::Share(Share { scan: ScanRequest::new("s3://b/k/"), objects, epoch, schema: None, schema_hash: epoch, asked_at_us });
            let bytes = ticket.encode();
            prop_assert_ne!(bytes.first(), Some(&b'{'));
            prop_assert_eq!(Ticket::parse(&bytes).unwrap(), ticket);
        }

        #[test]
        fn any_bytes_parse_or_fail_typed(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = Ticket::parse(&bytes);
        }
    }
}
