//! Unsigned integers in the narrowest type that holds them.

/// Offsets from a base value, stored in the narrowest unsigned type that holds `max - base`.
#[derive(Clone, Debug)]
pub enum Offsets {
    /// Offsets below 2<sup>8</sup>.
    U8(Vec<u8>),
    /// Offsets below 2<sup>16</sup>.
    U16(Vec<u16>),
    /// Offsets below 2<sup>32</sup>.
    U32(Vec<u32>),
    /// Offsets of any size. The base must be added to them with wrapping arithmetic.
    U64(Vec<u64>),
}

impl Offsets {
    /// Returns an empty vector with capacity for `rows` offsets, in the narrowest type that holds `span`.
    pub(crate) fn for_span(span: u64, rows: usize) -> Self {
        match span {
            0..=0xff => Self::U8(Vec::with_capacity(rows)),
            0x100..=0xffff => Self::U16(Vec::with_capacity(rows)),
            0x1_0000..=0xffff_ffff => Self::U32(Vec::with_capacity(rows)),
            _ => Self::U64(Vec::with_capacity(rows)),
        }
    }
}
