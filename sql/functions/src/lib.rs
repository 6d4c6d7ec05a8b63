//! The everyday SQL functions that `DataFusion` lacks, with `DuckDB`'s names and results.
//!
//! ```text
//!  syntax tree --arrows.rs--> --planner: corrections.rs, aggregates/shorthands.rs--> --analyzer: corrections.rs-->
//!              --optimizer: each Function's rewrite--> DataFusion's functions, which scans evaluate; or the Function's kernel
//! ```
//!
//! Reading order: `function`, `forms`, `arguments`; then the tables in `time`, `format`, `text`, `printf`, `regexp`, `values` and `json`; then
//! `aggregates`, `corrections` and `variant`.
//!
//! Tests: `sql/functions/src/tests.rs`, `sql/pipeline/cases/functions/`, `ci/tests/test_functions.py`.

mod aggregates;
mod arguments;
mod arrows;
mod buckets;
mod corrections;
mod format;
mod forms;
mod function;
pub mod json;
mod list_casts;
mod mixed_numbers;
mod operators;
mod printf;
mod regexp;
mod regexp_greedy;
mod regexp_position;
mod split;
#[cfg(test)]
mod tests;
mod text;
mod time;
mod type_names;
mod values;
mod variant;

use std::sync::Arc;

pub use aggregates::Expansion;
pub use arrows::make_lambdas;
pub use arrows::{bind_arrows_of_expr, bind_arrows_of_statement};
pub use corrections::{Corrections, Operators};
use datafusion::common::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::functions_nested::min_max::array_min_udf;
use datafusion::logical_expr::scalar_doc_sections::{
    DOC_SECTION_CONDITIONAL, DOC_SECTION_DATETIME, DOC_SECTION_MATH, DOC_SECTION_OTHER, DOC_SECTION_REGEX, DOC_SECTION_STRING,
};
use datafusion::logical_expr::{DocSection, ScalarUDF};
use flightcache_datafusion::calendar;
pub use format::grain::COARSEN_TIME_KEYS;
pub use mixed_numbers::{GUARD_MIXED_NUMBERS, guard_mixed_numbers};
pub use time::frames::CalendarFrames;
pub use time::series::STREAM_SERIES;
pub use time::zone::{TimeZones, cast_in_zone, set_time_zone, table_as_of, zone_name};
pub use type_names::type_name;
pub use variant::{VARIANTS, VariantPlanner, rewrite_variants};

use self::function::Function;

const SCALAR_FUNCTIONS: &[(DocSection, &[Function])] = &[
    (DOC_SECTION_DATETIME, time::parts::NUMBERS),
    (DOC_SECTION_DATETIME, time::parts::FUNCTIONS),
    (DOC_SECTION_DATETIME, time::zone::clock::PARTS),
    (DOC_SECTION_DATETIME, &[time::zone::clock::ADD, time::intervals::SCALE]),
    (DOC_SECTION_DATETIME, time::series::FUNCTIONS),
    (DOC_SECTION_DATETIME, time::arithmetic::FUNCTIONS),
    (DOC_SECTION_DATETIME, time::age::FUNCTIONS),
    (DOC_SECTION_DATETIME, format::functions::FUNCTIONS),
    (DOC_SECTION_STRING, text::FUNCTIONS),
    (DOC_SECTION_STRING, printf::FUNCTIONS),
    (DOC_SECTION_REGEX, regexp::FUNCTIONS),
    (DOC_SECTION_REGEX, &[regexp_position::POSITION]),
    (DOC_SECTION_MATH, buckets::FUNCTIONS),
    (DOC_SECTION_CONDITIONAL, values::CHOICES),
    (DOC_SECTION_MATH, values::NUMBERS),
    (DOC_SECTION_OTHER, json::TABLES[0]),
    (DOC_SECTION_OTHER, json::TABLES[1]),
    (DOC_SECTION_OTHER, json::TABLES[2]),
];

/// The query that implements `SHOW FUNCTIONS`. The caller may append a `WHERE` clause.
///
/// `DataFusion`'s own query omits functions whose signatures have no example types, such as `coalesce` and all functions of this
/// crate. Names that begin with `checked_` or `_` are internal to the planner, and are hidden.
pub const SHOW_FUNCTIONS: &str = "SELECT * FROM (
    SELECT DISTINCT r.routine_name AS function_name, coalesce(p.return_type, r.data_type) AS return_type, p.parameters, p.parameter_types,
        r.function_type, r.description, r.syntax_example
    FROM information_schema.routines AS r
    LEFT JOIN (
        SELECT specific_name, max(data_type) FILTER (WHERE parameter_mode = 'OUT') AS return_type,
            array_agg(parameter_name ORDER BY ordinal_position) FILTER (WHERE parameter_mode = 'IN') AS parameters,
            array_agg(data_type ORDER BY ordinal_position) FILTER (WHERE parameter_mode = 'IN') AS parameter_types
        FROM information_schema.parameters
        GROUP BY specific_name, rid
    ) AS p ON p.specific_name = r.routine_name AND r.function_type <> 'TABLE'
    WHERE NOT starts_with(r.routine_name, 'checked_') AND NOT starts_with(r.routine_name, '_')
) AS functions";

/// Registers this crate's functions in a session that has `DataFusion`'s defaults. `flightcache_pipeline` adds the rules and
/// planner extensions that they need.
pub fn register(state: &mut SessionState) -> Result<()> {
    variant::register(state)?;
    for (section, functions) in SCALAR_FUNCTIONS {
        for function in *functions {
            state.register_udf(function.udf(section.clone()))?;
        }
    }
    state.register_udf(Arc::new(ScalarUDF::clone(&array_min_udf()).with_aliases(["list_min"])))?;
    for function in json::of_library().into_iter().chain([calendar::date_bin(), calendar::date_trunc()]) {
        state.register_udf(function)?;
    }
    state.register_udf(Arc::clone(&time::zone::casts::FUNCTION))?;
    aggregates::register(state)
}

/// Returns whether `name` is a scalar function of this crate. All of these functions are immutable.
pub fn is_known(name: &str) -> bool {
    SCALAR_FUNCTIONS.iter().flat_map(|(_, functions)| *functions).any(|function| function.names[0] == name)
        || json::of_library().iter().any(|function| function.name() == name)
        || variant::is_function(name)
}
