//! Handles one client message of a `DoExchange` stream. A message may register or remove templates (reusable scan parameters),
//! request rows or scans, and cancel scans.

use std::sync::Arc;

use arrow_flight::FlightData;
use flightcache_base::caller::STARTED;
use flightcache_proto::exchange::{ExchangeFormat, ExchangeRequests, MAX_TEMPLATES, RowReads, TaggedTicket};
use flightcache_proto::{Error, ErrorKind, Result, Ticket};

use super::super::request_memory::parsed_bytes;
use super::row_reads::Template;
use super::scans::ScanSource;
use super::{AUDITED_AS, Exchange};

/// Maximum number of URLs in one line of the audit log.
const MAX_AUDITED_URLS: usize = 64;

impl Exchange {
    pub(super) fn accept(&mut self, data: &FlightData) -> Result<()> {
        let format = match (self.answers.format(), &data.flight_descriptor) {
            (Some(format), _) => format,
            (None, Some(descriptor)) => {
                let format = ExchangeFormat::of_command(&descriptor.cmd)?;
                self.answers.set_format(format);
                format
            }
            (None, None) => return Err(Error::invalid("exchange: the first message has no descriptor")),
        };
        // Ignore messages without app metadata. A client may send a schema message even though it has no batches to send.
        if data.app_metadata.is_empty() {
            return Ok(());
        }
        self.request = self.request.next(AUDITED_AS)?;
        let requests = ExchangeRequests::parse(format, &data.app_metadata)?;
        requests.check_count()?;
        let ExchangeRequests { open, rows, scans, cancel, close } = requests;
        for open in open {
            let template = Template::new(open.scan, &self.template_budget)?;
            self.note_url(&template.reader.request().url);
            self.templates.insert(open.template, Arc::new(template));
        }
        if self.templates.len() > MAX_TEMPLATES {
            return Err(Error::new(ErrorKind::ResourceExhausted, format!("exchange: more than {MAX_TEMPLATES} templates")));
        }
        self.answers.expect(rows.iter().map(|reads| reads.tags.len()).sum::<usize>() + scans.len());
        for reads in rows {
            self.accept_row_reads(reads);
        }
        for scan in scans {
            self.accept_scan(&scan)?;
        }
        for tag in cancel {
            // A scan that is not in the queue has finished, and already has its response.
            if self.scans.cancel(tag) {
                self.answers.fail(vec![tag], &Error::new(ErrorKind::Cancelled, "cancelled"));
            }
        }
        for template in close {
            self.templates.remove(&template);
        }
        Ok(())
    }

    fn accept_row_reads(&mut self, reads: RowReads) {
        if let Some(template) = self.templates.get(&reads.template) {
            self.row_reads.push(template, reads);
        } else {
            let error = Error::invalid(format!("exchange: template {} is not open", reads.template));
            self.answers.fail(reads.tags, &error);
        }
    }

    fn accept_scan(&mut self, scan: &TaggedTicket) -> Result<()> {
        let TaggedTicket { tag, ticket } = scan;
        if self.scans.has(*tag) {
            return Err(Error::invalid(format!("exchange: tag {tag} belongs to a scan under way")));
        }
        let ticket = Ticket::parse(ticket);
        let ticket_bytes = ticket.as_ref().map_or(0, |ticket| parsed_bytes(ticket.request()));
        if let Ok(ticket) = &ticket {
            self.note_url(&ticket.request().url);
        }
        if let Some(scan) = self.queued_scan(*tag, ScanSource::Ticket(Box::new(ticket)), ticket_bytes) {
            self.scans.push(scan);
        }
        Ok(())
    }

    /// Writes an audit line the first time that `url` is requested, before any of its rows are sent. After every
    /// `MAX_AUDITED_URLS` distinct URLs, this also writes a summary line with totals.
    fn note_url(&mut self, url: &str) {
        if self.urls.contains(url) {
            return;
        }
        if self.urls.len() == MAX_AUDITED_URLS {
            self.audit("goes on");
        }
        self.request.caller.audit(AUDITED_AS, url, 0, 0, STARTED);
        self.urls.insert(url.to_owned());
    }
}
