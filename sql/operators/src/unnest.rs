//! Unnests one level of one list column. The items of a batch already lie in one array, which is passed on without a copy.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array as _, AsArray as _, RecordBatch, UInt32Array};
use arrow::compute::{filter_record_batch, is_not_null};
use arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::physical_plan::unnest::{ListUnnest, UnnestExec};
use flightcache_grouping::arrays::take;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::substitute::Algorithm;
use crate::task::{Task, batches_of};
use crate::{Batches, Plan};

#[derive(Debug)]
pub(crate) struct Unnest {
    column: usize,
}

impl Unnest {
    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        let plan = plan.downcast_ref::<UnnestExec>()?;
        let &[ListUnnest { index_in_input_schema: column, depth: 1 }] = plan.list_column_indices() else { return None };
        let qualifies = matches!(plan.input().schema().field(column).data_type(), DataType::List(_))
            && plan.struct_column_indices().is_empty()
            && !plan.options().preserve_nulls();
        qualifies.then_some(Self { column })
    }

    /// Returns a row for each item of `batch`. The other columns are repeated for one output batch at a time.
    fn items(&self, mut batch: RecordBatch, task: &Task) -> Result<Batches> {
        let list_column = self.column;
        let lists = batch.column(list_column).as_list::<i32>();
        // Arrow allows a NULL list to cover items, which are no rows.
        if lists.nulls().is_some_and(|nulls| (!nulls.inner()).set_indices().any(|row| lists.value_length(row) > 0)) {
            batch = filter_record_batch(&batch, &is_not_null(lists)?)?;
        }
        let lists = batch.column(list_column).as_list::<i32>().clone();
        let first = lists.value_offsets()[0] as usize;
        let count = lists.value_offsets()[lists.len()] as usize - first;
        let columns = move |items: Range<usize>| {
            let items = first + items.start..first + items.end;
            let rows =
                UInt32Array::from(if batch.num_columns() > 1 { rows_of(lists.value_offsets(), &items) } else { Vec::new() });
            let column = |(at, column)| {
                if at == list_column { Ok(lists.values().slice(items.start, items.len())) } else { take(column, &rows) }
            };
            batch.columns().iter().enumerate().map(column).collect()
        };
        Ok(batches_of(task.original.schema(), count, task.batch_rows(), columns))
    }
}

/// Returns the row to which each of the `items` belongs.
fn rows_of(offsets: &[i32], items: &Range<usize>) -> Vec<u32> {
    let next = offsets.partition_point(|&start| start as usize <= items.start);
    // Count the lists that start at each item, and then sum the counts. A loop over each short list would often be mispredicted.
    let mut rows = vec![0; items.len()];
    for &start in offsets[next..].iter().take_while(|&&start| (start as usize) < items.end) {
        rows[start as usize - items.start] += 1;
    }
    let mut row = next as u32 - 1;
    for started in &mut rows {
        row += *started;
        *started = row;
    }
    rows
}

impl Algorithm for Unnest {
    fn name(&self) -> &'static str {
        "shared_items"
    }

    fn run(self: Arc<Self>, task: Task) -> Result<Batches> {
        Ok(task.input()?.map(move |batch| self.items(batch?, &task)).try_flatten().boxed())
    }
}

#[cfg(test)]
mod tests {
    use crate::harness::{Session, Table, for_cases};

    #[test]
    fn each_item_is_a_row_with_the_other_columns_of_its_list() {
        // `nullif` leaves the items of the lists that it sets to NULL.
        for (lists, removed) in [("list", None), ("nullif(list, [0, 0])", Some(1))] {
            for_cases(8, |rng| {
                let table = Table::small(rng);
                let of_row = |row: usize| {
                    let cell = table["list"][row].filter(|&cell| Some(cell) != removed)?;
                    Some(vec![
                        vec![table["id"][row], Some(cell.div_euclid(3)), table["long"][row]];
                        1 + cell.rem_euclid(3) as usize
                    ])
                };
                let rows = table.rows().into_iter().filter_map(of_row).flatten().collect();
                let run = Session::random(rng).run(&[&table], &format!("SELECT id, unnest({lists}), long FROM t"));
                run.has_rows(&["id", "integer", "long"], &rows).count("Unnest", "shared_items")
            });
        }
    }
}
