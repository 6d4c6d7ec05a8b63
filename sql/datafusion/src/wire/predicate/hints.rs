//! Predicates with hints: the filters of joins and top-k operators, which the plan checks again.
//!
//! Hints are optional filters: a server may skip them, and never caches a result that they have filtered. So they are sent
//! separately from the exact filters.

use std::sync::Arc;

use arrow::datatypes::Schema;
use datafusion::physical_expr::expressions::{Column, DynamicFilterPhysicalExpr, DynamicFilterTracking, InListExpr};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr, split_conjunction};
use flightcache_piece::KeySet;
use flightcache_proto::predicate::{self as wire, HINTS_VERSION, Hint, HintKind, Keys, MAX_BYTES, MAX_HINTS, MAX_KEY_SET_BYTES};

use super::write::items;
use super::{InKeySet, TypedPredicate, Writer, write_for};

/// Minimum length of an `IN` list that is converted to a key set. Shorter lists stay lists, which also prune row groups by
/// Parquet's Bloom filters.
const MIN_LISTED_KEYS: usize = 9;
/// Maximum size in bytes of a bitmap that is built from an `IN` list.
const MAX_LIST_BITMAP_BYTES: usize = 1 << 20;
/// Bytes of keys that a request may always carry, however few rows it reads.
const FREE_KEY_BYTES: usize = 16 << 10;

/// The options that determine which dynamic filters of joins and top-k a request carries, and in which form.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HintOptions {
    pub(crate) server_version: u32,
    /// Whether the cache is in this process, in which case key sets are passed by reference.
    pub(crate) is_in_process: bool,
    /// Number of rows that the request reads. Its key sets may take one byte per row, because larger sets would cost more than
    /// they save.
    pub(crate) rows: u64,
}

/// Builds the predicate of one request. Returns `None` if the `exact` filters cannot be encoded together, and `Some(None)` if
/// there is nothing to send.
///
/// The plan evaluates the `dynamic` filters again, so the server need not apply them. Their conjuncts that never change are sent
/// as exact filters where they can be encoded. Their other conjuncts, and `join_conditions`, are sent as optional filters
/// (hints). A server of predicate version 1 gets `dynamic` as exact filters.
#[allow(clippy::option_option)]
pub(crate) fn write_with_hints(
    exact: &[Arc<dyn PhysicalExpr>],
    dynamic: &[Arc<dyn PhysicalExpr>],
    join_conditions: &[Arc<dyn PhysicalExpr>],
    table: &Schema,
    options: HintOptions,
) -> Option<Option<TypedPredicate>> {
    if options.server_version < HINTS_VERSION {
        return write_for(options.server_version, exact, dynamic, table);
    }
    let changes = |conjunct: &&Arc<dyn PhysicalExpr>| DynamicFilterTracking::classify(conjunct).contains_dynamic_filter();
    let (changing, constant): (Vec<_>, Vec<_>) = dynamic.iter().flat_map(split_conjunction).partition(changes);
    let mut writer = Writer::for_server(table, options.server_version);
    let conjuncts = writer.conjuncts(exact, constant.iter().copied())?;
    let mut hints = HintWriter {
        table,
        is_in_process: options.is_in_process,
        wire_bytes_left: (options.rows as usize).clamp(FREE_KEY_BYTES, MAX_BYTES / 2),
        memory_bytes_left: MAX_KEY_SET_BYTES,
        hints: Vec::new(),
    };
    for condition in join_conditions.iter().chain(changing) {
        hints.add(condition, &mut writer);
    }
    // If the predicate is too long with the optional filters (hints), try again without them.
    writer.predicate(conjuncts, hints.hints).or_else(|| write_for(options.server_version, exact, constant, table))
}

struct HintWriter<'a> {
    table: &'a Schema,
    is_in_process: bool,
    /// Remaining byte budgets for encoded key sets: their size in the message, and their memory on the server once decoded.
    wire_bytes_left: usize,
    memory_bytes_left: usize,
    hints: Vec<Hint>,
}

impl HintWriter<'_> {
    /// Adds an optional filter, which the server may skip, for each conjunct that can be encoded.
    fn add(&mut self, condition: &Arc<dyn PhysicalExpr>, writer: &mut Writer<'_>) {
        for conjunct in split_conjunction(condition) {
            if let Some(dynamic) = conjunct.downcast_ref::<DynamicFilterPhysicalExpr>() {
                if let Ok(current) = dynamic.current() {
                    self.add(&current, writer);
                }
            } else if self.hints.len() < MAX_HINTS {
                let key_set = self.key_set(conjunct).map(HintKind::KeySet);
                let kind = key_set.or_else(|| writer.try_wider(conjunct).map(HintKind::Expression));
                self.hints.extend(kind.map(|kind| Hint { kind: Some(kind) }));
            }
        }
    }

    /// Converts a conjunct to an optional filter by a set of keys, if it tests a column against a key set or a list of
    /// integers.
    fn key_set(&mut self, conjunct: &Arc<dyn PhysicalExpr>) -> Option<wire::KeySet> {
        let table = self.table;
        let name =
            |expr: &Arc<dyn PhysicalExpr>| Some(table.fields().get(expr.downcast_ref::<Column>()?.index())?.name().clone());
        if let Some(list) = conjunct.downcast_ref::<InListExpr>() {
            let column = name(list.expr()).filter(|_| !list.negated() && list.len() >= MIN_LISTED_KEYS)?;
            let set = KeySet::from_arrays(&[items(list)?], MAX_LIST_BITMAP_BYTES)?;
            return Some(wire::KeySet { column, keys: Some(self.encoded(&set, &set.to_bytes())?) });
        }
        let call = conjunct.downcast_ref::<ScalarFunctionExpr>()?;
        let set = call.fun().inner().downcast_ref::<InKeySet>()?;
        let column = name(call.args().first()?)?;
        let keys =
            if self.is_in_process { Keys::Reference(set.reference().to_vec()) } else { self.encoded(set.keys(), set.encoded())? };
        Some(wire::KeySet { column, keys: Some(keys) })
    }

    /// Charges an encoded set to the request's budgets. Returns `None` if the set does not fit.
    fn encoded(&mut self, set: &KeySet, bytes: &[u8]) -> Option<Keys> {
        let wire_bytes_left = self.wire_bytes_left.checked_sub(bytes.len())?;
        self.memory_bytes_left = self.memory_bytes_left.checked_sub(set.weight_bytes())?;
        self.wire_bytes_left = wire_bytes_left;
        Some(Keys::Encoded(bytes.to_vec()))
    }
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::{DataType, Field};
    use datafusion::logical_expr::{Operator, ScalarUDF};
    use datafusion::physical_expr::expressions::{binary, col, lit};
    use datafusion::prelude::{col as column, lit as literal};
    use flightcache_proto::ErrorKind;
    use flightcache_proto::predicate::{FIRST_VERSION, Predicate};

    use super::super::{key_set_of, read, read_parts};
    use super::*;

    const REMOTE: HintOptions = HintOptions { server_version: HINTS_VERSION, is_in_process: false, rows: 0 };

    fn table() -> Schema {
        Schema::new(vec![Field::new("a", DataType::Int64, true), Field::new("b", DataType::Int64, true)])
    }

    fn greater(name: &str, value: i64) -> Arc<dyn PhysicalExpr> {
        binary(col(name, &table()).unwrap(), Operator::Gt, lit(value), &table()).unwrap()
    }

    fn dynamic(current: Arc<dyn PhysicalExpr>) -> Arc<dyn PhysicalExpr> {
        Arc::new(DynamicFilterPhysicalExpr::new(vec![col("b", &table()).unwrap()], current))
    }

    fn in_set(keys: impl Iterator<Item = i64> + Clone) -> Arc<dyn PhysicalExpr> {
        let function = ScalarUDF::new_from_impl(InKeySet::new(Arc::new(KeySet::from_keys(keys, usize::MAX).unwrap())));
        let arguments = vec![col("a", &table()).unwrap()];
        Arc::new(ScalarFunctionExpr::try_new(Arc::new(function), arguments, &table(), Arc::default()).unwrap())
    }

    fn keys_of(hint: &datafusion::prelude::Expr) -> Vec<i64> {
        key_set_of(hint).unwrap().1.keys().collect()
    }

    #[test]
    fn the_recorded_hints_are_read() {
        let sets = [in_set([-5, 3, 100_000].into_iter()), in_set((0..200).step_by(2))];
        let written =
            write_with_hints(&[greater("a", 1)], &[dynamic(greater("b", 7))], &sets, &table(), REMOTE).unwrap().unwrap();
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../ci/released/predicate-2/hints.predicate");
        for predicate in [written.encode(), Predicate::parse(&std::fs::read(path).unwrap()).unwrap()] {
            let (exact, hints) = read_parts(&predicate).unwrap();
            assert_eq!(exact, Some(column("a").gt(literal(1_i64))));
            assert_eq!(keys_of(&hints[0]), [-5, 3, 100_000]);
            assert_eq!(keys_of(&hints[1]), (0..200).step_by(2).collect::<Vec<_>>());
            assert_eq!(hints[2..], [column("b").gt(literal(7_i64))]);
        }
    }

    #[test]
    fn a_reader_of_the_first_version_keeps_all_rows() {
        let written = write_with_hints(&[], &[], &[in_set(0..9)], &table(), REMOTE).unwrap().unwrap().encode();
        assert_eq!(written.version, FIRST_VERSION);
        assert_eq!(read(&written).unwrap(), literal(true));
        assert_eq!(read_parts(&written).unwrap().0, None);
    }

    #[test]
    fn only_filters_that_change_are_hints_and_their_lists_are_sets() {
        let list = (0..20_i64).map(|key| lit(key * 3)).collect();
        let list = Arc::new(InListExpr::try_new(col("b", &table()).unwrap(), list, false, &table()).unwrap());
        let written = write_with_hints(&[], &[greater("a", 1), dynamic(list)], &[], &table(), REMOTE).unwrap().unwrap();
        let (exact, hints) = read_parts(&written.encode()).unwrap();
        assert_eq!(exact, Some(column("a").gt(literal(1_i64))));
        assert_eq!(keys_of(&hints[0]), (0..60).step_by(3).collect::<Vec<_>>());
    }

    #[test]
    fn a_set_that_outweighs_the_rows_is_left_out() {
        let set = [in_set((0..400_000).step_by(2))];
        assert_eq!(write_with_hints(&[], &[], &set, &table(), REMOTE), Some(None));
        let written = write_with_hints(&[], &[], &set, &table(), HintOptions { rows: 1_000_000, ..REMOTE }).unwrap().unwrap();
        assert_eq!(written.encode().hints.len(), 1);
    }

    #[test]
    fn a_reference_ends_with_its_set() {
        let set = [in_set((0..400_000).step_by(2))];
        let written = write_with_hints(&[], &[], &set, &table(), HintOptions { is_in_process: true, ..REMOTE }).unwrap().unwrap();
        assert!(written.encode().to_bytes().len() < 1_000);
        assert_eq!(keys_of(&written.parts().unwrap().1[0]).len(), 200_000);
        drop(set);
        assert_eq!(written.parts().unwrap().1, []);
    }

    #[test]
    fn unknown_hints_are_skipped_and_bad_sets_refused() {
        let written = write_with_hints(&[], &[], &[in_set([0, 120_000_000].into_iter())], &table(), REMOTE).unwrap().unwrap();
        let written = written.encode();
        let with = |hints| read_parts(&Predicate { hints, ..written.clone() });
        assert_eq!(with(vec![Hint::default()]).unwrap().1, []);
        let garbage = wire::KeySet { column: "a".into(), keys: Some(Keys::Encoded(vec![0xff; 9])) };
        assert_eq!(with(vec![Hint { kind: Some(HintKind::KeySet(garbage)) }]).unwrap_err().kind, ErrorKind::InvalidRequest);
        // Each set takes a few bytes encoded, and would take 15 MB decoded.
        assert_eq!(with(vec![written.hints[0].clone(); 3]).unwrap_err().kind, ErrorKind::InvalidRequest);
    }
}
