//! Generates the TPC-H tables that the quickstart's server offers for queries.

use std::path::Path;

use tpchgen::generators::{
    CustomerGenerator, LineItemGenerator, NationGenerator, OrderGenerator, PartGenerator, PartSuppGenerator, RegionGenerator,
    SupplierGenerator,
};
use tpchgen_arrow::{
    CustomerArrow, LineItemArrow, NationArrow, OrderArrow, PartArrow, PartSuppArrow, RecordBatchIterator, RegionArrow,
    SupplierArrow,
};

use crate::data::write_parquet;

/// Maximum number of rows in a row group.
const GROUP_ROWS: usize = 100_000;

/// The names of the TPC-H tables.
pub(super) const TABLES: [&str; 8] = ["customer", "lineitem", "nation", "orders", "part", "partsupp", "region", "supplier"];

/// Writes each table to a file of its own: `lineitem.parquet` and so on. At scale 1 they have 8.7 million rows together.
pub(super) fn write(directory: &Path, scale: f64) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let tables: [Box<dyn RecordBatchIterator>; 8] = [
        Box::new(CustomerArrow::new(CustomerGenerator::new(scale, 1, 1))),
        Box::new(LineItemArrow::new(LineItemGenerator::new(scale, 1, 1))),
        Box::new(NationArrow::new(NationGenerator::new(scale, 1, 1))),
        Box::new(OrderArrow::new(OrderGenerator::new(scale, 1, 1))),
        Box::new(PartArrow::new(PartGenerator::new(scale, 1, 1))),
        Box::new(PartSuppArrow::new(PartSuppGenerator::new(scale, 1, 1))),
        Box::new(RegionArrow::new(RegionGenerator::new(scale, 1, 1))),
        Box::new(SupplierArrow::new(SupplierGenerator::new(scale, 1, 1))),
    ];
    for (name, table) in TABLES.into_iter().zip(tables) {
        let file = std::fs::File::create(directory.join(format!("{name}.parquet")))?;
        write_parquet(file, GROUP_ROWS, table.map(Ok))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;

    use super::*;

    #[test]
    fn all_tables_are_there() {
        let directory = tempfile::tempdir().unwrap();
        write(directory.path(), 0.001).unwrap();
        let rows = TABLES.map(|name| {
            let file = std::fs::File::open(directory.path().join(format!("{name}.parquet"))).unwrap();
            ParquetRecordBatchReaderBuilder::try_new(file).unwrap().metadata().file_metadata().num_rows()
        });
        assert_eq!(rows, [150, 6_005, 25, 1_500, 200, 800, 5, 10]);
    }
}
