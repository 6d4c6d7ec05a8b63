//! Chooses the type that is announced to clients for a parameter, and converts a bound value to a constant.
//!
//! ADBC sends values in their own types. The JDBC driver converts them to the announced type, and does not report what that loses:
//!
//! | if the announced type is | the driver | workaround |
//! |---|---|---|
//! | a timestamp or time | writes milliseconds, whatever the unit | milliseconds are announced |
//! | an integer | keeps the low bits, and drops a fraction | a 64-bit integer is announced, or a double for `quantity * ?` |
//! | a decimal | takes only a `BigDecimal` of exactly that scale | a double is announced where it holds all digits |
//! | an interval | cannot bind a value | text is announced |
//! | a large string, a view, Null | fails | plain text or bytes are announced |

use std::collections::HashMap;

use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DECIMAL128_MAX_SCALE, DataType, Field, IntervalUnit, TimeUnit};
use datafusion::common::metadata::ScalarAndMetadata;
use datafusion::common::{Result, ScalarValue, plan_datafusion_err, plan_err};

/// The field metadata key that marks an integer or decimal parameter whose type is reported to clients as a double. If a bound
/// value carries this key, the driver has converted it to the reported type, and the server converts it back.
pub const CONVERTED: &str = "flightcache.converted";

/// Number of decimal digits that always survive a round trip through a double.
const DOUBLE_DIGITS: u8 = 15;
/// Maximum scale at which a high-precision decimal parameter is still reported to clients as a double. A double has 15
/// significant digits, so a larger scale would leave too few digits before the point.
const MAX_LOOSE_SCALE: i8 = 6;

pub(super) const INTERVAL: DataType = DataType::Interval(IntervalUnit::MonthDayNano);
pub(super) const TIMESTAMP: DataType = DataType::Timestamp(TimeUnit::Millisecond, None);

/// The type that a statement expects for a parameter.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Parameter {
    pub(super) data_type: DataType,
    /// Whether the parameter should accept any number, regardless of the other operand's type. Examples are `quantity * ?` and
    /// `HAVING sum(quantity) > ?`.
    pub(super) takes_any_number: bool,
}

/// A parameter whose type cannot be inferred is text, as in `PostgreSQL`.
impl Default for Parameter {
    fn default() -> Self {
        DataType::Utf8.into()
    }
}

impl From<DataType> for Parameter {
    fn from(data_type: DataType) -> Self {
        Self { data_type, takes_any_number: false }
    }
}

impl Parameter {
    pub(super) fn announced(&self, name: &str) -> Field {
        if self.is_sent_as_double() {
            return Field::new(name, DataType::Float64, true)
                .with_metadata(HashMap::from([(CONVERTED.to_owned(), String::new())]));
        }
        Field::new(name, bindable(&self.data_type), true)
    }

    /// Returns a NULL to substitute for this parameter while it is unbound. The NULL has the type that a bound value would have
    /// after conversion.
    pub(super) fn null(&self) -> Result<ScalarValue> {
        ScalarValue::try_new_null(&match &self.data_type {
            DataType::Interval(_) | DataType::Duration(_) => INTERVAL,
            // Clients are told that a map parameter is text, but the substituted NULL must be a map for the plan to be valid.
            map @ DataType::Map(..) => map.clone(),
            other => bindable(other),
        })
    }

    /// Converts the value that a client sent into the constant that replaces the parameter `name`.
    pub(super) fn constant(&self, name: &str, sent: ScalarAndMetadata) -> Result<ScalarValue> {
        let (value, metadata) = sent.into_inner();
        let is_converted = metadata.is_some_and(|metadata| metadata.inner().contains_key(CONVERTED));
        match (value, &self.data_type) {
            (ScalarValue::Null, _) => self.null(),
            (value, _) if is_converted && value.is_null() => self.null(),
            (ScalarValue::Float64(Some(number)), _) if is_converted && self.is_sent_as_double() => self.exact(name, number),
            (text, DataType::Interval(_) | DataType::Duration(_)) if text.data_type().is_string() => text
                .cast_to(&INTERVAL)
                .map_err(|_| plan_datafusion_err!("parameter {name} is not an interval: write it like '90 minutes'")),
            (value, _) => Ok(value),
        }
    }

    fn is_sent_as_double(&self) -> bool {
        match decimal(&self.data_type) {
            Some((precision, scale)) => precision <= DOUBLE_DIGITS || (self.takes_any_number && scale <= MAX_LOOSE_SCALE),
            None => self.takes_any_number && self.data_type.is_integer(),
        }
    }

    /// Recovers the integer or decimal that a driver converted to a double. Fails if that conversion may have rounded the value.
    fn exact(&self, name: &str, number: f64) -> Result<ScalarValue> {
        let double = ScalarValue::Float64(Some(number));
        let (precision, scale) = decimal(&self.data_type).unwrap_or((u8::MAX, 0));
        if !number.is_finite() {
            return Ok(double);
        }
        // Reject a double that is so large that it may have lost digits. The check is needed only for a high-precision
        // parameter. For a low-precision one, such a value is out of range whether or not it was rounded.
        if precision > DOUBLE_DIGITS && number.abs() >= 10_f64.powi(i32::from(DOUBLE_DIGITS) - i32::from(scale)) {
            let exact = if self.data_type.is_integer() { "BIGINT".to_owned() } else { format!("DECIMAL(38, {scale})") };
            return plan_err!("parameter {name} was sent as a double, which may have rounded it: write CAST(? AS {exact})");
        }
        // `to_string` prints the fewest digits that identify the double, and never uses an exponent.
        let text = number.to_string();
        let fraction = text.split_once('.').map_or(0, |(_, fraction)| fraction.len());
        if self.data_type.is_integer() {
            return Ok(if fraction == 0 { ScalarValue::Int64(Some(number as i64)) } else { double });
        }
        let digits = text.bytes().filter(u8::is_ascii_digit).count();
        Ok(match text.replace('.', "").parse() {
            Ok(unscaled) if digits <= usize::from(DECIMAL128_MAX_PRECISION) => {
                ScalarValue::Decimal128(Some(unscaled), digits as u8, fraction as i8)
            }
            _ => double,
        })
    }
}

/// Returns the type closest to `data_type` for which drivers can bind values.
fn bindable(data_type: &DataType) -> DataType {
    use DataType as T;
    if let Some((precision, scale)) = decimal(data_type) {
        return T::Decimal128(precision.min(DECIMAL128_MAX_PRECISION), scale.min(DECIMAL128_MAX_SCALE));
    }
    if let Some(item) = item_type(data_type) {
        return T::new_list(bindable(item), true);
    }
    match data_type {
        integer if integer.is_integer() => T::Int64,
        float if float.is_floating() => T::Float64,
        T::Timestamp(_, zone) => T::Timestamp(TimeUnit::Millisecond, zone.clone()),
        T::Time32(_) | T::Time64(_) => T::Time32(TimeUnit::Millisecond),
        T::Date32 | T::Date64 => T::Date32,
        T::Binary | T::LargeBinary | T::BinaryView | T::FixedSizeBinary(_) => T::Binary,
        T::Boolean => T::Boolean,
        T::Struct(fields) => {
            T::Struct(fields.iter().map(|field| Field::new(field.name(), bindable(field.data_type()), true)).collect())
        }
        _ => T::Utf8,
    }
}

/// Returns the type of a list's items.
pub(super) fn item_type(data_type: &DataType) -> Option<&DataType> {
    use DataType::{FixedSizeList, LargeList, LargeListView, List, ListView};
    match data_type {
        List(item) | LargeList(item) | ListView(item) | LargeListView(item) | FixedSizeList(item, _) => Some(item.data_type()),
        _ => None,
    }
}

/// Returns a decimal's precision and scale.
pub fn decimal(data_type: &DataType) -> Option<(u8, i8)> {
    use DataType::{Decimal32, Decimal64, Decimal128, Decimal256};
    match *data_type {
        Decimal32(precision, scale)
        | Decimal64(precision, scale)
        | Decimal128(precision, scale)
        | Decimal256(precision, scale) => Some((precision, scale)),
        _ => None,
    }
}
