//! Additional options in the ticket of a partial scan, and the control messages (notes) that the node that owns the data sends
//! to the node that forwards its rows.
//!
//! `relay.proto` describes the messages.

use prost::Message as _;

use crate::error::{Error, ErrorKind, Result};
use crate::pb;
pub use crate::pb::note::Kind as Note;
pub use crate::pb::{
    ByteRange, FirstRows, RelayOptions, ResultCopy, ShareOptions, SortKey, SortedRow, StoreDemand, TopRequest, TopRows,
    WantedResults,
};
use crate::ticket::Ticket;

/// The newest version of [`ShareOptions`].
pub const VERSION: u32 = 1;

/// The first bytes of the `data_header` of a message whose body is a [`Note`].
pub const NOTE_HEADER: &[u8] = b"FCNT";

impl ShareOptions {
    /// Creates options of the current version.
    pub fn new(top: Option<TopRequest>, relay: Option<RelayOptions>) -> Self {
        Self { version: VERSION, top, relay }
    }

    /// Returns the options in the bytes of a ticket, or `None` if the ticket has none.
    pub fn of_ticket(bytes: &[u8]) -> Result<Option<Self>> {
        if bytes.first() == Some(&b'{') {
            return Ok(None);
        }
        let extension =
            pb::TicketExtension::decode(bytes).map_err(|e| Error::invalid(format!("ticket: its options cannot be read: {e}")))?;
        match extension.options {
            Some(Self { version, .. }) if version != VERSION => Err(Error::new(
                ErrorKind::Unsupported,
                format!("ticket: its options have version {version}, but this server reads version {VERSION}"),
            )),
            options => Ok(options),
        }
    }

    /// Encodes `ticket`, followed by these options.
    pub fn encode_with(self, ticket: &Ticket) -> Vec<u8> {
        let mut bytes = ticket.encode();
        bytes.extend(pb::TicketExtension { options: Some(self) }.encode_to_vec());
        bytes
    }
}

impl Note {
    /// Parses the body of a message whose header begins with [`NOTE_HEADER`].
    pub fn parse(bytes: &[u8]) -> Result<Self> {
        let note = pb::Note::decode(bytes).ok().and_then(|note| note.kind);
        note.ok_or_else(|| Error::internal("a note in an owner's response cannot be read"))
    }

    /// Encodes the note as the body of a message.
    pub fn into_bytes(self) -> Vec<u8> {
        pb::Note { kind: Some(self) }.encode_to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ScanRequest;

    #[test]
    fn the_recorded_options_are_read_and_written() {
        let recorded = include_bytes!("../../ci/released/options-1/top.ticket");
        let key = SortKey { column: "id".to_owned(), descending: true, nulls_first: false };
        let options = ShareOptions::new(Some(TopRequest { keys: vec![key], rows: 2 }), None);
        assert_eq!(ShareOptions::of_ticket(recorded).unwrap(), Some(options.clone()));
        assert_eq!(options.encode_with(&Ticket::parse(recorded).unwrap()), recorded);
    }

    #[test]
    fn options_leave_their_ticket_as_it_is() {
        let ticket = Ticket::Scan(ScanRequest::new("s3://lake/t/"));
        let options = ShareOptions::new(Some(TopRequest { keys: Vec::new(), rows: 3 }), None);
        let bytes = options.clone().encode_with(&ticket);
        assert_eq!(Ticket::parse(&bytes).unwrap(), ticket);
        assert_eq!(ShareOptions::of_ticket(&bytes).unwrap(), Some(options.clone()));
        assert_eq!(ShareOptions::of_ticket(&ticket.encode()).unwrap(), None);
        let later = ShareOptions { version: VERSION + 1, ..options }.encode_with(&ticket);
        assert_eq!(ShareOptions::of_ticket(&later).unwrap_err().kind, ErrorKind::Unsupported);
    }
}
