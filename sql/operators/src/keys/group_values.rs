//! Adapts the key table to `DataFusion`'s `GroupValues` trait, for aggregates that are executed outside this crate.

use arrow::array::ArrayRef;
use arrow::compute::cast;
use arrow::datatypes::{DataType, SchemaRef};
use datafusion::common::{Result, internal_err};
use datafusion::logical_expr::EmitTo;
use datafusion::physical_plan::aggregates::group_values::{GroupValues, new_group_values};
use datafusion::physical_plan::aggregates::order::GroupOrdering;

use super::KeyTable;

/// Creates a table of unordered groups: this crate's if it supports the types of `keys`, and `DataFusion`'s otherwise. Callers
/// must emit all groups at once.
pub fn group_values(keys: SchemaRef) -> Result<Box<dyn GroupValues>> {
    let types: Vec<DataType> = keys.fields().iter().map(|key| key.data_type().clone()).collect();
    if KeyTable::supports(&types) {
        Ok(Box::new(Groups { table: KeyTable::new(&types), types }))
    } else {
        new_group_values(keys, &GroupOrdering::None)
    }
}

struct Groups {
    table: KeyTable,
    types: Vec<DataType>,
}

impl GroupValues for Groups {
    fn intern(&mut self, keys: &[ArrayRef], groups: &mut Vec<usize>) -> Result<()> {
        groups.clear();
        groups.extend(self.table.add(keys)?.into_iter().map(|number| number as usize));
        Ok(())
    }

    fn size(&self) -> usize {
        self.table.bytes()
    }

    fn is_empty(&self) -> bool {
        self.table.len() == 0
    }

    fn len(&self) -> usize {
        self.table.len()
    }

    fn emit(&mut self, groups: EmitTo) -> Result<Vec<ArrayRef>> {
        if groups != EmitTo::All {
            return internal_err!("unordered groups are emitted all at once");
        }
        let columns = self.table.columns(0..self.len())?;
        self.clear_shrink(0);
        columns.iter().zip(&self.types).map(|(column, data_type)| Ok(cast(column, data_type)?)).collect()
    }

    fn clear_shrink(&mut self, _: usize) {
        self.table = KeyTable::new(&self.types);
    }
}
