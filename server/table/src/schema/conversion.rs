//! Converts values from a file's type to the table's type. Conversions run after the cache, so cached chunks keep the file's
//! type.

mod field;
mod floats;
mod source;

use std::sync::Arc;

use arrow::array::{
    Array as _, ArrayRef, AsArray as _, Float64Array, IntervalMonthDayNanoArray, RecordBatch, StructArray, make_array,
    new_null_array,
};
use arrow::compute::{CastOptions, cast_with_options};
use arrow::datatypes::{DataType, Field, Fields, Int64Type, IntervalMonthDayNano, IntervalUnit, TimeUnit};
use arrow::error::ArrowError;
use datafusion::common::ScalarValue;
use datafusion::physical_expr::PhysicalExpr;
use flightcache_datafusion::error::from_datafusion;
use flightcache_piece::{ListCall, children, field_values, map_children};
use flightcache_proto::{Error, Result};
use flightcache_variant::{Extraction, has_variant_layout, is_variant, unshred, unshredded_type};

pub use self::floats::nearest_doubles;
pub use self::source::ColumnSource;
use super::common_type::{common_type, digits, is_bytes, is_list};
use super::rules::{FieldNames, MappingRules, absent_value};

/// Converts the values of a file's column to the type of the table's column.
#[derive(Clone, Debug)]
pub struct Conversion {
    from: DataType,
    to: DataType,
    step: ConversionKind,
}

#[derive(Clone, Debug)]
enum ConversionKind {
    Keep,
    /// The file's type is `Null`.
    Nulls,
    /// A cast that fails on overflow.
    Cast(Loss),
    /// Rounds times to a multiple of this many of the file's units, and casts them.
    Round(i64),
    /// Builds a struct from the sources of its fields, which are in the table's order.
    Fields(Fields, Vec<FieldSource>),
    /// Converts the elements of a list, or the entries of a map.
    Items(Box<Conversion>),
    /// Converts the whole value, then selects the nested field at the given path of field indexes.
    Field(Box<Conversion>, Vec<usize>),
    /// Extracts a part of a variant. The optional conversion runs first, and takes the variant out of its column.
    Extract(Extraction, Option<Box<Conversion>>),
    /// Reads intervals that [`interval_bytes`] has encoded.
    Intervals,
    /// Converts a variant from the file's shredded layout to the unshredded layout.
    Unshred,
    /// Evaluates an expression whose only input is the converted values. The string identifies the expression. The kernel, if
    /// there is one, gives the same values from the file's encoded lists.
    Compute(Box<Conversion>, Arc<dyn PhysicalExpr>, String, Option<ListCall>),
}

/// Whether a cast can lose information, and how such a loss is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    /// Distinct values stay distinct, and keep their order.
    None,
    /// Values keep their order, and some may become equal.
    Rounds,
    /// The cast fails if a value would lose digits.
    Refused,
}

#[derive(Clone, Debug)]
enum FieldSource {
    File(usize, Conversion),
    Constant(ScalarValue),
}

impl Conversion {
    /// Returns the conversion between two types, or `None` if converting could misinterpret values.
    pub fn between(from: &DataType, to: &DataType, rules: &MappingRules) -> Option<Self> {
        let step = match (from, to) {
            _ if from == to => ConversionKind::Keep,
            (DataType::Null, _) => ConversionKind::Nulls,
            (DataType::Struct(from), DataType::Struct(to)) => Self::fields(from, to, rules.find(to, from), rules)?,
            (DataType::Map(from, _), DataType::Map(to, _)) => {
                let (DataType::Struct(from_entry), DataType::Struct(to_entry)) = (from.data_type(), to.data_type()) else {
                    return None;
                };
                let by_position = (0..to_entry.len()).map(|at| (at < from_entry.len()).then_some(at)).collect();
                let step = Self::fields(from_entry, to_entry, by_position, rules)?;
                ConversionKind::Items(Box::new(Self { from: from.data_type().clone(), to: to.data_type().clone(), step }))
            }
            _ if is_list(from) && is_list(to) => {
                ConversionKind::Items(Box::new(Self::to_field(children(from)[0].data_type(), &children(to)[0], rules)?))
            }
            _ if from.is_nested() || to.is_nested() => return None,
            // DuckLake's files hold 128-bit integers as doubles, and booleans and durations in a column of integers.
            (DataType::Float64, DataType::Decimal128(38, _)) if matches!(rules.by_name, FieldNames::Unknown) => {
                ConversionKind::Cast(Loss::Refused)
            }
            (DataType::Boolean | DataType::Duration(_), _) if to.is_integer() && matches!(rules.by_name, FieldNames::Unknown) => {
                ConversionKind::Cast(Loss::Refused)
            }
            (DataType::FixedSizeBinary(16), DataType::Interval(IntervalUnit::MonthDayNano)) if rules.by_field_id => {
                ConversionKind::Intervals
            }
            // A table format has promoted the column's type.
            _ if rules.table.is_some() && from.is_numeric() && !from.is_floating() && to.is_floating() => {
                ConversionKind::Cast(Loss::Rounds)
            }
            _ => ConversionKind::Cast(loss(from, to, rules.is_declared)?),
        };
        Some(Self { from: from.clone(), to: to.clone(), step })
    }

    /// Like [`Conversion::between`], for a field that may be a variant. The parts of a variant are never converted one by one.
    pub(crate) fn to_field(from: &DataType, to: &Field, rules: &MappingRules) -> Option<Self> {
        if let Some(step) = rules.time_step(from, to) {
            return Some(Self { from: from.clone(), to: to.data_type().clone(), step: ConversionKind::Round(step) });
        }
        if !is_variant(to) || from == to.data_type() || from.is_null() {
            return Self::between(from, to.data_type(), rules);
        }
        let is_possible = has_variant_layout(from) && *to.data_type() == unshredded_type();
        is_possible.then(|| Self { from: from.clone(), to: unshredded_type(), step: ConversionKind::Unshred })
    }

    fn fields(from: &Fields, to: &Fields, found: Vec<Option<usize>>, rules: &MappingRules) -> Option<ConversionKind> {
        let sources = to.iter().zip(found).map(|(field, found)| match found {
            Some(at) => Some(FieldSource::File(at, Self::to_field(from[at].data_type(), field, rules)?)),
            None => absent_value(field, rules).ok().map(FieldSource::Constant),
        });
        Some(ConversionKind::Fields(to.clone(), sources.collect::<Option<_>>()?))
    }

    /// Converts an array from the file's type to the table's type.
    pub fn apply(&self, array: &ArrayRef) -> Result<ArrayRef> {
        self.convert(array).map_err(|e| {
            let ours = std::error::Error::source(&e).and_then(|source| source.downcast_ref::<Error>()).cloned();
            ours.unwrap_or_else(|| {
                Error::invalid(format!("a value of type {} does not fit the table's {}: {e}", self.from, self.to))
            })
        })
    }

    /// Converts a file's minimum or maximum statistics to the table's type, and reports whether they are still exact. Returns
    /// `None` if the converted statistics would not bound the converted values.
    pub fn apply_to_bounds(&self, bounds: &ArrayRef) -> Option<(ArrayRef, bool)> {
        if let ConversionKind::Round(_) = self.step {
            return Some((self.convert(bounds).ok()?, false));
        }
        let ConversionKind::Cast(loss) = self.step else { return None };
        let converted = cast(bounds, &self.to).ok()?;
        // Doubles hold all integers of less than 54 bits. Other values must be read, so that a rounded one fails.
        let fits = |doubles: &Float64Array| doubles.iter().flatten().all(|bound| bound.abs() < 2_f64.powi(53));
        (loss != Loss::Refused || converted.as_primitive_opt().is_some_and(fits)).then_some((converted, loss == Loss::None))
    }

    /// Converts a constant from the table's type to the file's type. Returns `None` unless every comparison with the constant
    /// gives the same result in both types.
    pub fn constant_in_file(&self, value: &ArrayRef) -> Option<ArrayRef> {
        let ConversionKind::Cast(Loss::None) = self.step else { return None };
        let in_file = cast(value, &self.from).ok()?;
        (*cast(&in_file, &self.to).ok()? == **value).then_some(in_file)
    }

    /// Returns whether this conversion only changes one string type into another.
    pub fn is_of_text(&self) -> bool {
        self.from.is_string() && self.to.is_string() && !matches!(self.step, ConversionKind::Compute(..))
    }

    /// Serializes this conversion's steps, to distinguish it from other conversions between the same two types. A numeric code
    /// for each step is appended to `numbers`, and the values that fill in missing fields are appended to `constants`.
    pub fn describe_steps<'a>(&'a self, numbers: &mut Vec<u64>, constants: &mut Vec<&'a ScalarValue>) {
        match &self.step {
            ConversionKind::Keep => numbers.push(0),
            ConversionKind::Nulls => numbers.push(1),
            ConversionKind::Unshred => numbers.push(5),
            ConversionKind::Intervals => numbers.push(10),
            ConversionKind::Round(step) => numbers.extend([11, step.unsigned_abs()]),
            ConversionKind::Cast(loss) => {
                numbers.push(2);
                numbers.push(*loss as u64);
            }
            ConversionKind::Fields(_, sources) => {
                numbers.push(3);
                for source in sources {
                    match source {
                        FieldSource::File(at, conversion) => {
                            numbers.push(*at as u64 + 1);
                            conversion.describe_steps(numbers, constants);
                        }
                        FieldSource::Constant(value) => {
                            numbers.push(0);
                            constants.push(value);
                        }
                    }
                }
            }
            ConversionKind::Field(whole, steps) => {
                numbers.extend([6, steps.len() as u64].into_iter().chain(steps.iter().map(|&step| step as u64)));
                whole.describe_steps(numbers, constants);
            }
            ConversionKind::Extract(extraction, first) => {
                let text = extraction.to_string();
                numbers
                    .extend([7 + u64::from(first.is_some()), text.len() as u64].into_iter().chain(text.bytes().map(u64::from)));
                if let Some(first) = first {
                    first.describe_steps(numbers, constants);
                }
            }
            ConversionKind::Compute(first, _, text, _) => {
                numbers.extend([9, text.len() as u64].into_iter().chain(text.bytes().map(u64::from)));
                first.describe_steps(numbers, constants);
            }
            ConversionKind::Items(items) => {
                numbers.push(4);
                items.describe_steps(numbers, constants);
            }
        }
    }

    fn convert(&self, array: &ArrayRef) -> Result<ArrayRef, ArrowError> {
        match &self.step {
            ConversionKind::Keep => Ok(Arc::clone(array)),
            ConversionKind::Nulls => Ok(new_null_array(&self.to, array.len())),
            ConversionKind::Intervals => {
                let intervals = array.as_fixed_size_binary().iter().map(|bytes| {
                    let bits = u128::from_le_bytes(bytes?.try_into().ok()?);
                    Some(IntervalMonthDayNano::new(bits as i32, (bits >> 32) as i32, (bits >> 64) as i64))
                });
                Ok(Arc::new(intervals.collect::<IntervalMonthDayNanoArray>()))
            }
            ConversionKind::Round(step) => {
                // The greatest and the least times stand for infinity.
                let round = |time: i64| time.checked_add(step / 2 * time.signum()).map_or(time, |time| time / step * step);
                let times = cast(array, &DataType::Int64)?.as_primitive::<Int64Type>().unary::<_, Int64Type>(round);
                cast(&make_array(times.into_data().into_builder().data_type(self.from.clone()).build()?), &self.to)
            }
            ConversionKind::Unshred => unshred(array).map_err(|error| ArrowError::ExternalError(error.into())),
            ConversionKind::Cast(loss) => {
                let converted = cast(array, &self.to)?;
                if *loss == Loss::Refused && *cast(&converted, &self.from)? != **array {
                    let message = "it would lose digits in the type of the table's other files; declare the column's type";
                    return Err(ArrowError::CastError(message.to_owned()));
                }
                Ok(converted)
            }
            ConversionKind::Fields(fields, sources) => {
                let array = array.as_struct();
                let columns = sources.iter().map(|source| match source {
                    FieldSource::File(at, conversion) => conversion.convert(array.column(*at)),
                    FieldSource::Constant(value) => Ok(value.to_array_of_size(array.len())?),
                });
                let columns = columns.collect::<Result<_, _>>()?;
                Ok(Arc::new(StructArray::try_new_with_length(fields.clone(), columns, array.nulls().cloned(), array.len())?))
            }
            ConversionKind::Field(whole, steps) => field_values(&whole.convert(array)?, steps),
            ConversionKind::Compute(first, expr, ..) => {
                let values = expr.evaluate(&RecordBatch::try_from_iter([("text", first.convert(array)?)])?);
                let values = values.and_then(|values| values.into_array(array.len()));
                values.map_err(|error| ArrowError::ExternalError(from_datafusion(&error).into()))
            }
            ConversionKind::Extract(extraction, None) => extraction.apply(array),
            ConversionKind::Extract(extraction, Some(first)) => extraction.apply(&first.convert(array)?),
            ConversionKind::Items(items) => {
                // Cast the list to the table's list type first, keeping the file's item type. Then convert the items.
                let around = map_children(&self.to, |_| Arc::clone(&children(&self.from)[0]));
                let is_same_kind = around == self.from || matches!(around, DataType::Map(..));
                let lists = if is_same_kind { array.to_data() } else { cast(array, &around)?.to_data() };
                let converted = items.convert(&make_array(lists.child_data()[0].clone()))?;
                lists.into_builder().data_type(self.to.clone()).child_data(vec![converted.to_data()]).build().map(make_array)
            }
        }
    }
}

/// Encodes an interval in 16 bytes, for a Parquet file that the server generates.
pub(crate) fn interval_bytes(interval: IntervalMonthDayNano) -> Vec<u8> {
    [&interval.months.to_le_bytes()[..], &interval.days.to_le_bytes(), &interval.nanoseconds.to_le_bytes()].concat()
}

/// Returns how a cast between two non-nested types can lose information, or `None` if the cast is not allowed.
fn loss(from: &DataType, to: &DataType, is_declared: bool) -> Option<Loss> {
    use DataType::{Date32, Date64, Duration, Time32, Time64, Timestamp};
    let of_units = |from: &TimeUnit, to: &TimeUnit| match (from <= to, is_declared) {
        (true, _) => Loss::None,
        (false, true) => Loss::Rounds,
        (false, false) => Loss::Refused,
    };
    match (from, to) {
        (Timestamp(from, from_zone), Timestamp(to, to_zone)) if is_declared || from_zone.is_some() == to_zone.is_some() => {
            Some(of_units(from, to))
        }
        (DataType::Int64 | DataType::UInt64, DataType::Float64) => Some(if is_declared { Loss::Rounds } else { Loss::Refused }),
        _ if common_type(from, to, false).as_ref() == Some(to) => Some(Loss::None),
        _ if from.is_string() && to.is_string() || from.is_binary() && to.is_binary() => Some(Loss::None),
        _ if !is_declared => None,
        (Time32(from) | Time64(from), Time32(to) | Time64(to)) | (Duration(from), Duration(to)) => Some(of_units(from, to)),
        _ if from.is_numeric() && to.is_floating() => Some(Loss::Rounds),
        (Date64, Date32) => Some(Loss::Rounds),
        (Date32, Timestamp(..)) => Some(Loss::None),
        _ if is_bytes(from) && is_bytes(to) => Some(Loss::None),
        // A cast to a narrower number type must keep all digits after the decimal point. Overflow is an error.
        _ => (digits(from)?.1 <= digits(to)?.1).then_some(Loss::None),
    }
}

/// Casts an array, and fails on overflow. Timestamps are never shifted: a timestamp without a time zone is interpreted as UTC.
fn cast(array: &ArrayRef, to: &DataType) -> Result<ArrayRef, ArrowError> {
    let options = CastOptions { safe: false, ..CastOptions::default() };
    if to.is_floating()
        && let Some(doubles) = nearest_doubles(array)
    {
        return cast_with_options(&doubles, to, &options);
    }
    let DataType::Timestamp(unit, _) = to else { return cast_with_options(array, to, &options) };
    let zone = if let DataType::Timestamp(_, zone) = array.data_type() { zone.clone() } else { None };
    let in_unit = cast_with_options(array, &DataType::Timestamp(*unit, zone), &options)?;
    in_unit.to_data().into_builder().data_type(to.clone()).build().map(make_array)
}
