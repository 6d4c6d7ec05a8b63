//! Statistics of a table's objects, as [`TableInfo`](flightcache_proto::action::TableInfo) carries them.

mod columns;
mod distinct;

use std::collections::HashMap;
use std::io::Cursor;
use std::sync::{Arc, OnceLock};

use arrow::array::{Array, ArrayRef, AsArray as _, NullArray, RecordBatch, RecordBatchOptions, UInt8Array, UInt64Array};
use arrow::datatypes::{Field, Schema, UInt8Type, UInt64Type};
use arrow::ipc::reader::StreamReader;
use arrow::ipc::writer::StreamWriter;
use datafusion::common::stats::Precision;
use datafusion::common::{ColumnStatistics, Result, Statistics, internal_err};

use self::columns::BoundArray;
pub use self::columns::{ColumnArrays, StatisticsSource};
use self::distinct::merge_distinct_counts;
pub use self::distinct::{DistinctCount, values_between};

/// Number of statistics columns for each table column.
const FIGURES: usize = 5;
const MIN_IS_EXACT: u8 = 1;
const MAX_IS_EXACT: u8 = 2;
/// Metadata key under which a column's estimated distinct counts are stored, on the first of its statistics fields.
///
/// The value is a comma-separated list with a number or an empty entry for each object. Metadata is used because released readers
/// ignore it, but reject additional columns.
const DISTINCT: &str = "distinct";

/// Encodes the column statistics of objects as an Arrow IPC stream. Each object has one entry for each column of the table.
pub fn write(table: &Schema, objects: &[Statistics]) -> Result<Vec<u8>> {
    let mut fields: Vec<Field> = Vec::new();
    let mut columns: Vec<ArrayRef> = Vec::new();
    for (number, arrays) in by_column(table, &objects.iter().collect::<Vec<_>>())?.into_iter().enumerate() {
        let ColumnArrays { min, max, nulls, bytes, distinct, .. } = arrays;
        let flags = min.is_exact.iter().zip(&max.is_exact);
        let flags = flags.map(|(min, max)| (u8::from(min) * MIN_IS_EXACT) | (u8::from(max) * MAX_IS_EXACT));
        let flags: ArrayRef = Arc::new(UInt8Array::from_iter_values(flags));
        let nulls: ArrayRef = Arc::new(nulls);
        let bytes: ArrayRef = Arc::new(bytes);
        for (what, column) in [("min", min.values), ("max", max.values), ("nulls", nulls), ("exact", flags), ("bytes", bytes)] {
            fields.push(Field::new(format!("{number}.{what}"), column.data_type().clone(), true));
            columns.push(column);
        }
        let distinct = distinct.iter().map(|count| count.map_or_default(|count| count.to_string()));
        let distinct = distinct.collect::<Vec<_>>().join(",");
        fields[FIGURES * number].set_metadata(HashMap::from([(DISTINCT.to_owned(), distinct)]));
    }
    let options = RecordBatchOptions::new().with_row_count(Some(objects.len()));
    let batch = RecordBatch::try_new_with_options(Arc::new(Schema::new(fields)), columns, &options)?;
    let mut writer = StreamWriter::try_new(Vec::new(), &batch.schema())?;
    writer.write(&batch)?;
    Ok(writer.into_inner()?)
}

/// Transposes the statistics of objects into arrays for each column of a table. An object may lack statistics for the last
/// columns.
pub(crate) fn by_column(table: &Schema, objects: &[&Statistics]) -> Result<Vec<ColumnArrays>> {
    let unknown = ColumnStatistics::new_unknown();
    let of_column = |(number, field): (usize, &Arc<Field>)| {
        let objects: Vec<_> = objects.iter().map(|object| object.column_statistics.get(number).unwrap_or(&unknown)).collect();
        ColumnArrays::new(&objects, field.data_type())
    };
    table.fields().iter().enumerate().map(of_column).collect()
}

pub fn write_bounds(least: ArrayRef, greatest: ArrayRef) -> Result<Vec<u8>> {
    let batch = RecordBatch::try_from_iter_with_nullable([("least", least, true), ("greatest", greatest, true)])?;
    let mut writer = StreamWriter::try_new(Vec::new(), &batch.schema())?;
    writer.write(&batch)?;
    Ok(writer.into_inner()?)
}

/// Reads what [`write_bounds`] wrote.
pub(crate) fn read_bounds(bytes: &[u8]) -> Result<[ArrayRef; 2]> {
    let mut reader = StreamReader::try_new(Cursor::new(bytes), None)?;
    let batch = reader.next().transpose()?;
    let Some([least, greatest]) = batch.as_ref().map(RecordBatch::columns) else {
        return internal_err!("received row group bounds of other than two columns");
    };
    Ok([Arc::clone(least), Arc::clone(greatest)])
}

/// Decodes one or more concatenated outputs of [`write()`] into the column statistics of each object. Row counts and total byte
/// sizes are left unknown.
pub fn read(table: &Schema, bytes: &[u8]) -> Result<Vec<Statistics>> {
    let (objects, columns) = read_columns(table, bytes)?;
    let of_object = |object| Statistics {
        num_rows: Precision::Absent,
        total_byte_size: Precision::Absent,
        column_statistics: columns.iter().map(|column| column.get(object)).collect(),
    };
    Ok((0..objects).map(of_object).collect())
}

/// Decodes the same input as `read`, and returns the number of objects and the arrays of each column.
pub(crate) fn read_columns(table: &Schema, bytes: &[u8]) -> Result<(usize, Vec<ColumnArrays>)> {
    let mut streams = Cursor::new(bytes);
    let mut parts = Vec::new();
    let mut objects = 0;
    while parts.is_empty() || objects > 0 && streams.position() < bytes.len() as u64 {
        let mut reader = StreamReader::try_new(&mut streams, None)?;
        let Some(batch) = reader.next().transpose()? else { return internal_err!("received statistics without a batch") };
        objects += batch.num_rows();
        parts.push(read_batch(table, &batch)?);
        if reader.next().is_some() {
            return internal_err!("received statistics of several batches, but expected one");
        }
    }
    if parts.len() == 1 {
        return Ok((objects, parts.remove(0)));
    }
    let joined = |(number, field): (usize, &Arc<Field>)| {
        let parts = parts.iter().map(|part| &part[number]);
        let objects: Vec<_> = parts.flat_map(|part| (0..part.nulls.len()).map(|object| part.get(object))).collect();
        ColumnArrays::new(&objects.iter().collect::<Vec<_>>(), field.data_type())
    };
    Ok((objects, table.fields().iter().enumerate().map(joined).collect::<Result<_>>()?))
}

fn read_batch(table: &Schema, batch: &RecordBatch) -> Result<Vec<ColumnArrays>> {
    if batch.num_columns() != FIGURES * table.fields().len() {
        return internal_err!("statistics of {} columns for a table of {}", batch.num_columns(), table.fields().len());
    }
    let objects = batch.num_rows();
    let of_column = |(number, field): (usize, &Arc<Field>)| {
        let figures_of_column = &batch.columns()[FIGURES * number..FIGURES * (number + 1)];
        let flags = figures_of_column[3].as_primitive_opt::<UInt8Type>();
        let bound = |values: &ArrayRef, flag: u8| BoundArray {
            values: if values.data_type() == field.data_type() { Arc::clone(values) } else { Arc::new(NullArray::new(objects)) },
            is_exact: (0..objects)
                .map(|at| flags.is_some_and(|flags| flags.is_valid(at) && flags.value(at) & flag != 0))
                .collect(),
        };
        let counts = |at: usize| {
            let counts = figures_of_column[at].as_primitive_opt::<UInt64Type>();
            counts.cloned().unwrap_or_else(|| UInt64Array::new_null(objects))
        };
        let distinct = batch.schema_ref().field(FIGURES * number).metadata().get(DISTINCT);
        let mut distinct = distinct.into_iter().flat_map(|counts| counts.split(','));
        ColumnArrays {
            min: bound(&figures_of_column[0], MIN_IS_EXACT),
            max: bound(&figures_of_column[1], MAX_IS_EXACT),
            nulls: counts(2),
            bytes: counts(4),
            distinct: (0..objects).map(|_| distinct.next()?.parse::<u64>().ok()).collect(),
            has_width: field.data_type().primitive_width().is_some(),
            of_all: OnceLock::new(),
        }
    };
    Ok(table.fields().iter().enumerate().map(of_column).collect())
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::DataType;
    use datafusion::common::ScalarValue;

    use super::*;

    #[test]
    fn statistics_arrive_as_they_are() {
        let list = DataType::new_list(DataType::Int32, true);
        let fields =
            vec![Field::new("a", DataType::Int64, true), Field::new("s", DataType::Utf8, true), Field::new("l", list, true)];
        let table = Schema::new(fields);
        let object = |a: ColumnStatistics, s: ColumnStatistics| Statistics {
            num_rows: Precision::Absent,
            total_byte_size: Precision::Absent,
            column_statistics: vec![
                a,
                s,
                ColumnStatistics { null_count: Precision::Exact(1), ..ColumnStatistics::new_unknown() },
            ],
        };
        let known = ColumnStatistics {
            null_count: Precision::Exact(3),
            min_value: Precision::Exact(ScalarValue::Int64(Some(-5))),
            max_value: Precision::Inexact(ScalarValue::Int64(Some(7))),
            distinct_count: Precision::Inexact(6),
            byte_size: Precision::Exact(80),
            ..ColumnStatistics::new_unknown()
        };
        let text = ColumnStatistics {
            min_value: Precision::Inexact(ScalarValue::from("a")),
            max_value: Precision::Exact(ScalarValue::from("zz")),
            byte_size: Precision::Inexact(77),
            ..ColumnStatistics::new_unknown()
        };
        let objects = vec![
            object(known.clone(), ColumnStatistics::new_unknown()),
            object(ColumnStatistics::new_unknown(), text),
            object(known, ColumnStatistics::new_unknown()),
        ];
        assert_eq!(read(&table, &write(&table, &objects).unwrap()).unwrap(), objects);
        assert_eq!(read(&table, &write(&table, &[]).unwrap()).unwrap(), []);
        let parts = [&objects[..1], &objects[1..]].map(|part| write(&table, part).unwrap()).concat();
        assert_eq!(read(&table, &parts).unwrap(), objects);
        assert!(read(&table, &parts[..parts.len() - 20]).is_err());
        let other = Schema::new(vec![Field::new("a", DataType::Int64, true)]);
        assert!(read(&other, &write(&table, &objects).unwrap()).is_err());
    }
}
