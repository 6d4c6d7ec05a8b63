//! Makes the query engine behave like `PostgreSQL` 15. This crate handles no connections, and reads no tables.
//!
//! ```text
//!  syntax tree --syntax/--> tree with hooks --DataFusion's planner, which calls planner/--> plan, which may call kernels.rs
//!  Arrow array --values/--> text, binary or JSON            text --values/--> constant
//! ```
//!
//! All differences between the dialects are resolved during planning. A plan is therefore independent of its dialect, and one
//! statement can use views of both dialects.
//!
//! Reading order: [`Type`], [`values`], [`use_dialect`], [`catalog`].
//!
//! Tests: `sql/pipeline/cases/postgres/`, `ci/tests/test_postgres_sql.py`, `ci/tests/test_postgres_tools.py`.

pub mod catalog;
mod kernels;
mod names;
mod patterns;
mod planner;
mod syntax;
mod types;
pub mod values;

use std::sync::{Arc, LazyLock};

use chrono::{DateTime, Utc};
use datafusion::common::Result;
use datafusion::common::config::Dialect;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::prelude::SessionConfig;
use flightcache_frontend::identifiers::{DialectRewrite, PlanRewrite};

pub use self::kernels::{register, text_function};
pub use self::names::{offset_of_posix_zone, quote_literal, quote_name, split_names};
pub use self::syntax::{SCHEMA_SEPARATOR, Scope};
pub use self::types::{Scalar, Type};
pub use self::values::IntervalStyle;

/// The version of `PostgreSQL` whose behaviour this crate emulates.
pub const VERSION: &str = "15.0";

/// The time that `pg_postmaster_start_time` returns. The server initialises it when it opens its `PostgreSQL` port.
pub static STARTED: LazyLock<DateTime<Utc>> = LazyLock::new(Utc::now);

/// Configures a statement's own copy of a session to plan in the `PostgreSQL` dialect. The session must have a time zone, and the
/// functions that [`register`] adds.
pub fn use_dialect(state: &mut SessionState, scope: Scope, interval_style: IntervalStyle) -> Result<()> {
    let options = state.config_mut().options_mut();
    options.sql_parser.dialect = Dialect::PostgreSQL;
    options.sql_parser.parse_float_as_decimal = true;
    let zone = options.execution.time_zone.as_deref().unwrap_or("UTC").into();
    set_scope(state.config_mut(), scope);
    state.config_mut().set_extension(Arc::new(PlanRewrite(planner::rewrite_plan)));
    state.register_expr_planner(Arc::new(planner::Planner { zone, interval_style }))
}

/// Changes the database and the search path of a session that was configured with [`use_dialect`].
pub fn set_scope(config: &mut SessionConfig, scope: Scope) {
    config.set_extension(Arc::new(DialectRewrite(Box::new(move |statement, state| syntax::rewrite(statement, state, &scope)))));
}
