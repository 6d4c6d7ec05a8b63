//! Parquet's Bloom filters rule out row groups. A probe reads one block of a cached filter, however large that filter is.
//!
//! Tests: `server/tests/it/pushdown.rs`, `ci/tests/test_store.py`.

use std::sync::Arc;

use datafusion::common::ScalarValue;
use datafusion::physical_expr::utils::{Guarantee, LiteralGuarantee};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::{ErrorKind, Result};
use flightcache_table::ColumnSource;
use futures::{StreamExt as _, TryStreamExt as _};
use parquet::basic::Type;
use parquet::bloom_filter::Sbbf;
use twox_hash::XxHash64;

use super::predicate::Predicate;
use crate::footers::{Footer, IndexCache};

/// Maximum number of row groups whose Bloom filters are read concurrently.
const ROW_GROUPS_AT_A_TIME: usize = 16;
/// The bytes of a filter's header before and after its length, in Thrift's compact encoding. They are constant, because Parquet
/// defines only one algorithm, hash and compression.
const BEFORE_LENGTH: &[u8] = b"\x15";
const AFTER_LENGTH: &[u8] = b"\x1c\x1c\0\0\x1c\x1c\0\0\x1c\x1c\0\0\0";

/// The values to look up in a leaf column's Bloom filter. A matching row must have one of them in that leaf.
struct Probe {
    leaf: usize,
    values: Vec<Vec<u8>>,
}

/// Returns the row groups of `kept` that the file's Bloom filters do not rule out. `sources` maps the table's columns to the
/// file's.
pub(crate) async fn prune_by_bloom_filters(
    footer: &Arc<Footer>,
    kept: Vec<(u32, u64)>,
    predicate: &Predicate,
    sources: &[ColumnSource],
    filters: &IndexCache,
    meter: &Arc<ScanMeter>,
) -> Result<Vec<(u32, u64)>> {
    let chunks = |number: u32| footer.metadata.row_group(number as usize).columns();
    let is_open = kept.iter().any(|&(_, proven)| predicate.unproven(proven).next().is_some());
    let Some(pruning) = is_open.then(|| predicate.pruning()).flatten().map(|pruning| &pruning.predicate) else { return Ok(kept) };
    let probe = |required: &LiteralGuarantee| {
        // A Bloom filter holds hashes of the values as the file stores them, so it is of no use for a converted column.
        let ColumnSource::File(column) = sources[pruning.schema().index_of(&required.column.name).ok()?] else { return None };
        let leaf = footer.flat_leaf(column).filter(|_| required.guarantee == Guarantee::In)?;
        let chunk = kept.iter().map(|&(number, _)| &chunks(number)[leaf]).find(|chunk| chunk.bloom_filter_offset().is_some())?;
        let values = required.literals.iter().map(|value| stored(value, chunk.column_type(), chunk.column_descr().type_length()));
        Some(Probe { leaf, values: values.collect::<Option<_>>()? })
    };
    let probes = &pruning.literal_guarantees().iter().filter_map(probe).collect::<Vec<_>>();
    if probes.is_empty() {
        return Ok(kept);
    }
    let decisions = futures::stream::iter(kept)
        .map(|group| async move { Result::<_>::Ok(may_match(footer, group.0, probes, filters, meter).await?.then_some(group)) });
    let decided: Vec<Option<(u32, u64)>> = decisions.buffered(ROW_GROUPS_AT_A_TIME).try_collect().await?;
    Ok(decided.into_iter().flatten().collect())
}

async fn may_match(
    footer: &Arc<Footer>,
    row_group: u32,
    probes: &[Probe],
    filters: &IndexCache,
    meter: &Arc<ScanMeter>,
) -> Result<bool> {
    let chunks = footer.metadata.row_group(row_group as usize).columns();
    let range = |leaf: usize| footer.index_range(chunks[leaf].bloom_filter_offset(), chunks[leaf].bloom_filter_length());
    let (probes, ranges): (Vec<_>, Vec<_>) = probes.iter().filter_map(|probe| Some((probe, range(probe.leaf)?))).unzip();
    match filters.get(footer, ranges, meter).await {
        Ok(found) => Ok(probes.iter().zip(found).all(|(probe, filter)| may_contain(&filter, &probe.values))),
        Err(error) if error.kind == ErrorKind::Changed => Err(error),
        // Ignore the error. Bloom filters are only an optimization, and without them the scan just reads more row groups.
        Err(error) => {
            flightcache_base::log!(warn, cause = %error, "Bloom filters cannot be read");
            Ok(true)
        }
    }
}

/// Returns the bytes that a writer hashes for `value`. Returns `None` for floats, because equal floats may differ in their bits.
fn stored(value: &ScalarValue, physical: Type, length: i32) -> Option<Vec<u8>> {
    use ScalarValue::{Binary, BinaryView, Decimal128, FixedSizeBinary, LargeBinary};
    Some(match (value, physical) {
        (ScalarValue::Dictionary(_, value), _) => stored(value, physical, length)?,
        (ScalarValue::Int32(number), Type::INT32) => (*number)?.to_le_bytes().into(),
        (ScalarValue::UInt32(number), Type::INT32) => (*number)?.to_le_bytes().into(),
        (ScalarValue::Int64(number), Type::INT64) => (*number)?.to_le_bytes().into(),
        (ScalarValue::UInt64(number), Type::INT64) => (*number)?.to_le_bytes().into(),
        (Decimal128(number, ..), Type::INT32) => i32::try_from((*number)?).ok()?.to_le_bytes().into(),
        (Decimal128(number, ..), Type::INT64) => i64::try_from((*number)?).ok()?.to_le_bytes().into(),
        (Decimal128(number, ..), Type::FIXED_LEN_BYTE_ARRAY) if (1..=16).contains(&length) => {
            (*number)?.to_be_bytes()[16 - usize::try_from(length).ok()?..].into()
        }
        (Binary(bytes) | BinaryView(bytes) | LargeBinary(bytes) | FixedSizeBinary(_, bytes), _) => bytes.clone()?,
        (text, _) => text.try_as_str()??.into(),
    })
}

/// Returns whether a Bloom filter may contain one of `values`. A filter that cannot be parsed rules nothing out.
fn may_contain(filter: &[u8], values: &[Vec<u8>]) -> bool {
    let Some(blocks) = blocks_of(filter) else { return true };
    values.iter().any(|value| {
        // The upper 32 bits of the hash select a block, which is a valid Bloom filter by itself.
        let block = ((XxHash64::oneshot(0, value) >> 32) * blocks.len() as u64) >> 32;
        Sbbf::new(&blocks[block as usize]).check(value)
    })
}

fn blocks_of(filter: &[u8]) -> Option<&[[u8; 32]]> {
    let mut rest = filter.strip_prefix(BEFORE_LENGTH)?;
    let zigzag_length = prost::encoding::decode_varint(&mut rest).ok()?;
    let (blocks @ [_, ..], []) = rest.strip_prefix(AFTER_LENGTH)?.as_chunks() else { return None };
    (zigzag_length == 2 * size_of_val(blocks) as u64).then_some(blocks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_has_its_values_and_a_damaged_one_has_all() {
        let mut written = Sbbf::new_with_num_of_bytes(4_096);
        (-50..50_i64).for_each(|value| written.insert(&value));
        let mut filter = Vec::new();
        written.write(&mut filter).unwrap();
        let has = |filter: &[u8], value: i64| may_contain(filter, &[stored(&value.into(), Type::INT64, 0).unwrap()]);
        assert!((-500..500).filter(|&value| has(&filter, value)).eq(-50..50));
        assert!((0..filter.len()).all(|length| has(&filter[..length], 77)));
    }

    #[test]
    fn decimals_have_the_bytes_of_their_physical_type() {
        let bytes = |physical, length| stored(&ScalarValue::Decimal128(Some(-2), 5, 1), physical, length);
        assert_eq!(bytes(Type::INT32, 0).unwrap(), [0xfe, 0xff, 0xff, 0xff]);
        assert_eq!(bytes(Type::FIXED_LEN_BYTE_ARRAY, 3).unwrap(), [0xff, 0xff, 0xfe]);
        assert_eq!([bytes(Type::FIXED_LEN_BYTE_ARRAY, 17), bytes(Type::BYTE_ARRAY, 0)], [None, None]);
    }
}
