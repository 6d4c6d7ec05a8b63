//! `DataFusion`'s `information_schema`, restricted to the names that a scan selects.
//!
//! `DataFusion` lists names synchronously, and opens every table for `columns`. So each scan prepares its own listing:
//!
//! 1. It lists the external catalogs, unless its filters exclude them all.
//! 2. It keeps the tables that its filters on catalog, schema and name select.
//! 3. For `columns` it opens these tables, several at a time. An unreadable table or view has no columns, and is not an error.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, RecordBatch, StringArray};
use arrow::datatypes::SchemaRef;
use datafusion::catalog::information_schema::{INFORMATION_SCHEMA_TABLES, InformationSchemaProvider};
use datafusion::catalog::{CatalogProvider, CatalogProviderList, MemTable, SchemaProvider, Session, TableProvider};
use datafusion::common::{DFSchema, Result, internal_datafusion_err};
use datafusion::datasource::ViewTable;
use datafusion::logical_expr::{Expr, LogicalPlan, TableProviderFilterPushDown, TableType};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::sql::parser::Statement as Parsed;
use datafusion::sql::sqlparser::ast::Statement as Sql;
use flightcache_datafusion::error::to_datafusion;
use flightcache_macros::async_impl;
use flightcache_table::ViewDefinition;
use futures::StreamExt as _;

use super::definition_text::create_view;
use super::{Relations, reference};
use crate::CATALOG;
use crate::resolve::{ResolvedNames, TableNames, Tables};

const SETTINGS_TABLE: &str = "df_settings";
const NAME_COLUMNS: [&str; 3] = ["table_catalog", "table_schema", "table_name"];
pub(super) const TABLES_AT_A_TIME: usize = 8;

/// Which tables a statement's information schema has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListingScope {
    All,
    /// Only the tables that the statement names, in the statement's spelling.
    ///
    /// `SHOW COLUMNS FROM orders` filters by the table name alone, and must not find `prod.sales.orders`.
    Named,
}

impl ListingScope {
    pub(crate) fn of(statement: &Parsed) -> Self {
        match statement {
            Parsed::Explain(explain) => Self::of(&explain.statement),
            Parsed::Statement(sql) if matches!(**sql, Sql::ShowColumns { .. }) => Self::Named,
            _ => Self::All,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct InformationSchema {
    pub(crate) tables: Arc<Tables>,
    pub(crate) relations: Arc<dyn Relations>,
    pub(crate) resolved: Arc<ResolvedNames>,
    pub(crate) scope: ListingScope,
}

impl InformationSchema {
    /// Builds the listing for a scan of `table`, which is a table of the information schema.
    async fn listing(&self, table: &str, state: &dyn Session, filters: &[Expr]) -> Result<Listing<ListedCatalog>> {
        let catalogs = &self.tables.catalogs;
        // External catalogs have no views.
        let lists_tables = self.scope == ListingScope::All && table != "views";
        let wanted =
            |catalog: &str| lists_tables && selected(state, filters, [vec![catalog.to_owned()]]).ok() != Some(vec![false]);
        let is_wanted = catalogs.names().iter().any(|catalog| wanted(catalog));
        let mut names = catalogs.table_names(wanted).await.map_err(to_datafusion)?;
        match self.scope {
            ListingScope::All => {
                self.tables.names.registry.discover(&self.tables.names.caller).await;
                if wanted(CATALOG) {
                    self.tables.names.registry.check_searched(&self.tables.names.caller).map_err(to_datafusion)?;
                }
                names.insert(CATALOG.to_owned(), self.tables.names.by_schema());
            }
            ListingScope::Named => {
                for name in self.resolved.lock().keys() {
                    let schemas = names.entry(name.catalog.to_string()).or_default();
                    schemas.entry(name.schema.to_string()).or_default().insert(name.table.to_string());
                }
            }
        }

        if table == "tables" && self.scope == ListingScope::All {
            let cache = &self.tables.cache;
            let is_empty =
                names.values().flat_map(BTreeMap::values).all(BTreeSet::is_empty) && (is_wanted || catalogs.names().is_empty());
            for warning in self.tables.names.registry.listing_warnings(is_empty, cache.caller()) {
                cache.meter().warn("missing_tables", &warning, &warning);
            }
        }

        let needs_columns = table == "columns";
        let opening = futures::stream::iter(selected_tables(&names, state, filters)?).map(|name| async move {
            let table = if needs_columns {
                Arc::clone(&self.relations).open_listed(reference(name.each_ref().map(String::as_str))).await
            } else {
                self.unplanned_view(&name)
            };
            (name, table)
        });
        let tables: Vec<_> = opening.buffered(TABLES_AT_A_TIME).collect().await;

        let mut listing: Listing<ListedCatalog> = Listing::default();
        for (catalog, schemas) in names {
            listing.0.insert(catalog, Listing(schemas.into_keys().map(|schema| (schema, Arc::default())).collect()));
        }
        for ([catalog, schema, name], table) in tables {
            let schema = listing.0.entry(catalog).or_default().0.entry(schema).or_default();
            Arc::make_mut(schema).0.insert(name, table);
        }
        Ok(listing)
    }

    /// Returns a placeholder for listing a view. The view is not planned, so the placeholder has no columns. It includes the
    /// view's SQL only if the caller may read the view's tables.
    fn unplanned_view(&self, [catalog, schema, name]: &[String; 3]) -> Option<Arc<dyn TableProvider>> {
        let names = &self.tables.names;
        let named = if catalog == CATALOG { names.named(&names.registered_name(schema, name)?).ok()?? } else { return None };
        let definition = create_view(&named.name, &ViewDefinition::parse(&named.text).ok()?, names);
        Some(Arc::new(ViewTable::new(LogicalPlan::default(), names.may_read_tables_of(&named).then_some(definition))))
    }
}

#[async_impl]
impl SchemaProvider for InformationSchema {
    fn table_names(&self) -> Vec<String> {
        INFORMATION_SCHEMA_TABLES.iter().map(ToString::to_string).collect()
    }

    async fn table(&self, name: &str) -> Result<Option<Arc<dyn TableProvider>>> {
        let name = name.to_ascii_lowercase();
        let Some(empty) = table_over(Listing::default(), &name).await? else { return Ok(None) };
        if !matches!(name.as_str(), "tables" | "columns" | "views" | "schemata" | SETTINGS_TABLE) {
            return Ok(Some(empty));
        }
        Ok(Some(Arc::new(InformationTable { information_schema: self.clone(), name, empty })))
    }

    fn table_exist(&self, name: &str) -> bool {
        self.table_names().contains(&name.to_ascii_lowercase())
    }
}

async fn table_over(listing: Listing<ListedCatalog>, name: &str) -> Result<Option<Arc<dyn TableProvider>>> {
    InformationSchemaProvider::new(Arc::new(listing)).table(name).await
}

/// An `information_schema` table that is computed for each scan, from the tables that the caller can see or from the session's
/// settings.
#[derive(Debug)]
struct InformationTable {
    information_schema: InformationSchema,
    name: String,
    /// `DataFusion`'s implementation of this `information_schema` table, built over an empty catalog.
    empty: Arc<dyn TableProvider>,
}

#[async_impl]
impl TableProvider for InformationTable {
    fn schema(&self) -> SchemaRef {
        self.empty.schema()
    }

    fn table_type(&self) -> TableType {
        self.empty.table_type()
    }

    fn supports_filters_pushdown(&self, filters: &[&Expr]) -> Result<Vec<TableProviderFilterPushDown>> {
        Ok(vec![TableProviderFilterPushDown::Inexact; filters.len()])
    }

    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&Vec<usize>>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        if self.name == SETTINGS_TABLE {
            return settings(self.schema(), state)?.scan(state, projection, &[], limit).await;
        }
        let listing = self.information_schema.listing(&self.name, state, filters).await?;
        let table = table_over(listing, &self.name).await?;
        let table = table.ok_or_else(|| internal_datafusion_err!("information_schema.{} is gone", self.name))?;
        table.scan(state, projection, &[], limit).await
    }
}

/// Returns the session's options.
///
/// `DataFusion`'s own table also lists the runtime's options, such as directories, which only the server's operator should see.
fn settings(schema: SchemaRef, state: &dyn Session) -> Result<MemTable> {
    let entries = state.config_options().entries();
    let columns: [StringArray; 3] = [
        entries.iter().map(|entry| Some(entry.key.as_str())).collect(),
        entries.iter().map(|entry| entry.value.as_deref()).collect(),
        entries.iter().map(|entry| Some(entry.description)).collect(),
    ];
    let batch = RecordBatch::try_new(Arc::clone(&schema), columns.map(|column| Arc::new(column) as ArrayRef).into())?;
    MemTable::try_new(schema, vec![vec![batch]])
}

/// Returns the catalog, schema and name of each table that may pass the filters.
fn selected_tables(names: &TableNames, state: &dyn Session, filters: &[Expr]) -> Result<Vec<[String; 3]>> {
    let mut tables = Vec::new();
    for (catalog, schemas) in names {
        for (schema, names) in schemas {
            tables.extend(names.iter().map(|name| [catalog.clone(), schema.clone(), name.clone()]));
        }
    }
    let columns: [Vec<String>; 3] = std::array::from_fn(|at| tables.iter().map(|table| table[at].clone()).collect());
    let passes = selected(state, filters, columns)?;
    Ok(tables.into_iter().zip(passes).filter_map(|(table, passes)| passes.then_some(table)).collect())
}

/// Returns for each row whether it may pass the filters. `columns` holds the values of the first `N` of [`NAME_COLUMNS`].
fn selected<const N: usize>(state: &dyn Session, filters: &[Expr], columns: [Vec<String>; N]) -> Result<Vec<bool>> {
    let columns = columns.map(|values| Arc::new(StringArray::from(values)) as ArrayRef);
    passing(state, filters, &RecordBatch::try_from_iter(NAME_COLUMNS.into_iter().zip(columns))?)
}

/// Returns for each row of `batch` whether it may pass the filters. A filter that needs other columns passes every row.
pub(super) fn passing(state: &dyn Session, filters: &[Expr], batch: &RecordBatch) -> Result<Vec<bool>> {
    let schema = DFSchema::try_from(batch.schema())?;
    let mut passes = vec![true; batch.num_rows()];
    for filter in filters {
        let filter = state.create_physical_expr(filter.clone(), &schema);
        let Ok(values) = filter.and_then(|filter| filter.evaluate(batch)?.into_array(batch.num_rows())) else { continue };
        let Some(values) = values.as_boolean_opt() else { continue };
        for (row, passes) in passes.iter_mut().enumerate() {
            *passes &= values.is_valid(row) && values.value(row);
        }
    }
    Ok(passes)
}

/// Catalogs, schemas or tables by name.
#[derive(Clone, Debug, Default)]
struct Listing<T>(BTreeMap<String, T>);

type ListedCatalog = Listing<Arc<ListedSchema>>;
/// The tables and views of one schema, by name. A table's entry is `None` if the table was not opened or is unreadable. A view's
/// entry is `None` only if its columns were requested and could not be determined.
type ListedSchema = Listing<Option<Arc<dyn TableProvider>>>;

impl CatalogProviderList for Listing<ListedCatalog> {
    fn register_catalog(&self, _: String, _: Arc<dyn CatalogProvider>) -> Option<Arc<dyn CatalogProvider>> {
        None
    }

    fn catalog_names(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    fn catalog(&self, name: &str) -> Option<Arc<dyn CatalogProvider>> {
        Some(Arc::new(self.0.get(name)?.clone()))
    }
}

impl CatalogProvider for ListedCatalog {
    fn schema_names(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    fn schema(&self, name: &str) -> Option<Arc<dyn SchemaProvider>> {
        Some(Arc::clone(self.0.get(name)?) as Arc<dyn SchemaProvider>)
    }
}

#[async_impl]
impl SchemaProvider for ListedSchema {
    fn table_names(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    async fn table(&self, name: &str) -> Result<Option<Arc<dyn TableProvider>>> {
        Ok(self.0.get(name).cloned().flatten())
    }

    async fn table_type(&self, name: &str) -> Result<Option<TableType>> {
        Ok(self.0.get(name).map(|table| table.as_ref().map_or(TableType::Base, |table| table.table_type())))
    }

    fn table_exist(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }
}

#[cfg(test)]
mod tests {
    use datafusion::prelude::{SessionContext, col, lit};

    use super::*;

    #[test]
    fn filters_on_names_select_tables_and_others_pass_all() {
        let schema = |name: &str, tables: &[&str]| (name.to_owned(), tables.iter().map(ToString::to_string).collect());
        let names =
            TableNames::from([("prod".to_owned(), [schema("risk", &["orders"]), schema("sales", &["items", "orders"])].into())]);
        let state = SessionContext::new().state();
        let tables = |filters: &[Expr]| -> Vec<String> {
            selected_tables(&names, &state, filters).unwrap().iter().map(|name| name.join(".")).collect()
        };
        let is_orders = col("table_name").like(lit("ord%"));
        let is_id = col("column_name").eq(lit("id"));
        assert_eq!(tables(&[is_orders.clone(), is_id.clone()]), ["prod.risk.orders", "prod.sales.orders"]);
        assert_eq!(tables(&[is_orders.clone(), col("table_schema").eq(lit("sales"))]), ["prod.sales.orders"]);
        assert_eq!(tables(&[is_orders.clone().or(is_id)]).len(), 3);

        let catalogs = |filter: Expr| selected(&state, &[filter], [vec!["prod".to_owned()]]).unwrap();
        assert_eq!(catalogs(col("table_catalog").eq(lit(CATALOG))), [false]);
        assert_eq!(catalogs(is_orders), [true]);
    }
}
