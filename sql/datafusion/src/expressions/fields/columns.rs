//! Rewrites expressions that access a field of a column into references to additional columns.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{DataType, FieldRef, Fields, Schema, SchemaRef};
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{Column, Result, ScalarValue};
use datafusion::logical_expr::{Expr, ScalarUDF};
use datafusion::physical_expr::expressions::{BinaryExpr, CaseExpr, Column as PhysicalColumn, Literal};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use flightcache_variant::{EXTRACT_FUNCTION, Extraction, is_variant};

use super::{FIELD_OF_ITEMS, FieldPath, fields_within, name_of_call};
use crate::expressions::amended::built_in;

/// A table's columns, followed by one column for each requested field.
#[derive(Clone, Debug)]
pub struct FieldColumns {
    table: SchemaRef,
    fields: Vec<(FieldPath, FieldRef)>,
    /// The positions of the fields among all columns, by name.
    positions: HashMap<String, usize>,
    is_closed: bool,
}

impl FieldColumns {
    pub fn new(table: &SchemaRef) -> Self {
        Self { table: Arc::clone(table), fields: Vec::new(), positions: HashMap::new(), is_closed: false }
    }

    /// Creates a column list with only the table's top-level columns. Nested fields cannot be added to it as extra columns.
    pub fn closed(table: &SchemaRef) -> Self {
        Self { is_closed: true, ..Self::new(table) }
    }

    /// Returns the table's schema, without the added fields.
    pub fn table(&self) -> SchemaRef {
        Arc::clone(&self.table)
    }

    /// Returns the paths of the added fields, in column order.
    pub fn paths(&self) -> impl Iterator<Item = &FieldPath> {
        self.fields.iter().map(|(path, _)| path)
    }

    /// Returns the path of the added field at index `column`, or `None` for a column of the table.
    pub fn path_of(&self, column: usize) -> Option<&FieldPath> {
        self.fields.get(column.checked_sub(self.table.fields().len())?).map(|(path, _)| path)
    }

    /// Returns the schema of the table's columns followed by the added fields.
    pub fn schema(&self) -> SchemaRef {
        if self.fields.is_empty() {
            return Arc::clone(&self.table);
        }
        let fields: Fields = self.table.fields().iter().chain(self.fields.iter().map(|(_, field)| field)).cloned().collect();
        Arc::new(Schema::new_with_metadata(fields, self.table.metadata().clone()))
    }

    /// Returns the column index of the field with this name, and adds the field if it is new. Returns `None` if the name is not a
    /// field path.
    pub fn add(&mut self, name: &str) -> Option<usize> {
        if !name.contains(['.', ':', '[']) {
            return None;
        }
        if let Some(&at) = self.positions.get(name) {
            return Some(at);
        }
        let path = FieldPath::parse(self.table.fields(), name).or_else(|| FieldPath::parse_calls(self.table.fields(), name));
        let path = path.filter(|_| !self.is_closed)?;
        let field = Arc::new(path.field(self.table.fields(), name));
        let at = self.table.fields().len() + self.fields.len();
        self.fields.push((path, field));
        self.positions.insert(name.to_owned(), at);
        Some(at)
    }

    fn add_path(&mut self, path: Option<FieldPath>) -> Option<(String, usize)> {
        let name = path?.name(self.table.fields())?;
        let at = self.add(&name)?;
        Some((name, at))
    }

    /// Replaces the field accesses in an expression over the table by columns, which are added as needed.
    ///
    /// A column is computed for all rows. So a cast that may fail is not replaced if a condition may skip it for some rows.
    pub fn physical(&mut self, expr: Arc<dyn PhysicalExpr>) -> Result<Arc<dyn PhysicalExpr>> {
        let is_guarded = guards_a_cast(&expr, self.table.fields());
        expr.transform_down(|expr| {
            Ok(match self.add_path(access_of(&expr, self.table.fields()).filter(|path| !is_guarded || !path.may_fail())) {
                Some((name, at)) => Transformed::yes(Arc::new(PhysicalColumn::new(&name, at)) as _),
                None => Transformed::no(expr),
            })
        })
        .data()
    }

    /// Replaces the expensive calls in an expression over the table by columns, which are added as needed.
    pub(crate) fn with_calls(&mut self, expr: Arc<dyn PhysicalExpr>) -> Result<Arc<dyn PhysicalExpr>> {
        expr.transform_down(|expr| {
            let column =
                name_of_call(&expr, self.table.fields()).and_then(|name| Some(PhysicalColumn::new(&name, self.add(&name)?)));
            Ok(column.map_or(Transformed::no(expr), |column| Transformed::yes(Arc::new(column) as _)))
        })
        .data()
    }

    /// Like [`FieldColumns::physical`], for a logical expression.
    pub fn logical(&mut self, expr: Expr) -> Result<Expr> {
        let is_guarded = expr.exists(|expr| Ok(expr.short_circuits()))?;
        expr.transform_down(|expr| {
            let path = matches!(expr, Expr::ScalarFunction(_)).then(|| logical_path(&expr, self.table.fields())).flatten();
            let column = |(name, _)| Transformed::yes(Expr::Column(Column::new_unqualified(name)));
            Ok(self.add_path(path.filter(|path| !is_guarded || !path.may_fail())).map_or(Transformed::no(expr), column))
        })
        .data()
    }
}

/// Returns the path of the field that an expression accesses, or `None` if the expression is not purely a field access.
pub fn access_of(expr: &Arc<dyn PhysicalExpr>, columns: &Fields) -> Option<FieldPath> {
    let call = expr.downcast_ref::<ScalarFunctionExpr>()?;
    let (whole, keys) = call.args().split_first().filter(|_| is_access(call.fun()))?;
    let path = match whole.downcast_ref::<PhysicalColumn>() {
        Some(column) => FieldPath::whole(columns.get(column.index()).map(|_| column.index())?),
        None => access_of(whole, columns)?,
    };
    keys.iter().try_fold(path, |path, key| step(path, call.name(), key.downcast_ref::<Literal>()?.value(), columns))
}

/// Returns whether an expression both has a variant cast that may fail, and evaluates some operands only for some rows.
pub(crate) fn guards_a_cast(expr: &Arc<dyn PhysicalExpr>, columns: &Fields) -> bool {
    let is_lazy = |expr: &Arc<dyn PhysicalExpr>| {
        Ok(expr.is::<CaseExpr>()
            || expr.downcast_ref::<BinaryExpr>().is_some_and(|binary| binary.op().is_logic_operator())
            || expr.downcast_ref::<ScalarFunctionExpr>().is_some_and(|call| call.fun().short_circuits()))
    };
    let may_fail = |expr: &Arc<dyn PhysicalExpr>| Ok(access_of(expr, columns).is_some_and(|path| path.may_fail()));
    expr.exists(may_fail).unwrap_or(true) && expr.exists(is_lazy).unwrap_or(true)
}

fn logical_path(expr: &Expr, columns: &Fields) -> Option<FieldPath> {
    match expr {
        Expr::Column(column) => Some(FieldPath::whole(columns.find(&column.name)?.0)),
        Expr::ScalarFunction(call) if is_access(&call.func) => {
            let (whole, keys) = call.args.split_first()?;
            keys.iter().try_fold(logical_path(whole, columns)?, |path, key| step(path, call.name(), key.as_literal()?, columns))
        }
        _ => None,
    }
}

pub(crate) fn is_access(function: &ScalarUDF) -> bool {
    match function.name() {
        // A user's function may have the same name.
        "get_field" => *built_in(function) == *datafusion::functions::core::get_field(),
        name => name == FIELD_OF_ITEMS || name == EXTRACT_FUNCTION,
    }
}

/// Extends `path` by one key of an accessor function. Returns `None` if the key selects no field, as with the key of a map.
fn step(mut path: FieldPath, function: &str, key: &ScalarValue, columns: &Fields) -> Option<FieldPath> {
    let key = key.try_as_str().flatten().filter(|_| path.extraction.is_none())?;
    let is_in_list = path.fields(columns).any(|field| !matches!(field.data_type(), DataType::Struct(_)));
    let last = path.fields(columns).last()?;
    if function == EXTRACT_FUNCTION {
        path.extraction = Some(Extraction::parse(key).filter(|_| is_variant(last) && !is_in_list)?);
    } else {
        let (at, _) = fields_within(last).filter(|_| is_in_list == (function == FIELD_OF_ITEMS))?.find(key)?;
        path.steps.push(at);
    }
    Some(path)
}
