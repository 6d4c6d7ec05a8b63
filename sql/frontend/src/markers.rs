//! Functions that return a value equal to their argument. The corrections of `DataFusion` put them around expressions.
//!
//! A marked expression has the name of its operand. Predicates and aggregations carry no markers, so servers of any version read them.

use std::sync::{Arc, LazyLock};

use arrow::array::{ArrayData, ArrayRef, ArrowNativeTypeOp as _, ArrowPrimitiveType, AsArray as _, make_array};
use arrow::datatypes::{
    DECIMAL128_MAX_PRECISION, DataType, Field, FieldRef, Float32Type, Float64Type, IntervalMonthDayNano,
    IntervalMonthDayNanoType, IntervalUnit,
};
use datafusion::common::utils::take_function_args;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use flightcache_piece::{canonical_float, children};

/// Places of a quotient, at least. With more, the product of two quotients would have little room for whole digits.
pub const QUOTIENT_PLACES: i8 = 12;
/// Arrow's quotient has so many more places than its dividend.
#[doc(hidden)]
pub const ADDED_PLACES: i8 = 4;

/// The function behind which a physical plan hides a column's order and constancy. It returns its first argument.
pub const HIDDEN_COLUMN: &str = "_opaque";

/// The column behind [`HIDDEN_COLUMN`], or else the expression itself. For rules that run after all sorts are planned.
#[doc(hidden)]
pub fn unhidden(expr: Arc<dyn PhysicalExpr>) -> Arc<dyn PhysicalExpr> {
    let call = expr.downcast_ref::<ScalarFunctionExpr>().filter(|call| call.name() == HIDDEN_COLUMN);
    call.and_then(|call| call.args().first().cloned()).unwrap_or(expr)
}

/// What a marked expression is kept from, or turned into.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Marker {
    /// Statistics, sort orders and the simplifier do not see through it.
    Opaque,
    /// A float with one zero and one NaN. That NaN is positive, so Arrow sorts it after all numbers.
    /// Floats within a list or a struct are changed likewise.
    /// Or an interval whose hours make no day, and whose days make no month of 30.
    Canonical,
    /// An integer or a decimal with so many places that Arrow gives its quotient 12.
    Dividend,
    /// Hides an expression, and whether it can be NULL, for one run of the simplifier.
    Shield,
    /// Like [`Marker::Shield`], for a constant. It counts as volatile, so it is not folded.
    ConstantShield,
}

impl Marker {
    /// In the order of their declaration.
    const ALL: [Self; 5] = [Self::Opaque, Self::Canonical, Self::Dividend, Self::Shield, Self::ConstantShield];

    /// Lists of functions leave out names that begin with an underscore.
    fn name(self) -> &'static str {
        match self {
            Self::Opaque => "_unordered",
            Self::Canonical => "_canonical",
            Self::Dividend => "_dividend",
            Self::Shield => "_shield",
            Self::ConstantShield => "_constant_shield",
        }
    }

    /// Whether a name is that of a marker's function.
    pub fn is_function(name: &str) -> bool {
        Self::ALL.iter().any(|marker| marker.name() == name)
    }

    /// Its function, which a session needs in order to read a plan from another node.
    pub fn function(self) -> Arc<ScalarUDF> {
        static FUNCTIONS: LazyLock<[Arc<ScalarUDF>; 5]> = LazyLock::new(|| {
            Marker::ALL.map(|marker| {
                let volatility = if marker == Marker::ConstantShield { Volatility::Volatile } else { Volatility::Immutable };
                Arc::new(MarkerFunction { marker, signature: Signature::any(1, volatility) }.into())
            })
        });
        Arc::clone(&FUNCTIONS[self as usize])
    }

    /// Puts it around an expression.
    pub fn put(self, expr: &mut Expr) {
        *expr = Expr::ScalarFunction(ScalarFunction::new_udf(self.function(), vec![std::mem::take(expr)]));
    }

    /// Removes it from an expression that has it outermost. Returns whether it did.
    pub fn remove(self, expr: &mut Expr) -> bool {
        let is_marked = Self::of(expr).is_some_and(|(marker, _)| marker == self);
        if is_marked && let Expr::ScalarFunction(call) = expr {
            *expr = call.args.remove(0);
        }
        is_marked
    }

    /// The outermost marker of an expression, and its operand.
    pub fn of(expr: &Expr) -> Option<(Self, &Expr)> {
        let Expr::ScalarFunction(call) = expr else { return None };
        Self::of_function(&call.func).zip(call.args.first())
    }

    /// Like [`Marker::of`], for a physical expression.
    pub fn of_physical(expr: &Arc<dyn PhysicalExpr>) -> Option<(Self, &Arc<dyn PhysicalExpr>)> {
        let call = expr.downcast_ref::<ScalarFunctionExpr>()?;
        Self::of_function(call.fun()).zip(call.args().first())
    }

    fn of_function(function: &ScalarUDF) -> Option<Self> {
        function.inner().downcast_ref::<MarkerFunction>().map(|function| function.marker)
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct MarkerFunction {
    marker: Marker,
    signature: Signature,
}

impl ScalarUDFImpl for MarkerFunction {
    fn name(&self) -> &str {
        self.marker.name()
    }

    fn schema_name(&self, operands: &[Expr]) -> Result<String> {
        Ok(operands.iter().map(|operand| operand.schema_name().to_string()).collect())
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        const PLACES: i8 = QUOTIENT_PLACES - ADDED_PLACES;
        let [data_type] = take_function_args(self.name(), types)?;
        let whole_digits = match *data_type {
            _ if self.marker != Marker::Dividend => None,
            DataType::Decimal32(precision, scale)
            | DataType::Decimal64(precision, scale)
            | DataType::Decimal128(precision, scale) => {
                (0..PLACES).contains(&scale).then(|| precision.saturating_sub(scale as u8))
            }
            _ => data_type.is_integer().then_some(20),
        };
        let widened = |digits: u8| DataType::Decimal128((digits + PLACES as u8).min(DECIMAL128_MAX_PRECISION), PLACES);
        Ok(whole_digits.map_or_else(|| data_type.clone(), widened))
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        let [field] = take_function_args(self.name(), args.arg_fields)?;
        let data_type = self.return_type(std::slice::from_ref(field.data_type()))?;
        let is_nullable = field.is_nullable() || self.marker == Marker::Shield;
        Ok(Arc::new(Field::new(self.name(), data_type, is_nullable).with_metadata(field.metadata().clone())))
    }

    fn is_strict(&self) -> bool {
        true
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [value] = take_function_args(self.name(), args.args)?;
        match (self.marker, value) {
            (Marker::Canonical, ColumnarValue::Array(array)) => Ok(canonical(array).into()),
            (Marker::Canonical, ColumnarValue::Scalar(value)) => {
                Ok(ScalarValue::try_from_array(&canonical(value.to_array()?), 0)?.into())
            }
            (Marker::Dividend, value) => value.cast_to(args.return_field.data_type(), None),
            (_, value) => Ok(value),
        }
    }
}

fn canonical(array: ArrayRef) -> ArrayRef {
    match array.data_type() {
        DataType::Float32 => mapped::<Float32Type>(array, canonical_float),
        DataType::Float64 => mapped::<Float64Type>(array, canonical_float),
        DataType::Interval(IntervalUnit::MonthDayNano) => mapped::<IntervalMonthDayNanoType>(array, justified),
        nested if has_floats(nested) => {
            let data = array.to_data();
            let child = |own: &ArrayData| {
                if has_floats(own.data_type()) { canonical(make_array(own.clone())).to_data() } else { own.clone() }
            };
            let children = data.child_data().iter().map(child).collect();
            // The children keep their types and lengths.
            data.into_builder().child_data(children).build().map_or(array, make_array)
        }
        _ => array,
    }
}

/// Whether [`Marker::Canonical`] changes floats in values of a type, at any depth.
#[doc(hidden)]
pub fn has_floats(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Float32 | DataType::Float64)
        || children(data_type).iter().any(|child| has_floats(child.data_type()))
}

/// All parts get the sign of the whole, so that Arrow's order by months, days and nanoseconds is the order by length.
fn justified(interval: IntervalMonthDayNano) -> IntervalMonthDayNano {
    const DAY_NS: i128 = 86_400_000_000_000;
    let length_ns = (i128::from(interval.months) * 30 + i128::from(interval.days)) * DAY_NS + i128::from(interval.nanoseconds);
    let days = length_ns / DAY_NS;
    let months = (days / 30).clamp(i32::MIN.into(), i32::MAX.into());
    IntervalMonthDayNano::new(months as i32, (days - months * 30) as i32, (length_ns % DAY_NS) as i64)
}

/// Copies the array only if the bits of a value change.
fn mapped<T: ArrowPrimitiveType>(array: ArrayRef, map: impl Fn(T::Native) -> T::Native) -> ArrayRef {
    let floats = array.as_primitive::<T>();
    // Without an early exit, the loop is vectorised.
    let is_changed = floats.values().iter().fold(false, |is_changed, &value| is_changed | map(value).is_ne(value));
    if is_changed { Arc::new(floats.unary::<_, T>(map)) } else { array }
}
