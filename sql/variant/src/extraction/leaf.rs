//! A fast path for extracting a value from a VARIANT. If the path is stored in its own typed (shredded) column, one Arrow cast
//! of that column replaces decoding each value.

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray};
use arrow::buffer::NullBuffer;
use arrow::compute::{CastOptions, cast_with_options, nullif};
use arrow::datatypes::{DataType, TimeUnit};

use super::{Extraction, Step, Target};
use crate::cast::CastType;
use crate::order::RANKED_NUMBER;
use crate::schema::{TYPED_VALUE, VALUE};

/// Number of significant decimal digits that a double always preserves.
const DOUBLE_DIGITS: u8 = 15;

/// How closely an Arrow cast of a shredded column matches extracting the variant values one by one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Likeness {
    /// The Arrow cast gives the same result as the extraction for every value, and preserves order.
    Same,
    /// The Arrow cast gives the same results, and preserves order, for values that fit the result type. It fails for other
    /// values, as the extraction does.
    SameIfFits,
    /// Casting the shredded column with Arrow gives the same values as extracting them row by row, but the cast does not
    /// preserve order.
    Unordered,
}

impl Extraction {
    /// Returns whether this extraction equals an Arrow cast of a shredded column of the type `shredded`. The path must consist of
    /// object keys only.
    ///
    /// Such a cast preserves order, and turns no value into NULL. It may round, as from `BIGINT` to `DOUBLE`. It may fail for a
    /// value that does not fit, and then the extraction fails too.
    pub fn is_cast_of(&self, shredded: &DataType) -> bool {
        let is_try = matches!(self.target, Target::Cast { is_try: true, .. });
        self.steps.iter().all(|step| matches!(step, Step::Key(_)))
            && self.likeness(shredded).is_some_and(|like| like == Likeness::Same || like == Likeness::SameIfFits && !is_try)
    }

    fn likeness(&self, from: &DataType) -> Option<Likeness> {
        use DataType as T;
        use Likeness::{Same, SameIfFits, Unordered};
        let (to, is_in_utc) = match &self.target {
            Target::Cast { to: CastType::Flat(to), zone, .. } => (to, zone.is_none()),
            Target::JsonText if from.is_string() || from.is_signed_integer() => (&T::Utf8, true),
            Target::RankedText if from.is_string() => return Some(Same),
            // The extraction clamps a number that does not fit, whereas Arrow's cast would fail.
            Target::RankedNumber => return exact_numbers(from, &RANKED_NUMBER).filter(|like| *like == Same),
            _ => return None,
        };
        match (from, to) {
            (T::Boolean, T::Boolean)
            | (T::Utf8 | T::LargeUtf8 | T::Utf8View, T::Utf8)
            | (T::Binary | T::LargeBinary | T::BinaryView, T::Binary)
            | (T::FixedSizeBinary(16), T::FixedSizeBinary(16))
            | (T::Date32, T::Date32)
            | (T::Time64(TimeUnit::Microsecond), T::Time64(TimeUnit::Microsecond))
            | (T::Int8 | T::Int16 | T::Int32 | T::Int64 | T::Float32, T::Float32 | T::Float64)
            | (T::Float64 | T::Decimal128(..=DOUBLE_DIGITS, 0..), T::Float64) => Some(Same),
            (T::Int8 | T::Int16 | T::Int32 | T::Int64, T::Utf8) => Some(Unordered),
            (T::Timestamp(from @ (TimeUnit::Microsecond | TimeUnit::Nanosecond), from_zone), T::Timestamp(to, to_zone))
                if from <= to && (from_zone.is_some() == to_zone.is_some() || is_in_utc) =>
            {
                Some(if from == to { Same } else { SameIfFits })
            }
            _ => exact_numbers(from, to),
        }
    }

    /// Computes the extraction as an Arrow cast of one shredded column. Returns `None` unless the path is shredded, all its
    /// values are in `typed_value`, and the cast succeeds.
    pub(super) fn of_typed_leaf(&self, variants: &ArrayRef) -> Option<ArrayRef> {
        let mut group = variants.as_struct_opt()?;
        let mut nulls = group.nulls().cloned();
        for step in &self.steps {
            let Step::Key(key) = step else { return None };
            let objects = group.column_by_name(TYPED_VALUE)?.as_struct_opt()?;
            group = objects.column_by_name(key)?.as_struct_opt()?;
            nulls = NullBuffer::union(nulls.as_ref(), NullBuffer::union(objects.nulls(), group.nulls()).as_ref());
        }
        let typed = group.column_by_name(TYPED_VALUE)?;
        self.likeness(typed.data_type())?;
        if let Some(values) = group.column_by_name(VALUE).filter(|values| values.logical_null_count() < values.len()) {
            // A variant null is encoded as the single byte 0. It is common and becomes NULL in the result, so the fast path
            // allows it.
            let values = values.as_binary_opt::<i32>()?;
            let is_null = |(at, value): (usize, Option<&[u8]>)| value.is_none_or(|value| value == [0] && typed.is_null(at));
            values.iter().enumerate().all(is_null).then_some(())?;
        }
        let typed = match nulls.filter(|nulls| typed.nulls().is_none_or(|own| !own.contains(nulls))) {
            Some(nulls) => nullif(typed, &BooleanArray::new(!nulls.inner(), None)).ok()?,
            None => typed.clone(),
        };
        // If a value does not fit, fall back to the row-by-row path, which reports that value or makes it NULL.
        cast_with_options(&typed, self.field("").data_type(), &CastOptions { safe: false, ..CastOptions::default() }).ok()
    }
}

/// Classifies a cast between integer and decimal types by whether all values fit. Returns `None` for other types, and if
/// fractional digits could be lost.
fn exact_numbers(from: &DataType, to: &DataType) -> Option<Likeness> {
    use DataType as T;
    let digits = |number: &DataType| match *number {
        T::Int8 => Some((3, 0)),
        T::Int16 => Some((5, 0)),
        T::Int32 => Some((10, 0)),
        T::Int64 => Some((19, 0)),
        T::Decimal128(precision, scale @ 0..) => Some((i16::from(precision) - i16::from(scale), scale)),
        _ => None,
    };
    let (from_whole, from_scale) = digits(from)?;
    if to.is_integer() {
        let is_wider = to.is_signed_integer() && to.primitive_width() >= from.primitive_width();
        return from.is_integer().then_some(if is_wider { Likeness::Same } else { Likeness::SameIfFits });
    }
    let (to_whole, to_scale) = digits(to)?;
    (from_scale <= to_scale).then_some(if from_whole <= to_whole { Likeness::Same } else { Likeness::SameIfFits })
}
