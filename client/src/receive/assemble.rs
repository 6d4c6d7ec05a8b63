//! Reassembles `FlightData` messages from the byte buffers (pieces) that a connection delivers. A piece may end anywhere in a
//! gRPC prefix or a field.

use arrow::buffer::{Buffer, MutableBuffer};
use bytes::{Buf as _, Bytes};
use flightcache_proto::{Error, ErrorKind, Result};

/// Alignment that the widest Arrow values need: 128-bit numbers and views.
const ALIGNMENT_BYTES: usize = 16;
/// Minimum size of a body that is used without a copy. A smaller body is copied even if it is aligned, because it would keep the
/// connection's whole read buffer alive.
const MIN_SHARED_BYTES: usize = 256 << 10;

/// One `arrow.flight.protocol.FlightData`, without its descriptor.
#[derive(Debug, Default)]
pub(crate) struct Message {
    /// IPC metadata.
    pub(crate) header: Bytes,
    pub(crate) app_metadata: Bytes,
    /// IPC body, aligned.
    pub(crate) body: Buffer,
}

/// Reassembles Flight messages from the byte buffers that a connection delivers. Each byte of a message body is copied at most
/// once.
#[derive(Debug)]
pub(super) struct Assembler {
    max_message_bytes: usize,
    /// Received bytes that are not parsed yet.
    piece: Bytes,
    /// Number of bytes of the current message that are not parsed yet.
    left: usize,
    state: ParseState,
    message: Message,
}

/// Where in a message the next byte belongs.
#[derive(Debug)]
enum ParseState {
    Prefix { bytes: [u8; 5], filled: usize },
    Key(Varint),
    Length(Field, Varint),
    Begin(Field, usize),
    Gather(Field, Vec<u8>, usize),
    Body(MutableBuffer, usize),
    SkipVarint(Varint),
    Skip(usize),
}

#[derive(Clone, Copy, Debug)]
enum Field {
    Header,
    AppMetadata,
    Body,
    Other,
}

#[derive(Clone, Copy, Debug, Default)]
struct Varint {
    value: u64,
    bits: u32,
}

impl Varint {
    /// Adds a byte, and returns the value if that byte was the last.
    fn push(&mut self, byte: u8) -> Result<Option<u64>> {
        // A varint has at most ten bytes, and only the lowest bit of the tenth fits into 64 bits.
        if self.bits == 63 && byte > 1 {
            return Err(malformed("a number has more than 64 bits"));
        }
        self.value |= u64::from(byte & 0x7f) << self.bits;
        self.bits += 7;
        Ok((byte & 0x80 == 0).then_some(self.value))
    }
}

impl Field {
    fn of(tag: u64) -> Self {
        match tag {
            2 => Self::Header,
            3 => Self::AppMetadata,
            1000 => Self::Body,
            _ => Self::Other,
        }
    }
}

pub(super) fn malformed(why: &str) -> Error {
    Error::internal(format!("the server's answer cannot be decoded: {why}"))
}

const START: ParseState = ParseState::Prefix { bytes: [0; 5], filled: 0 };
const NEXT_FIELD: ParseState = ParseState::Key(Varint { value: 0, bits: 0 });

impl Assembler {
    pub(super) fn new(max_message_bytes: usize) -> Self {
        Self { max_message_bytes, piece: Bytes::new(), left: 0, state: START, message: Message::default() }
    }

    /// Adds bytes received from the connection. Call this only after `next` has returned `None`, which means that all earlier
    /// bytes have been consumed.
    pub(super) fn push(&mut self, piece: Bytes) {
        debug_assert!(self.piece.is_empty(), "the previous piece still has unread messages");
        self.piece = piece;
    }

    /// Returns whether all received bytes belong to messages that have been returned.
    pub(super) fn is_complete(&self) -> bool {
        self.piece.is_empty() && matches!(self.state, ParseState::Prefix { filled: 0, .. })
    }

    /// Returns the next message, or `None` if more bytes are needed. The assembler is unusable after an error.
    pub(super) fn next(&mut self) -> Result<Option<Message>> {
        loop {
            if matches!(self.state, ParseState::Key(Varint { bits: 0, .. })) && self.left == 0 {
                self.state = START;
                return Ok(Some(std::mem::take(&mut self.message)));
            }
            if self.left == 0 && matches!(self.state, ParseState::Key(_) | ParseState::Length(..) | ParseState::SkipVarint(_)) {
                return Err(malformed("a field is cut off"));
            }
            let needs_none = matches!(
                self.state,
                ParseState::Begin(_, 0) | ParseState::Gather(_, _, 0) | ParseState::Body(_, 0) | ParseState::Skip(0)
            );
            if self.piece.is_empty() && !needs_none {
                return Ok(None);
            }
            self.state = match std::mem::replace(&mut self.state, START) {
                ParseState::Prefix { mut bytes, filled } => {
                    let count = self.piece.len().min(bytes.len() - filled);
                    self.piece.copy_to_slice(&mut bytes[filled..filled + count]);
                    if filled + count < bytes.len() {
                        ParseState::Prefix { bytes, filled: filled + count }
                    } else {
                        self.left = self.length(bytes)?;
                        NEXT_FIELD
                    }
                }
                ParseState::Key(mut varint) => match varint.push(self.byte())? {
                    None => ParseState::Key(varint),
                    Some(key) => self.field(key)?,
                },
                ParseState::Length(field, mut varint) => match varint.push(self.byte())? {
                    None => ParseState::Length(field, varint),
                    Some(length) => ParseState::Begin(field, self.claim(length)?),
                },
                ParseState::Begin(field, length) => self.begin(field, length),
                ParseState::Gather(field, mut bytes, rest) => {
                    let part = self.take(rest);
                    bytes.extend_from_slice(&part);
                    if part.len() < rest {
                        ParseState::Gather(field, bytes, rest - part.len())
                    } else {
                        self.set(field, bytes.into())
                    }
                }
                ParseState::Body(mut bytes, rest) => {
                    let part = self.take(rest);
                    bytes.extend_from_slice(&part);
                    if part.len() < rest {
                        ParseState::Body(bytes, rest - part.len())
                    } else {
                        self.message.body = bytes.into();
                        NEXT_FIELD
                    }
                }
                ParseState::SkipVarint(mut varint) => match varint.push(self.byte())? {
                    None => ParseState::SkipVarint(varint),
                    Some(_) => NEXT_FIELD,
                },
                ParseState::Skip(rest) => {
                    let skipped = self.take(rest).len();
                    if skipped < rest { ParseState::Skip(rest - skipped) } else { NEXT_FIELD }
                }
            };
        }
    }

    /// Returns the length in a message's gRPC prefix. The length is checked before any memory is allocated for the message.
    fn length(&self, [flag, length @ ..]: [u8; 5]) -> Result<usize> {
        match flag {
            0 => {}
            1 => return Err(Error::new(ErrorKind::Unsupported, "the server's answer is compressed, which was not asked for")),
            _ => return Err(malformed("it is not gRPC")),
        }
        let length = u32::from_be_bytes(length) as usize;
        if length > self.max_message_bytes {
            let message =
                format!("the server sent a message of {length} bytes, more than the {} allowed", self.max_message_bytes);
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        Ok(length)
    }

    /// Returns the parser state that follows a field's key.
    fn field(&self, key: u64) -> Result<ParseState> {
        let (tag, wire_type) = (key >> 3, key & 7);
        if tag == 0 || key > u64::from(u32::MAX) {
            return Err(malformed("a field has an impossible number"));
        }
        match (Field::of(tag), wire_type) {
            (field, 2) => Ok(ParseState::Length(field, Varint::default())),
            (Field::Other, 0) => Ok(ParseState::SkipVarint(Varint::default())),
            (Field::Other, 1) => Ok(ParseState::Skip(self.claim(8)?)),
            (Field::Other, 5) => Ok(ParseState::Skip(self.claim(4)?)),
            _ => Err(malformed("a field has another type than it should")),
        }
    }

    /// Returns `length` if the rest of the message has room for a value of that length, and fails otherwise.
    fn claim(&self, length: u64) -> Result<usize> {
        let length = usize::try_from(length).ok().filter(|length| *length <= self.left);
        length.ok_or_else(|| malformed("a field is longer than its message"))
    }

    /// Starts to read a field's value, once its first byte has arrived.
    fn begin(&mut self, field: Field, length: usize) -> ParseState {
        let is_whole = self.piece.len() >= length;
        match field {
            Field::Other => ParseState::Skip(length),
            Field::Header | Field::AppMetadata if is_whole => {
                let bytes = self.take(length);
                self.set(field, bytes)
            }
            Field::Header | Field::AppMetadata => ParseState::Gather(field, Vec::with_capacity(length), length),
            Field::Body
                if is_whole && length >= MIN_SHARED_BYTES && self.piece.as_ptr().addr().is_multiple_of(ALIGNMENT_BYTES) =>
            {
                self.message.body = self.take(length).into();
                NEXT_FIELD
            }
            Field::Body => ParseState::Body(MutableBuffer::with_capacity(length), length),
        }
    }

    fn set(&mut self, field: Field, bytes: Bytes) -> ParseState {
        if matches!(field, Field::Header) {
            self.message.header = bytes;
        } else {
            self.message.app_metadata = bytes;
        }
        NEXT_FIELD
    }

    /// Takes up to `count` bytes from the input buffer. The message must have at least `count` bytes left.
    fn take(&mut self, count: usize) -> Bytes {
        let part = self.piece.split_to(count.min(self.piece.len()));
        self.left -= part.len();
        part
    }

    /// Takes the next byte. Both the input buffer and the message must have a byte left.
    fn byte(&mut self) -> u8 {
        self.left -= 1;
        self.piece.get_u8()
    }
}
