//! Checks that this build's `approx_distinct` produces the states that the wire format defines.
//!
//! The states are hashes from a library that does not promise stable output. States from two different hash functions merge
//! without an error, but count each value twice. So the client and the server each compute the states of a sample once, and
//! compare the digest with that of aggregation version 3.

use std::sync::{Arc, LazyLock};

use arrow::array::{ArrayRef, AsArray as _, Int32Array, Int64Array, StringArray, StringViewArray};
use arrow::datatypes::{Field, Schema};
use datafusion::common::{Result, ScalarValue};
use datafusion::functions_aggregate::approx_distinct::approx_distinct_udaf;
use datafusion::logical_expr::EmitTo;
use datafusion::physical_expr::aggregate::AggregateExprBuilder;
use datafusion::physical_expr::expressions::col;
use flightcache_proto::aggregation::{SKETCH_VERSION, VERSION, schema_hash};

/// Digest of the sample's states in aggregation version 3. A different digest requires a new version.
const DIGEST: u64 = 0x80c6_fa7f_7504_1798;

/// Returns the newest aggregation version that this build writes and reads.
pub fn version() -> u32 {
    static IS_ALIKE: LazyLock<bool> = LazyLock::new(|| digest().is_ok_and(|digest| digest == DIGEST));
    if *IS_ALIKE { VERSION } else { SKETCH_VERSION - 1 }
}

/// Returns the digest of the states that the ungrouped and the grouped accumulator produce for a fixed sample.
fn digest() -> Result<u64> {
    let texts = ["short", "a text that is too long for a view to hold"];
    let sample: [ArrayRef; 4] = [
        Arc::new(Int32Array::from(vec![-1, 7])),
        Arc::new(Int64Array::from(vec![1, 1 << 40])),
        Arc::new(StringArray::from(texts.to_vec())),
        Arc::new(StringViewArray::from(texts.to_vec())),
    ];
    let mut bytes = Vec::new();
    for values in sample {
        let schema = Arc::new(Schema::new(vec![Field::new("value", values.data_type().clone(), false)]));
        let builder = AggregateExprBuilder::new(approx_distinct_udaf(), vec![col("value", &schema)?]);
        let aggregate = builder.schema(schema).alias("sample").build()?;
        let arguments = [values];
        let mut of_all = aggregate.create_accumulator()?;
        of_all.update_batch(&arguments)?;
        let mut of_groups = aggregate.create_groups_accumulator()?;
        of_groups.update_batch(&arguments, &[0, 0], None, 1)?;
        let mut states = of_all.state()?.iter().map(ScalarValue::to_array).collect::<Result<Vec<_>>>()?;
        states.extend(of_groups.state(EmitTo::All)?);
        for state in states.iter().filter_map(|state| state.as_binary_opt::<i32>()) {
            bytes.extend(state.value_data());
        }
    }
    Ok(schema_hash(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_states_are_those_of_the_wire() {
        assert_eq!(digest().unwrap(), DIGEST, "approx_distinct has other states now: they need a new version of aggregations");
        assert_eq!(version(), VERSION);
    }
}
