//! The OpenTelemetry trace context of a request.

use std::fmt;
use std::num::{NonZeroU64, NonZeroU128};
use std::str::FromStr;

use crate::error::{Error, Result};

/// Header of a request that belongs to a trace: a [`SpanContext`].
pub const TRACEPARENT_HEADER: &str = "traceparent";

/// A span of a trace: the step that a request is a part of. As text, it is [W3C's `traceparent`].
///
/// ```
/// let span: flightcache_proto::SpanContext = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".parse()?;
/// assert!(span.is_sampled);
/// # Ok::<_, flightcache_proto::Error>(())
/// ```
///
/// [W3C's `traceparent`]: https://www.w3.org/TR/trace-context/#traceparent-header
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpanContext {
    /// The id of the trace, which all work for one user request shares.
    pub trace_id: NonZeroU128,
    /// The id of this span.
    pub span_id: NonZeroU64,
    /// Whether the spans of this trace are exported, as decided by the process that started the trace.
    pub is_sampled: bool,
}

impl fmt::Display for SpanContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { trace_id, span_id, is_sampled } = self;
        write!(f, "00-{:032x}-{:016x}-{:02x}", trace_id.get(), span_id.get(), u8::from(*is_sampled))
    }
}

impl FromStr for SpanContext {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        parse(text).ok_or_else(|| Error::invalid("a traceparent is like 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"))
    }
}

fn parse(text: &str) -> Option<SpanContext> {
    let mut fields = text.splitn(5, '-');
    let mut hex = |digits: usize| {
        let field = fields.next()?;
        let is_hex = field.len() == digits && field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if is_hex { u128::from_str_radix(field, 16).ok() } else { None }
    };
    let (version, trace_id, span_id, flags) = (hex(2)?, hex(32)?, hex(16)?, hex(2)?);
    // Later versions may have more fields. Version 255 is invalid.
    if version == 0xff || version == 0 && fields.next().is_some() {
        return None;
    }
    Some(SpanContext {
        trace_id: NonZeroU128::new(trace_id)?,
        span_id: NonZeroU64::new(span_id as u64)?,
        is_sampled: flags & 1 == 1,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_parsed_is_displayed() {
        for text in
            ["00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01", "00-00000000000000000000000000000001-0000000000000001-00"]
        {
            assert_eq!(text.parse::<SpanContext>().unwrap().to_string(), text);
        }
        let later = "01-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-03-more-to-come";
        let expected = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        assert_eq!(later.parse::<SpanContext>().unwrap().to_string(), expected);
    }

    #[test]
    fn other_texts_are_refused() {
        for text in [
            "",
            "00",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-more",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "00-+bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-f067aa0ba902b7-01",
        ] {
            assert!(text.parse::<SpanContext>().is_err(), "{text}");
        }
    }
}
