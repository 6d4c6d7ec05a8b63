//! Declarative definitions of scalar functions. A definition has the names, the signatures, and either a rewrite to other
//! functions or a kernel that computes the result.
//!
//! A rewrite is preferred, because scans can evaluate `DataFusion`'s functions. For example, `year(at) = 2024` is rewritten to
//! `date_part`, and so is pushed down and prunes row groups.

use std::sync::Arc;

use arrow::array::ArrayRef;
use arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::{DFSchema, Result, ScalarValue, internal_err, plan_datafusion_err};
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::simplify::{ExprSimplifyResult, SimplifyContext};
use datafusion::logical_expr::{
    ColumnarValue, DocSection, Documentation, Expr, ExprSchemable as _, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature, Volatility,
};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use flightcache_frontend::error::{Because as _, Cause};

use crate::arguments::{Arguments, cast};
use crate::forms::Form;
use crate::json::Mark;
use crate::type_names::type_name;

/// Builds the expression that replaces a call, from its coerced arguments. The result is then cast to the call's return type.
pub(crate) type Rewrite = fn(Call<'_>) -> Result<ExprSimplifyResult>;
/// Evaluates a function call for one batch. The result is then cast to the call's return type.
pub(crate) type Kernel = fn(&Arguments) -> Result<ArrayRef>;

pub(crate) type TypeByConstants = fn(&[Option<&ScalarValue>]) -> Option<DataType>;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Function {
    /// The function's name, followed by its aliases.
    pub(crate) names: &'static [&'static str],
    /// The parameter list that the function's help text shows.
    pub(crate) parameters: &'static str,
    pub(crate) description: &'static str,
    /// The function's signatures. A call uses the first signature that accepts its argument types.
    pub(crate) forms: &'static [Form],
    pub(crate) rewrite: Option<Rewrite>,
    /// Evaluates the calls that `rewrite` does not replace.
    pub(crate) kernel: Option<Kernel>,
    /// Whether the function short-circuits, so that some arguments are evaluated only for the rows that need them.
    pub(crate) is_lazy: bool,
    /// Overrides the signature's return type, for a function whose type depends on the values of constant arguments.
    pub(crate) type_by_constants: Option<TypeByConstants>,
    /// The kind of JSON that the function returns, which is recorded in the result field's metadata. `None` adds no metadata.
    pub(crate) mark: Option<Mark>,
}

impl Function {
    pub(crate) const fn new(
        names: &'static [&'static str],
        parameters: &'static str,
        description: &'static str,
        forms: &'static [Form],
    ) -> Self {
        Self {
            names,
            parameters,
            description,
            forms,
            rewrite: None,
            kernel: None,
            is_lazy: false,
            type_by_constants: None,
            mark: None,
        }
    }

    pub(crate) const fn rewrite(self, rewrite: Rewrite) -> Self {
        Self { rewrite: Some(rewrite), ..self }
    }

    pub(crate) const fn kernel(self, kernel: Kernel) -> Self {
        Self { kernel: Some(kernel), ..self }
    }

    pub(crate) const fn type_by_constants(self, choose: TypeByConstants) -> Self {
        Self { type_by_constants: Some(choose), ..self }
    }

    pub(crate) const fn marked(self, mark: Mark) -> Self {
        Self { mark: Some(mark), ..self }
    }

    pub(crate) const fn lazy(self) -> Self {
        Self { is_lazy: true, ..self }
    }

    /// Builds an expression that calls this function, for use in rewrites.
    pub(crate) fn call(self, args: Vec<Expr>) -> Expr {
        Expr::ScalarFunction(ScalarFunction::new_udf(self.udf(DocSection::default()), args))
    }

    pub(crate) fn udf(self, section: DocSection) -> Arc<ScalarUDF> {
        Arc::new(ScalarUDF::new_from_impl(Registered {
            function: self,
            aliases: self.names[1..].iter().map(ToString::to_string).collect(),
            signature: Signature::user_defined(Volatility::Immutable),
            documentation: documentation(section, self.names[0], self.parameters, self.description),
        }))
    }
}

/// Builds the documentation that `SHOW FUNCTIONS` displays for a function.
pub(crate) fn documentation(section: DocSection, name: &str, parameters: &str, description: &str) -> Documentation {
    Documentation::builder(section, description, format!("{name}({parameters})")).build()
}

/// A call that is being rewritten.
pub(crate) struct Call<'a> {
    pub(crate) name: &'static str,
    pub(crate) args: Vec<Expr>,
    pub(crate) types: &'a [DataType],
    pub(crate) schema: &'a DFSchema,
}

impl Call<'_> {
    /// Takes an argument out of the call.
    pub(crate) fn take(&mut self, at: usize) -> Expr {
        std::mem::take(&mut self.args[at])
    }

    /// Returns the argument at index `at` if it is a non-NULL string literal.
    pub(crate) fn text(&self, at: usize) -> Option<&str> {
        self.args.get(at)?.as_literal()?.try_as_str()?
    }

    /// Leaves the call unchanged, so that the function's kernel evaluates it at run time.
    #[allow(clippy::unnecessary_wraps)] // A `Rewrite` returns this result directly.
    pub(crate) fn keep(self) -> Result<ExprSimplifyResult> {
        Ok(ExprSimplifyResult::Original(self.args))
    }
}

/// Returns the result of a rewrite that replaces the call with `expr`.
#[allow(clippy::unnecessary_wraps)] // A `Rewrite` returns this result directly.
pub(crate) fn becomes(expr: Expr) -> Result<ExprSimplifyResult> {
    Ok(ExprSimplifyResult::Simplified(expr))
}

#[derive(Debug)]
struct Registered {
    function: Function,
    aliases: Vec<String>,
    signature: Signature,
    documentation: Documentation,
}

flightcache_dialect::identified_by!(Registered, |function| function.name());

impl Registered {
    /// Returns the coerced argument types and the return type, or an error if no signature accepts `types`.
    fn resolve(&self, types: &[DataType]) -> Result<(Vec<DataType>, DataType)> {
        self.function.forms.iter().find_map(|form| form.resolve(types)).ok_or_else(|| {
            let given: Vec<String> = types.iter().map(type_name).collect();
            // An internal function such as `_range` is named after the function that the user called, so hide the underscore.
            let [name, usage] = [self.name(), &self.documentation.syntax_example].map(|text| text.trim_start_matches('_'));
            plan_datafusion_err!("{name} does not take ({}). It is called as {usage}", given.join(", "))
                .because(Cause::UnknownFunction)
        })
    }
}

impl ScalarUDFImpl for Registered {
    fn name(&self) -> &str {
        self.function.names[0]
    }

    fn aliases(&self) -> &[String] {
        &self.aliases
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    /// Returns the coerced argument types. Unsupported types are returned unchanged and rejected later by `return_type`, because
    /// `DataFusion` would wrap an error from this method in a confusing message.
    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        Ok(self.resolve(types).map_or_else(|_| types.to_vec(), |(coerced, _)| coerced))
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(self.resolve(types)?.1)
    }

    fn return_field_from_args(&self, call: ReturnFieldArgs) -> Result<FieldRef> {
        let types: Vec<DataType> = call.arg_fields.iter().map(|field| field.data_type().clone()).collect();
        let of_form = self.return_type(&types)?;
        let chosen = self.function.type_by_constants.and_then(|choose| choose(call.scalar_arguments));
        let field = Field::new(self.name(), chosen.unwrap_or(of_form), true);
        Ok(Arc::new(self.function.mark.iter().fold(field, |field, mark| mark.on(field))))
    }

    fn short_circuits(&self) -> bool {
        self.function.is_lazy
    }

    fn simplify(&self, args: Vec<Expr>, context: &SimplifyContext) -> Result<ExprSimplifyResult> {
        let Some(rewrite) = self.function.rewrite else { return Ok(ExprSimplifyResult::Original(args)) };
        let types = args.iter().map(|arg| context.get_data_type(arg)).collect::<Result<Vec<_>>>()?;
        let (_, result) = self.resolve(&types)?;
        match rewrite(Call { name: self.function.names[0], args, types: &types, schema: context.schema() })? {
            ExprSimplifyResult::Simplified(expr) => {
                let coerced = ExprSimplifier::new(context.clone()).coerce(expr, context.schema())?;
                becomes(coerced.cast_to(&result, context.schema())?)
            }
            kept @ ExprSimplifyResult::Original(_) => Ok(kept),
        }
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        // Constant folding may call a function that has no kernel, before `simplify` has rewritten the call. The error is
        // harmless: constant folding then leaves the call for `simplify`.
        let Some(kernel) = self.function.kernel else { return internal_err!("{} was not rewritten", self.name()) };
        let types: Vec<DataType> = call.args.iter().map(ColumnarValue::data_type).collect();
        self.resolve(&types)?;
        let is_constant = call.args.iter().all(|arg| matches!(arg, ColumnarValue::Scalar(_)));
        let rows = if is_constant { 1 } else { call.number_rows };
        let promised = call.return_type().clone();
        let result = cast(&kernel(&Arguments::new(self.function.names[0], call, rows)?)?, &promised)?;
        Ok(if is_constant {
            ColumnarValue::Scalar(ScalarValue::try_from_array(&result, 0)?)
        } else {
            ColumnarValue::Array(result)
        })
    }

    fn documentation(&self) -> Option<&Documentation> {
        Some(&self.documentation)
    }
}
