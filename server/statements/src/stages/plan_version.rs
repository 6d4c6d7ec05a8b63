//! The version that two nodes must share to run parts of each other's SQL plans.
//!
//! A plan has no stable encoding, and a node that misreads one may return wrong rows. So the version names everything that the encoding
//! depends on, for example `0.1.0+plans.CODEC.datafusion-55.3.0.distributed-4.0.0.arrow-59.3.3.hash-HASH`. Library versions are those
//! that were compiled in: `cargo install` ignores `Cargo.lock` by default.

use std::sync::{Arc, LazyLock};

use arrow::ARROW_VERSION;
use arrow::array::{ArrayRef, Int64Array, StringArray};
use datafusion::DATAFUSION_VERSION;
use datafusion::common::hash_utils::create_hashes;
use datafusion::physical_plan::repartition::REPARTITION_RANDOM_STATE;

/// A digest of the code that encodes our own plan nodes. A test below prints the new value when that code changes.
const CODEC: &str = "f2b4bf29";
/// `datafusion-distributed` exports no version, so `Cargo.toml` pins this one.
const DISTRIBUTED_VERSION: &str = "4.0.0";

/// The program's version, with the plan encoding as its build metadata.
pub static PLAN_VERSION: LazyLock<String> = LazyLock::new(|| {
    let program = env!("CARGO_PKG_VERSION");
    let libraries = format!("datafusion-{DATAFUSION_VERSION}.distributed-{DISTRIBUTED_VERSION}.arrow-{ARROW_VERSION}");
    format!("{program}+plans.{CODEC}.{libraries}.hash-{:08x}", partition_hash())
});

/// Returns a fingerprint of the hash function that repartitions rows between nodes, by hashing a sample. Nodes must agree on
/// this function, which comes from a dependency of `DataFusion` that does not promise stable output.
fn partition_hash() -> u32 {
    let keys: [ArrayRef; 2] =
        [Arc::new(Int64Array::from(vec![1])), Arc::new(StringArray::from(vec!["a key that is longer than one block"]))];
    let mut hashes = [0];
    create_hashes(&keys, REPARTITION_RANDOM_STATE.random_state(), &mut hashes).expect("integers and strings can be hashed");
    hashes[0] as u32
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    /// Returns the fields of the struct `name` in the text of a source file.
    fn definition<'a>(source: &'a str, name: &str) -> &'a str {
        let (_, rest) = source.split_once(&format!("pub struct {name} {{")).unwrap();
        rest.split_once("\n}").unwrap().0
    }

    #[test]
    fn the_version_follows_our_codec() {
        let actions = include_str!("../../../../flight-proto/src/action/table.rs");
        let sources = [
            include_str!("codec.rs"),
            include_str!("../../../../sql/datafusion/src/scan/codec.rs"),
            include_str!("../../../../sql/frontend/src/schema.rs"),
            // Include the aggregate functions in the digest, because encoded plans refer to them by name, and our `sum` has a
            // different intermediate state than `DataFusion`'s.
            include_str!("../../../../sql/datafusion/src/expressions/checked/aggregate.rs"),
            include_str!("../../../../sql/datafusion/src/expressions/checked/operation.rs"),
            include_str!("../../../../sql/grouping/src/states/checked_sum.rs"),
            definition(actions, "TableObject"),
            definition(actions, "SortedBy"),
        ];
        let lines = sources.into_iter().flat_map(str::lines).filter(|line| !line.trim_start().starts_with("//"));
        let code: String = lines.flat_map(str::split_whitespace).collect();
        let digest = format!("{:08x}", xxh3_64(code.as_bytes()) as u32);
        assert_eq!(CODEC, digest, "the encoding of plans may have changed: set CODEC to {digest}");
    }

    #[test]
    fn the_version_follows_the_pinned_library() {
        let manifest: toml::Table = toml::from_str(include_str!("../../../../Cargo.toml")).unwrap();
        let required = manifest["workspace"]["dependencies"]["datafusion-distributed"].as_str().unwrap();
        assert_eq!(required, format!("={DISTRIBUTED_VERSION}"));
        assert!(PLAN_VERSION.contains(DATAFUSION_VERSION));
    }
}
