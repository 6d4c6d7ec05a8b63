//! The messages of a connection that has logged in. An idle connection holds no large buffer.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use pgwire::messages::response::{ErrorResponse, NoticeResponse};
use pgwire::messages::{DecodeContext, Message, PgWireFrontendMessage};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};

use super::failure::{Failure, LIMIT_EXCEEDED, PROTOCOL_VIOLATION, Result};
use crate::access::SecureStream;
use crate::flight::{RequestBudget, RequestBytes};

/// Maximum size of a client's message, which is the same as for a Flight request.
const MAX_MESSAGE_BYTES: usize = 16 << 20;
const READ_BYTES: usize = 4 << 10;
/// Maximum number of bytes read ahead while a message is handled, in order to detect a disconnect.
const AHEAD_BYTES: usize = 16 << 10;
/// Size at which the output buffer is flushed.
pub(super) const WRITE_BYTES: usize = 64 << 10;
/// Grace period when a connection closes. A client may close its write side and still wait for the result of a short statement.
const CLOSE_GRACE: Duration = Duration::from_secs(1);

pub(super) struct Reader {
    stream: ReadHalf<SecureStream>,
    buffer: BytesMut,
    /// The memory reservation of the last message, which is held until the next one is read.
    held: RequestBytes,
    /// Maximum time to wait for the rest of a partially received message.
    timeout: Duration,
}

pub(super) struct Writer {
    stream: WriteHalf<SecureStream>,
    /// The pending output. It holds only complete messages at every await point, so cancellation cannot corrupt the stream.
    pub(super) buffer: Vec<u8>,
    sent: usize,
    /// The length to which [`Self::retract`] truncates `buffer` to discard unsent messages. A flush resets it to `None`.
    mark: Option<usize>,
    timeout: Duration,
    /// Whether `client_min_messages` allows sending warnings for the current statement.
    pub(super) shows_warnings: bool,
}

pub(super) fn split(stream: SecureStream, budget: &Arc<RequestBudget>, timeout: Duration) -> (Reader, Writer) {
    let (input, output) = tokio::io::split(stream);
    let reader = Reader { stream: input, buffer: BytesMut::new(), held: RequestBytes::new(budget), timeout };
    (reader, Writer { stream: output, buffer: Vec::new(), sent: 0, mark: None, timeout, shows_warnings: true })
}

impl Reader {
    /// Reads the next message. The inner result is an error if its text is not valid UTF-8. This method is cancel safe.
    pub(super) async fn next(&mut self) -> Result<(PgWireFrontendMessage, Result<()>)> {
        if self.buffer.is_empty() {
            self.held.resize(0)?;
            self.buffer = BytesMut::with_capacity(READ_BYTES);
            self.read().await?;
        }
        let timed_out = |_| Failure::new(PROTOCOL_VIOLATION, "the rest of a message did not arrive").fatal();
        let length = tokio::time::timeout(self.timeout, self.read_message()).await.map_err(timed_out)??;
        let mut frame = self.buffer.split_to(length);
        // Validate the strings first, because the decoder replaces invalid UTF-8 and treats an unterminated string as empty.
        let texts = match frame[0] {
            b'Q' => 1,
            b'P' => 2,
            _ => 0,
        };
        let mut parts = frame[5..].splitn(texts + 1, |byte| *byte == 0);
        let is_text = parts.by_ref().take(texts).filter(|text| str::from_utf8(text).is_ok()).count() == texts;
        if parts.next().is_none_or(|rest| texts == 1 && !rest.is_empty()) {
            return Err(Failure::new(PROTOCOL_VIOLATION, "invalid string in message").fatal());
        }
        let mut context = DecodeContext::default();
        (context.awaiting_frontend_ssl, context.awaiting_frontend_startup) = (false, false);
        let message = PgWireFrontendMessage::decode(&mut frame, &context)?;
        let message = message.ok_or_else(|| Failure::new(PROTOCOL_VIOLATION, "invalid message").fatal())?;
        Ok((message, if is_text { Ok(()) } else { Err(not_utf8()) }))
    }

    /// Reads until the buffer holds a complete message, and returns that message's length.
    async fn read_message(&mut self) -> Result<usize> {
        while self.buffer.len() < 5 {
            self.read().await?;
        }
        let length = u32::from_be_bytes([self.buffer[1], self.buffer[2], self.buffer[3], self.buffer[4]]) as usize;
        if length < 4 || !b"QPBDECSHXdcf".contains(&self.buffer[0]) {
            return Err(Failure::new(PROTOCOL_VIOLATION, format!("invalid message of type {}", self.buffer[0])).fatal());
        }
        if length > MAX_MESSAGE_BYTES {
            return Err(Failure::new(
                LIMIT_EXCEEDED,
                format!("a message of {length} bytes; at most {MAX_MESSAGE_BYTES} are read"),
            )
            .fatal());
        }
        self.held.resize(length).map_err(|error| Failure::from(error).fatal())?;
        self.buffer.reserve((length + 1).saturating_sub(self.buffer.len()));
        while self.buffer.len() <= length {
            self.read().await?;
        }
        Ok(length + 1)
    }

    async fn read(&mut self) -> Result<()> {
        if self.buffer.len() == self.buffer.capacity() {
            self.buffer.reserve(READ_BYTES);
        }
        match self.stream.read_buf(&mut self.buffer).await? {
            0 => Err(std::io::Error::from(std::io::ErrorKind::UnexpectedEof).into()),
            _ => Ok(()),
        }
    }

    /// Completes when the client has disconnected.
    pub(super) async fn closed(&mut self) -> Failure {
        while self.buffer.len() < AHEAD_BYTES {
            if let Err(failure) = self.read().await {
                tokio::time::sleep(CLOSE_GRACE).await;
                return failure;
            }
        }
        std::future::pending().await
    }

    /// Ignores what the client still sends, for a moment. Closing with unread input would reset the connection, and lose the last error.
    pub(super) async fn linger(mut self) {
        self.buffer = BytesMut::new();
        drop(self.held);
        let _ = tokio::time::timeout(CLOSE_GRACE, tokio::io::copy(&mut self.stream, &mut tokio::io::sink())).await;
    }
}

pub(super) fn not_utf8() -> Failure {
    Failure::new("22021", "invalid byte sequence for encoding \"UTF8\"")
}

impl Writer {
    pub(super) fn send(&mut self, message: &impl Message) -> Result<()> {
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes)?;
        self.buffer.extend_from_slice(&bytes);
        Ok(())
    }

    pub(super) fn fail(&mut self, failure: &Failure) -> Result<()> {
        self.send(&ErrorResponse::new(failure.fields(if failure.is_fatal { "FATAL" } else { "ERROR" })))
    }

    pub(super) fn warn(&mut self, code: &'static str, message: &str) -> Result<()> {
        if !self.shows_warnings {
            return Ok(());
        }
        self.send(&NoticeResponse::new(Failure::new(code, message).fields("WARNING")))
    }

    /// Remembers the current end of the output buffer, so that [`Self::retract`] can discard the messages appended later.
    pub(super) fn set_mark(&mut self) {
        self.mark = Some(self.buffer.len());
    }

    pub(super) fn clear_mark(&mut self) {
        self.mark = None;
    }

    /// Discards the messages buffered since `set_mark`. Returns `false` if no mark is set, for example after a flush.
    pub(super) fn retract(&mut self) -> bool {
        self.mark.take().map(|mark| self.buffer.truncate(mark)).is_some()
    }

    pub(super) fn can_retract(&self) -> bool {
        self.mark.is_some()
    }

    pub(super) fn is_full(&self) -> bool {
        self.buffer.len() >= WRITE_BYTES
    }

    /// Writes all buffered output to the socket. This method is cancel safe.
    pub(super) async fn flush(&mut self) -> Result<()> {
        self.clear_mark();
        let timed_out = |_| std::io::Error::from(std::io::ErrorKind::TimedOut);
        while self.sent < self.buffer.len() {
            match tokio::time::timeout(self.timeout, self.stream.write(&self.buffer[self.sent..])).await.map_err(timed_out)?? {
                0 => return Err(std::io::Error::from(std::io::ErrorKind::WriteZero).into()),
                written => self.sent += written,
            }
        }
        self.buffer.clear();
        self.sent = 0;
        Ok(tokio::time::timeout(self.timeout, self.stream.flush()).await.map_err(timed_out)??)
    }

    pub(super) fn release_memory(&mut self) {
        self.buffer.shrink_to(READ_BYTES);
    }

    /// Sends a final error and closes the connection. It gives up after a short time if the client is not reading.
    pub(super) async fn close(mut self, failure: &Failure) {
        let _ = self.fail(failure);
        let _ = tokio::time::timeout(CLOSE_GRACE, self.flush()).await;
        let _ = tokio::time::timeout(CLOSE_GRACE, self.stream.shutdown()).await;
    }
}
