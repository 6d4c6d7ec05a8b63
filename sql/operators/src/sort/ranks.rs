//! Replaces values of any type with their ranks among the distinct values. Sorting by rank gives the same order as sorting by
//! value.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, LargeBinaryArray, UInt32Array};
use arrow::compute::SortOptions;
use arrow::datatypes::DataType;
use arrow::row::{RowConverter, SortField};
use datafusion::common::Result;
use flightcache_grouping::arrays::first_word;
use flightcache_grouping::keys::KeyTable;

use super::radix;

/// Returns the rank of each string among the distinct strings of all `arrays`. NULL stays NULL.
pub(super) async fn of_texts(arrays: &[ArrayRef]) -> Result<Vec<ArrayRef>> {
    let mut table = KeyTable::new(&[DataType::BinaryView]);
    let mut numbers = Vec::new();
    for array in arrays {
        numbers.push(table.add(std::slice::from_ref(array))?);
        crate::task::checkpoint().await;
    }
    let distinct = table.columns(0..table.len())?;
    drop(table);
    let ranks = of_distinct(distinct[0].as_binary()).await;
    let ranked = |(mut numbers, array): (Vec<u32>, &ArrayRef)| {
        for number in &mut numbers {
            *number = ranks[*number as usize];
        }
        Arc::new(UInt32Array::new(numbers.into(), array.nulls().cloned())) as ArrayRef
    };
    Ok(numbers.into_iter().zip(arrays).map(ranked).collect())
}

/// Returns the rank of each row when the rows are ordered by all `keys`. Each key has one array per batch.
pub(super) async fn of_rows(keys: &[(Vec<ArrayRef>, SortOptions)]) -> Result<Vec<ArrayRef>> {
    let fields = keys.iter().map(|(arrays, options)| SortField::new_with_options(arrays[0].data_type().clone(), *options));
    let converter = RowConverter::new(fields.collect())?;
    let mut encoded: Vec<ArrayRef> = Vec::new();
    for batch in 0..keys[0].0.len() {
        let columns: Vec<ArrayRef> = keys.iter().map(|(arrays, _)| Arc::clone(&arrays[batch])).collect();
        encoded.push(Arc::new(converter.convert_columns(&columns)?.try_into_binary()?));
        crate::task::checkpoint().await;
    }
    of_texts(&encoded).await
}

/// Returns the rank of each of the distinct `texts`. Strings are sorted 7 bytes at a time, and the next bytes are read only for
/// strings that are still tied.
async fn of_distinct(texts: &LargeBinaryArray) -> Vec<u32> {
    let mut records: Vec<[u64; 2]> = (0..texts.len() as u64).map(|number| [0, number]).collect();
    // Ranges of records that remain to be sorted, each with the length of the prefix that its strings share.
    let mut pending = vec![(0..records.len(), 0)];
    while let Some((range, shared)) = pending.pop() {
        let mut start = range.start;
        let records = &mut records[range];
        for [word, number] in &mut *records {
            *word = first_word(&texts.value(*number as usize)[shared..]);
        }
        radix::sort(records, usize::MAX).await;
        for ties in records.chunk_by(|a, b| a[0] == b[0]) {
            if ties.len() > 1 && ties[0][0] & 0xFF == 8 {
                pending.push((start..start + ties.len(), shared + 7));
            }
            start += ties.len();
        }
        if records.len() > 1_000 {
            crate::task::checkpoint().await;
        }
    }
    let mut ranks = vec![0; records.len()];
    for (rank, [_, number]) in records.into_iter().enumerate() {
        ranks[number as usize] = rank as u32;
    }
    ranks
}
