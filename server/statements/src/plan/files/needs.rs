//! Derives the files that a statement's scans need from its plan and the names of partition columns, without I/O.
//!
//! The plan that runs may differ from the plan that is optimised here.
//! The difference is safe, because both plans have the same result on any table, and the plan here does not depend on the files
//! that are left out.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::datatypes::{DataType, FieldRef};
use datafusion::common::{DFSchema, TableReference};
use datafusion::execution::SessionState;
use datafusion::logical_expr::expr_rewriter::unnormalize_col;
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator, TableScan};
use flightcache_datafusion::predicate;
use flightcache_dialect::walk::{contains, for_each_expr, for_each_node};
use flightcache_engine::describe::{FileFilter, NeededFiles};

use super::types::{TypeUses, has_leaf};
use crate::resolve::{DirectoryId, Need, Needs, STAND_IN};

/// A directory of which a statement may need only some files.
pub(super) struct Directory {
    pub(super) id: DirectoryId,
    /// The names by which the statement has opened the directory.
    pub(super) names: Vec<TableReference>,
    /// The names of the partition columns, in lower case.
    pub(super) partitions: BTreeSet<String>,
}

/// Collects the files that the scans of one statement need.
pub(super) struct NeedCollector<'a> {
    state: &'a SessionState,
    types: &'a TypeUses,
    /// Whether the statement's result may include all columns of a table.
    has_wildcard: bool,
    directories: &'a [Directory],
    needs: Needs,
    /// The directories that should be opened with all their files. The statement reads rows from only some files, but depends on
    /// the columns and types of the others.
    pub(super) wanted_whole: BTreeSet<DirectoryId>,
    /// Whether the chosen files are valid only for the current request. This is set if the choice depends on subfolders of a
    /// very large directory. The directory's listing id does not cover all subfolders, so a later request could not detect that
    /// they have changed.
    pub(super) is_for_one_request: bool,
}

/// Returns the names of the outer columns that a plan's correlated subqueries refer to.
///
/// The plan may have been built from only some of a table's files. If another file has a column with one of these names, the
/// subquery should use that column instead of the outer column.
pub(crate) fn outer_names(plan: &LogicalPlan) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for_each_node(plan, |node| {
        if let LogicalPlan::Subquery(subquery) = node {
            for outer in &subquery.outer_ref_columns {
                if let Expr::OuterReferenceColumn(_, column) = outer {
                    names.insert(column.name.clone());
                }
            }
        }
    });
    names
}

/// Returns the column aliases in a plan, except for trivial ones such as `a AS a`.
///
/// The plan may have been built from only some of a table's files. If another file has a column with an alias's name, most
/// clauses should use that column instead of the alias.
pub(crate) fn aliases(plan: &LogicalPlan) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for_each_expr(plan, |_, expr| {
        if let Expr::Alias(alias) = expr
            && alias.expr.try_as_col().is_none_or(|column| !column.name.eq_ignore_ascii_case(&alias.name))
        {
            names.insert(alias.name.clone());
        }
    });
    names
}

impl<'a> NeedCollector<'a> {
    pub(super) fn new(state: &'a SessionState, types: &'a TypeUses, has_wildcard: bool, directories: &'a [Directory]) -> Self {
        Self {
            state,
            types,
            has_wildcard,
            directories,
            needs: Needs::new(),
            wanted_whole: BTreeSet::new(),
            is_for_one_request: false,
        }
    }

    /// Returns which files the statement needs from each directory. A directory that is never scanned is used only for its
    /// schema, and so needs all files.
    pub(super) fn finish(mut self) -> Needs {
        self.needs.retain(|id, _| !self.wanted_whole.contains(id));
        self.directories.iter().map(|Directory { id, .. }| (id.clone(), self.needs.remove(id).unwrap_or(Need::ALL))).collect()
    }

    /// Returns the directories that a scan may read, under any search path.
    pub(super) fn directories_of(&self, scan: &TableScan) -> Vec<&'a Directory> {
        self.directories.iter().filter(|directory| directory.names.iter().any(|name| scan.table_name.resolved_eq(name))).collect()
    }

    pub(super) fn add(&mut self, directory: &Directory, need: Need) {
        let need = self.needs.remove(&directory.id).unwrap_or(Need::NONE).union(need);
        self.needs.insert(directory.id.clone(), need);
    }

    /// Returns the files that may match conditions on a scan's partition columns, or `None` if no predicate can
    /// express the conditions.
    pub(super) fn matching(&self, scan: &TableScan, conjuncts: impl Iterator<Item = Expr>) -> Option<Need> {
        let table = DFSchema::try_from(scan.source.schema()).ok()?;
        let physical = conjuncts.filter_map(|conjunct| self.state.create_physical_expr(unnormalize_col(conjunct), &table).ok());
        let predicate = predicate::write([], &physical.collect::<Vec<_>>(), table.as_arrow())??;
        Some(Need::Files(NeededFiles::Matching([FileFilter::Predicate(predicate.to_bytes())].into())))
    }

    /// Marks the directories that must be opened with all their files to get the right column types. There are two cases. An
    /// unopened file could widen a column's type, and so change a computed value. Or a result column has only the type `Null`
    /// in the open files.
    pub(super) fn add_type_uses(&mut self, analysed: &LogicalPlan) {
        let TypeUses { by_values, by_result, .. } = self.types;
        let matters = |field: &FieldRef| {
            by_values.contains(field.name()) && !field.data_type().is_string()
                || by_result.contains(field.name()) && has_leaf(field.data_type(), &DataType::is_null)
        };
        for_each_node(analysed, |node| {
            if let LogicalPlan::TableScan(scan) = node {
                for directory in self.directories_of(scan) {
                    if has_file_column(scan, directory, &matters) {
                        self.wanted_whole.insert(directory.id.clone());
                    }
                }
            }
        });
    }

    pub(super) fn add_scans(&mut self, optimised: &LogicalPlan) {
        // Conditions with subqueries stay in the filter above a scan. That filter is visited before the scan.
        let mut above = Vec::new();
        for_each_node(optimised, |node| match node {
            LogicalPlan::Filter(filter) => {
                above.extend(
                    split_conjunction(&filter.predicate).into_iter().map(|part| (Arc::as_ptr(&filter.input), part.clone())),
                );
            }
            LogicalPlan::TableScan(scan) => {
                let conditions: Vec<_> =
                    above.extract_if(.., |(input, _)| std::ptr::eq(*input, node)).map(|(_, part)| part).collect();
                for directory in self.directories_of(scan) {
                    let need = self.of_scan(scan, &conditions, directory);
                    self.add(directory, need);
                }
            }
            _ => {}
        });
    }

    fn of_scan(&mut self, scan: &TableScan, above: &[Expr], directory: &Directory) -> Need {
        // The projection lacks the columns that only the scan's own filters read.
        let filtered: BTreeSet<&String> = scan.filters.iter().flat_map(Expr::column_refs).map(|column| &column.name).collect();
        let is_read = |name: &String| filtered.contains(name) || scan.projected_schema.has_column_with_unqualified_name(name);
        if has_file_column(scan, directory, &|field| field.metadata().contains_key(STAND_IN) && is_read(field.name())) {
            self.wanted_whole.insert(directory.id.clone());
        }
        if let Some(rows) = scan.fetch.filter(|&rows| rows > 0 && scan.filters.is_empty()) {
            return Need::Files(NeededFiles::Rows(rows as u64));
        }
        let has_subquery = |part: Expr| contains(&part, |expr| matches!(expr, Expr::ScalarSubquery(_)));
        let awaits_subquery = above.iter().filter_map(|part| on_partitions(part, directory)).any(has_subquery);
        // A filter compares a partition column with a subquery, so the files are best chosen after the subquery has run. By
        // then the client has already received the result's schema. Postpone the choice only if the chosen files cannot change
        // that schema.
        if awaits_subquery
            && !self.has_wildcard
            && !has_file_column(scan, directory, &|field| self.types.by_result.contains(field.name()))
        {
            return Need::PerScan;
        }
        self.matching(scan, scan.filters.iter().filter_map(|filter| on_partitions(filter, directory))).unwrap_or(Need::ALL)
    }

    /// Records the files that a statement with unbound parameters needs. Such a statement is planned only to report its result
    /// columns, which should match the columns that it returns when it is executed.
    pub(super) fn add_open_scans(&mut self, analysed: &LogicalPlan) {
        let mut scans = Vec::new();
        let mut conditions = Vec::new();
        let mut takes_any_rows = matches!(analysed, LogicalPlan::Limit(_));
        for_each_node(analysed, |node| {
            match node {
                LogicalPlan::TableScan(scan) => scans.extend(self.directories_of(scan)),
                LogicalPlan::Filter(filter) => conditions.push(filter.predicate.clone()),
                LogicalPlan::Join(join) => conditions.extend(join.filter.clone()),
                _ => {}
            }
            takes_any_rows &= matches!(
                node,
                LogicalPlan::Limit(_) | LogicalPlan::Projection(_) | LogicalPlan::SubqueryAlias(_) | LogicalPlan::TableScan(_)
            );
        });
        // `SELECT *` without a limit needs the columns of all files. Each scanned table was given a placeholder column that
        // only `*` selects. If the result has one placeholder per scan, then `*` covers every scan.
        let stand_ins = analysed.schema().fields().iter().filter(|field| field.name().starts_with(STAND_IN));
        let has_all_columns = stand_ins.count() >= scans.len();
        for directory in scans {
            if has_all_columns {
                self.wanted_whole.insert(directory.id.clone());
            }
            let is_filtered = conditions.iter().any(|condition| on_partitions(condition, directory).is_some());
            let files = if is_filtered || takes_any_rows { NeededFiles::Rows(takes_any_rows.into()) } else { NeededFiles::All };
            self.add(directory, Need::Files(files));
        }
    }
}

/// Returns whether a scan's table has a column that satisfies `is_it` and is not a partition column.
fn has_file_column(scan: &TableScan, directory: &Directory, is_it: &dyn Fn(&FieldRef) -> bool) -> bool {
    scan.source.schema().fields().iter().any(|field| is_it(field) && !directory.partitions.contains(&field.name().to_lowercase()))
}

/// Returns what a condition implies about the partition columns alone.
/// For `day = 1 AND a > 0 OR day = 2`, that is `day = 1 OR day = 2`.
fn on_partitions(condition: &Expr, directory: &Directory) -> Option<Expr> {
    let columns = condition.column_refs();
    if columns.iter().all(|column| directory.partitions.contains(&column.name.to_lowercase())) {
        return (!columns.is_empty()).then(|| condition.clone());
    }
    let Expr::BinaryExpr(BinaryExpr { left, op, right }) = condition else { return None };
    match op {
        Operator::And => [left, right].into_iter().filter_map(|part| on_partitions(part, directory)).reduce(Expr::and),
        Operator::Or => Some(on_partitions(left, directory)?.or(on_partitions(right, directory)?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::{Field, Schema};
    use datafusion::execution::SessionStateBuilder;
    use datafusion::logical_expr::builder::table_scan_with_filter_and_fetch;
    use datafusion::logical_expr::{col, lit};

    use super::*;

    /// Returns the files that scans with these filters and limits need of the table `t`, whose partition column is `day`.
    fn need(scans: &[(Option<Expr>, Option<usize>)], by_values: &[&str]) -> Need {
        let schema = Schema::new(["day", "amount"].map(|name| Field::new(name, DataType::Int32, true)).to_vec());
        let directories = [Directory { id: (String::new(), 0), names: vec!["t".into()], partitions: ["day".to_owned()].into() }];
        let by_values = by_values.iter().map(ToString::to_string).collect();
        let types = TypeUses { by_values, by_result: BTreeSet::new(), by_order: BTreeSet::new(), by_spelling: BTreeSet::new() };
        let state = SessionStateBuilder::new().build();
        let mut collector = NeedCollector::new(&state, &types, false, &directories);
        for (filter, fetch) in scans {
            let scan = table_scan_with_filter_and_fetch(Some("t"), &schema, None, Vec::from_iter(filter.clone()), *fetch);
            let scan = scan.unwrap().build().unwrap();
            collector.add_type_uses(&scan);
            collector.add_scans(&scan);
        }
        collector.finish().into_values().next().unwrap()
    }

    #[test]
    fn only_partition_columns_and_plain_limits_rule_files_out() {
        let day = |value: i32| col("day").eq(lit(value));
        let large = || col("amount").gt(lit(9));
        let filtered = |filter: Expr| need(&[(Some(filter), None)], &[]);
        assert!(matches!(filtered(day(1)), Need::Files(NeededFiles::Matching(_))));
        assert_ne!(filtered(day(1)), filtered(day(2)));
        assert_eq!(filtered(day(1).and(large())), filtered(day(1)));
        assert_eq!(filtered(day(1).and(large()).or(day(2))), filtered(day(1).or(day(2))));
        assert_eq!(need(&[(None, Some(5))], &[]), Need::Files(NeededFiles::Rows(5)));
        assert_eq!(need(&[(Some(day(1)), None)], &["day"]), filtered(day(1)));
        for all in [
            filtered(large()),
            filtered(day(1).or(large())),
            need(&[(Some(large()), Some(5))], &[]),
            need(&[(Some(day(1)), None), (None, None)], &[]),
            need(&[(Some(day(1)), None)], &["amount"]),
            need(&[], &[]),
        ] {
            assert_eq!(all, Need::ALL);
        }
    }
}
