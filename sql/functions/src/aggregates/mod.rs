//! Aggregate functions that `DataFusion` lacks, and aliases for its built-in aggregates.

mod arg_extreme;
mod frequencies;
mod shorthands;

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::{Result, plan_err};
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::aggregate_doc_sections::DOC_SECTION_GENERAL;
use datafusion::logical_expr::{AggregateUDF, Documentation, Signature, Volatility};

pub use self::shorthands::Expansion;
use crate::forms::plain;
use crate::function::documentation;

pub(crate) fn register(state: &mut SessionState) -> Result<()> {
    let all: [Vec<AggregateUDF>; 3] = [arg_extreme::all(), frequencies::all(), shorthands::all()];
    for aggregate in all.into_iter().flatten() {
        state.register_udaf(Arc::new(aggregate))?;
    }
    Ok(())
}

/// The names, signature and documentation of an aggregate function.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Description {
    name: &'static str,
    aliases: Vec<String>,
    signature: Signature,
    documentation: Documentation,
}

impl Description {
    fn new(names: &[&'static str], parameters: &str, description: &str) -> Self {
        Self {
            name: names[0],
            aliases: names[1..].iter().map(ToString::to_string).collect(),
            signature: Signature::user_defined(Volatility::Immutable),
            documentation: documentation(DOC_SECTION_GENERAL, names[0], parameters, description),
        }
    }

    /// Checks that there are exactly `count` arguments, and returns their types with each dictionary replaced by its value type.
    fn plain_types(&self, types: &[DataType], count: usize) -> Result<Vec<DataType>> {
        if types.len() != count {
            return plan_err!("it is called as {}", self.documentation.syntax_example);
        }
        Ok(types.iter().map(plain).cloned().collect())
    }
}

/// Implements the name, alias, signature and documentation methods of `AggregateUDFImpl` for a type with a `description` field.
macro_rules! described {
    () => {
        fn name(&self) -> &str {
            self.description.name
        }

        fn aliases(&self) -> &[String] {
            &self.description.aliases
        }

        fn signature(&self) -> &datafusion::logical_expr::Signature {
            &self.description.signature
        }

        fn documentation(&self) -> Option<&datafusion::logical_expr::Documentation> {
            Some(&self.description.documentation)
        }
    };
}
use described;
