//! Compaction keeps all rows in their order, and frees the buffers that they were sliced from.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, RecordBatch, StringArray, StringViewArray};
use arrow::compute::concat_batches;
use datafusion::datasource::memory::MemorySourceConfig;
use datafusion::physical_plan::collect;
use datafusion::prelude::{SessionConfig, SessionContext};
use flightcache_size::held_bytes;
use rand::RngExt as _;

use crate::harness::{Session, Table, pick, seeded};
use crate::{CompactBatchesExec, own};

fn large_batch() -> RecordBatch {
    let rows = 100_000;
    let words = || (0..rows).map(|row| Some(format!("a word too long to be inlined: {row}")));
    let columns: [(&str, ArrayRef); 3] = [
        ("id", Arc::new((0..rows).collect::<Int64Array>())),
        ("word", Arc::new(words().collect::<StringArray>())),
        ("view", Arc::new(words().collect::<StringViewArray>())),
    ];
    RecordBatch::try_from_iter(columns).unwrap()
}

#[test]
fn a_slice_that_is_owned_holds_little() {
    let all = large_batch();
    assert_eq!(held_bytes(own(&all).unwrap().columns()), held_bytes(all.columns()), "is not copied");
    let slice = all.slice(50_000, 1_000);
    let owned = own(&slice).unwrap();
    assert_eq!(owned, slice);
    assert!(held_bytes(owned.columns()) < 500_000, "{}", held_bytes(owned.columns()));
    assert!(held_bytes(slice.columns()) > 5_000_000);
}

#[tokio::test]
async fn slices_of_any_size_become_small_batches() {
    let all = large_batch();
    let context = SessionContext::new_with_config(SessionConfig::new().with_batch_size(1_000));
    for mut rng in (0..20).map(seeded) {
        let slice = |_| all.slice(rng.random_range(0..90_000), pick(&mut rng, &[0, 1, 70, 500, 501, 1_000, 2_300]));
        let slices: Vec<_> = (0..12).map(slice).collect();
        let expected = concat_batches(all.schema_ref(), &slices).unwrap();
        let input = MemorySourceConfig::try_new_exec(&[slices], all.schema(), None).unwrap();
        let batches = collect(Arc::new(CompactBatchesExec::new(input, rng.random())), context.task_ctx()).await.unwrap();
        assert_eq!(concat_batches(all.schema_ref(), &batches).unwrap(), expected);
        assert!(batches.iter().all(|batch| (1..=1_000).contains(&batch.num_rows()) && held_bytes(batch.columns()) < 500_000));
        assert!(batches.windows(2).all(|pair| pair[0].num_rows() + pair[1].num_rows() > 500));
        assert_eq!(context.runtime_env().memory_pool.reserved(), 0);
    }
}

#[test]
fn only_operators_that_buffer_their_input_get_it_compacted() {
    let table = Table::uniform(&mut seeded(0), 20, 9);
    for (sql, count) in [
        ("SELECT id FROM t ORDER BY id", 1),
        ("SELECT id FROM t ORDER BY id LIMIT 3", 0),
        ("SELECT t.id, u.id FROM t, u", 1),
        ("SELECT t.id FROM t JOIN u ON t.id < u.id", 1),
        ("SELECT max(id) OVER () FROM t", 1),
    ] {
        assert_eq!(Session::new(1, 64).run(&[&table, &table], sql).operators("CompactBatchesExec").len(), count);
    }
}

#[test]
fn the_rows_that_a_window_buffers_count_against_the_pool() {
    let table = Table::uniform(&mut seeded(0), 60_000, 9);
    let run = |bytes| Session::limited(1, bytes).try_run(&[&table], "SELECT long, bit_or(id) OVER () FROM t").err();
    assert!(run(1 << 30).is_none());
    assert!(matches!(run(1 << 20).unwrap().find_root(), datafusion::common::DataFusionError::ResourcesExhausted(_)));
}
