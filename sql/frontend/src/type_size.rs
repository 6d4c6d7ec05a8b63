//! Limits the size of a column's type. Each `struct(x, x)` doubles it, and the planner walks it for each use of the column.

use arrow::datatypes::DataType;
use datafusion::common::{Result, resources_err};
use flightcache_piece::children;
use flightcache_proto::cause::Cause;

use crate::error::Because as _;

/// Maximum nesting depth. Arrow's readers reject deeper schemas, and threads with small stacks encode schemas.
const MAX_DEPTH: usize = 60;
const MAX_FIELDS: usize = 100_000;

/// Returns the number of fields within a type, at any depth. Fails if the type is too large.
pub fn count_nested_fields(data_type: &DataType) -> Result<usize> {
    let mut count = 0;
    add(data_type, 1, &mut count).because(Cause::StatementLimit).map(|()| count)
}

fn add(data_type: &DataType, depth: usize, count: &mut usize) -> Result<()> {
    if depth > MAX_DEPTH {
        return resources_err!("a type of the statement has more than {MAX_DEPTH} levels");
    }
    if *count > MAX_FIELDS {
        return resources_err!("a type of the statement has more than {MAX_FIELDS} fields");
    }
    let mut within = |inner: &DataType| {
        *count += 1;
        add(inner, depth + 1, count)
    };
    match data_type {
        DataType::Dictionary(_, values) => within(values),
        DataType::RunEndEncoded(_, values) => within(values.data_type()),
        DataType::Union(fields, _) => fields.iter().try_for_each(|(_, field)| within(field.data_type())),
        other => children(other).iter().try_for_each(|field| within(field.data_type())),
    }
}
