//! The operators of integers and decimals that can fail, as scalar functions.

use std::mem::discriminant;
use std::sync::{Arc, LazyLock};

use arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::{Result, exec_err, plan_err};
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::{
    ColumnarValue, Expr, Operator, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use datafusion::physical_expr::expressions::BinaryExpr;
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};

use super::kernels;

/// An operator that fails where its result does not fit its type, or where it divides by zero.
///
/// Its operands are integers of one type, or decimals of one width. With more than two, it is applied from the left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// `a + b`
    Add,
    /// `a / b`
    Divide,
    /// `a % b`
    Modulo,
    /// `a * b`
    Multiply,
    /// `-a`, of a signed integer.
    Negate,
    /// `a << b`, of integers. It fails if a bit is lost, or `b` is negative.
    ShiftLeft,
    /// `a >> b`, of integers. It is 0 if `b` is negative or not less than the type's bits.
    ShiftRight,
    /// `a - b`
    Subtract,
}

impl Operation {
    /// All operations, in declaration order.
    pub(crate) const ALL: [Self; 8] =
        [Self::Add, Self::Divide, Self::Modulo, Self::Multiply, Self::Negate, Self::ShiftLeft, Self::ShiftRight, Self::Subtract];

    /// Returns the name of the operation's function, and the noun used for the operation in error messages.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Add => ("checked_add", "addition"),
            Self::Divide => ("checked_divide", "division"),
            Self::Modulo => ("checked_modulo", "modulo"),
            Self::Multiply => ("checked_multiply", "multiplication"),
            Self::Negate => ("checked_negate", "negation"),
            Self::ShiftLeft => ("checked_shift_left", "left shift"),
            Self::ShiftRight => ("checked_shift_right", "right shift"),
            Self::Subtract => ("checked_subtract", "subtraction"),
        }
    }

    pub(super) fn noun(self) -> &'static str {
        self.names().1
    }

    /// Returns the binary operator that this operation replaces, or `None` for negation.
    pub fn operator(self) -> Option<Operator> {
        Some(match self {
            Self::Add => Operator::Plus,
            Self::Divide => Operator::Divide,
            Self::Modulo => Operator::Modulo,
            Self::Multiply => Operator::Multiply,
            Self::Negate => return None,
            Self::ShiftLeft => Operator::BitwiseShiftLeft,
            Self::ShiftRight => Operator::BitwiseShiftRight,
            Self::Subtract => Operator::Minus,
        })
    }

    pub(super) fn of_operator(operator: Operator) -> Option<Self> {
        Self::ALL.into_iter().find(|operation| operation.operator() == Some(operator))
    }

    /// Returns the operation that a function computes, or `None` if it is not a checked function.
    pub fn of_function(function: &ScalarUDF) -> Option<Self> {
        function.inner().downcast_ref::<CheckedFunction>().map(|function| function.operation)
    }

    /// Returns the operation that an expression calls, or `None` if it is not a call of a checked function.
    pub fn of_physical(expr: &Arc<dyn PhysicalExpr>) -> Option<Self> {
        Self::of_function(expr.downcast_ref::<ScalarFunctionExpr>()?.fun())
    }

    pub(crate) fn function(self) -> Arc<ScalarUDF> {
        static FUNCTIONS: LazyLock<[Arc<ScalarUDF>; 8]> = LazyLock::new(|| {
            Operation::ALL.map(|operation| {
                let signature = Signature::variadic_any(Volatility::Immutable);
                Arc::new(ScalarUDF::new_from_impl(CheckedFunction { operation, signature }))
            })
        });
        Arc::clone(&FUNCTIONS[self as usize])
    }

    /// Builds a call of this operation's function. The operands are not coerced.
    pub fn call(self, operands: Vec<Expr>) -> Expr {
        Expr::ScalarFunction(ScalarFunction::new_udf(self.function(), operands))
    }

    /// Returns the result type of a binary operation, or `None` if the operation does not take these types.
    pub(super) fn result_type(self, left: &DataType, right: &DataType) -> Option<DataType> {
        if self == Self::Negate || discriminant(left) != discriminant(right) {
            None
        } else if left.is_integer() {
            Some(left.clone())
        } else {
            kernels::decimal_type(self, left, right)
        }
    }
}

/// Returns whether `name` is the name of an [`Operation`]'s function.
pub fn is_function(name: &str) -> bool {
    Operation::ALL.iter().any(|operation| operation.names().0 == name)
}

/// Returns the operator and the operands of a binary expression, checked or not.
pub fn as_binary(expr: &Arc<dyn PhysicalExpr>) -> Option<(Operator, [&Arc<dyn PhysicalExpr>; 2])> {
    if let Some(binary) = expr.downcast_ref::<BinaryExpr>() {
        return Some((*binary.op(), [binary.left(), binary.right()]));
    }
    let call = expr.downcast_ref::<ScalarFunctionExpr>()?;
    let [left, right] = call.args() else { return None };
    Some((Operation::of_function(call.fun())?.operator()?, [left, right]))
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct CheckedFunction {
    operation: Operation,
    signature: Signature,
}

impl ScalarUDFImpl for CheckedFunction {
    fn name(&self) -> &str {
        self.operation.names().0
    }

    /// Returns the column name that the plain operator would have.
    fn schema_name(&self, operands: &[Expr]) -> Result<String> {
        let names: Vec<String> = operands.iter().map(|operand| operand.schema_name().to_string()).collect();
        Ok(match self.operation.operator() {
            Some(operator) => names.join(&format!(" {operator} ")),
            None => format!("(- {})", names.concat()),
        })
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        let result = match types {
            [only] => Some(only.clone()).filter(|only| self.operation == Operation::Negate && only.is_signed_integer()),
            [first, others @ ..] => others.iter().try_fold(first.clone(), |left, right| self.operation.result_type(&left, right)),
            [] => None,
        };
        result.map_or_else(|| plan_err!("{} takes integers of one type, or decimals of one width", self.name()), Ok)
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        let types: Vec<DataType> = args.arg_fields.iter().map(|field| field.data_type().clone()).collect();
        let is_nullable = args.arg_fields.iter().any(|field| field.is_nullable());
        Ok(Arc::new(Field::new(self.name(), self.return_type(&types)?, is_nullable)))
    }

    fn is_strict(&self) -> bool {
        true
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let mut operands = args.args.into_iter();
        let Some(first) = operands.next() else { return exec_err!("{} has no operand", self.name()) };
        if self.operation == Operation::Negate {
            return kernels::negate(&first);
        }
        operands.try_fold(first, |left, right| kernels::apply(self.operation, &left, &right))
    }
}
