//! The unsigned integers that kernels compute in.
//!
//! Arithmetic wraps. Truncation commutes with addition and multiplication, so a kernel can compute in the narrowest type that holds its
//! result, however wide the operands are.

use std::ops::{BitAnd, BitOr};

use arrow::datatypes::ArrowNativeType;

/// An unsigned integer type that kernels compute in: `u8`, `u16`, `u32` or `u64`.
pub(crate) trait Lane: ArrowNativeType + Ord + BitAnd<Output = Self> + BitOr<Output = Self> {
    const BITS: usize;

    fn truncate(value: u64) -> Self;
    fn widen_unsigned(self) -> u64;
    /// Sign-extends the value to 64 bits, treating it as a two's complement number.
    fn widen_signed(self) -> u64;
    fn plus(self, other: Self) -> Self;
    fn minus(self, other: Self) -> Self;
    fn times(self, other: Self) -> Self;
    fn left(self, bits: usize) -> Self;
    fn right(self, bits: usize) -> Self;
}

macro_rules! lanes {
    ($($lane:ty: $signed:ty),*) => {$(
        #[allow(clippy::cast_lossless, reason = "one body serves all widths")]
        impl Lane for $lane {
            const BITS: usize = <$lane>::BITS as usize;

            #[inline(always)]
            fn truncate(value: u64) -> Self {
                value as Self
            }
            #[inline(always)]
            fn widen_unsigned(self) -> u64 {
                self as u64
            }
            #[inline(always)]
            fn widen_signed(self) -> u64 {
                self as $signed as u64
            }
            #[inline(always)]
            fn plus(self, other: Self) -> Self {
                self.wrapping_add(other)
            }
            #[inline(always)]
            fn minus(self, other: Self) -> Self {
                self.wrapping_sub(other)
            }
            #[inline(always)]
            fn times(self, other: Self) -> Self {
                self.wrapping_mul(other)
            }
            #[inline(always)]
            fn left(self, bits: usize) -> Self {
                self.wrapping_shl(bits as u32)
            }
            #[inline(always)]
            fn right(self, bits: usize) -> Self {
                self.wrapping_shr(bits as u32)
            }
        }
    )*};
}
lanes!(u8: i8, u16: i16, u32: i32, u64: i64);

/// Evaluates `$body` for whichever of the variants `U8` to `U64` an enum has.
macro_rules! each_lane {
    ($enum:ident, $value:expr, $inner:pat => $body:expr) => {
        match $value {
            $enum::U8($inner) => $body,
            $enum::U16($inner) => $body,
            $enum::U32($inner) => $body,
            $enum::U64($inner) => $body,
        }
    };
}
pub(crate) use each_lane;

/// Calls a generic function with the narrowest unsigned integer type that holds `$span`.
macro_rules! narrowest {
    ($span:expr, $function:ident($($argument:expr),*)) => {
        match $span {
            0..=0xff => $function::<u8>($($argument),*),
            0x100..=0xffff => $function::<u16>($($argument),*),
            0x1_0000..=0xffff_ffff => $function::<u32>($($argument),*),
            _ => $function::<u64>($($argument),*),
        }
    };
}
pub(crate) use narrowest;
