//! Converts arrays to the types that the Parquet writer is given. A value that would change is an error.
//!
//! Arrow's `cast` converts the whole child array of a sliced list, and every value of a dictionary. The conversions here
//! process only the values that the given rows use.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray as _, Decimal128Array, FixedSizeListArray, GenericListArray, GenericListViewArray, LargeListArray,
    MapArray, NullArray, OffsetSizeTrait, RecordBatch, Scalar, StringArray, StructArray, UInt64Array, downcast_run_array,
    make_array, new_null_array,
};
use arrow::buffer::OffsetBuffer;
use arrow::compute::kernels::cmp;
use arrow::compute::{CastOptions, cast_with_options, concat, take};
use arrow::datatypes::{DataType, Decimal128Type, Decimal256Type, FieldRef, Fields};
use arrow::error::ArrowError;
use flightcache_datafusion::schema::fixed_bytes;
use flightcache_proto::Error;
use flightcache_proto::scan::MAX_ROW_BYTES;
use flightcache_table::places_by_name;

use crate::exact::{cast_exactly, may_fit};
use crate::layout::{Column, representative};
use crate::size::{span, viewed};

type Result<T, E = ArrowError> = std::result::Result<T, E>;

impl Column {
    /// Returns the column's values from several batches, as one array that keeps no other rows or columns of the batches alive.
    pub(super) fn gather(&self, batches: &[RecordBatch]) -> Result<ArrayRef, Error> {
        let converted = batches.iter().map(|batch| convert_at(batch.columns(), self.input, batch.num_rows(), &self.physical));
        let converted = converted.collect::<Result<Vec<_>>>();
        let joined = converted.and_then(|arrays| match <[ArrayRef; 1]>::try_from(arrays) {
            Ok([one]) => Ok(flightcache_piece::compact(one)),
            Err(several) => concat(&several.iter().map(AsRef::as_ref).collect::<Vec<_>>()),
        });
        let mut joined = joined.map_err(|e| Error::invalid(format!("column {:?}: {e}", self.field.name())))?;
        if !self.physical.is_nullable() && joined.null_count() > 0 {
            return Err(Error::invalid(format!("column {:?} is NOT NULL, and a value is NULL", self.field.name())));
        }
        joined.shrink_to_fit();
        Ok(joined)
    }

    /// Fails unless all `values` equal `stated`, the value of a `key=value` directory.
    pub(super) fn check_partition(&self, values: &ArrayRef, stated: Option<&str>) -> Result<(), Error> {
        let matching = match stated {
            None => values.logical_null_count(),
            Some(text) => cast(&StringArray::from(vec![text]), values.data_type())
                .and_then(|value| cmp::eq(values, &Scalar::new(value)))
                .map_or(0, |equal| equal.true_count()),
        };
        if matching == values.len() {
            return Ok(());
        }
        let stated = stated.unwrap_or("NULL");
        Err(Error::invalid(format!("column {:?} has other values than {stated}, which the directory states", self.field.name())))
    }
}

/// Converts the column at index `at` to the type of `to`, or returns NULLs if `at` is `None`.
fn convert_at(columns: &[ArrayRef], at: Option<usize>, rows: usize, to: &FieldRef) -> Result<ArrayRef> {
    at.map_or_else(|| convert(&NullArray::new(rows), to.data_type()), |at| convert(&columns[at], to.data_type()))
}

fn convert(array: &dyn Array, to: &DataType) -> Result<ArrayRef> {
    use DataType as T;
    let from = array.data_type();
    let mismatch = || ArrowError::SchemaError(format!("a batch has the type {from} instead of {to}"));
    match (from, to) {
        (T::Null, _) if fixed_bytes(to).saturating_mul(array.len() as u64) > 2 * MAX_ROW_BYTES as u64 => {
            Err(ArrowError::MemoryError(format!("{} NULLs are too large as {to}", array.len())))
        }
        (T::Null, _) => Ok(new_null_array(to, array.len())),
        (T::Dictionary(..), _) if array.null_count() == array.len() => Ok(new_null_array(to, array.len())),
        (T::Dictionary(..), _) => convert(&take(array.as_any_dictionary().values(), array.as_any_dictionary().keys(), None)?, to),
        (T::RunEndEncoded(..), _) => downcast_run_array!(
            array => convert(&picked(array.values(), (0..array.len()).map(|row| array.get_physical_index(row)))?, to),
            _ => Err(mismatch())
        ),
        (T::Struct(own), T::Struct(fields)) => {
            let places = if own.iter().map(|field| field.name()).eq(fields.iter().map(|field| field.name())) {
                (0..own.len()).map(Some).collect()
            } else {
                places_by_name(fields, own)
            };
            if places.iter().flatten().count() < own.len() {
                return Err(mismatch());
            }
            Ok(Arc::new(of_struct(array.as_struct(), &places, fields)?))
        }
        (T::Map(..), T::Map(entry, is_sorted)) => {
            let T::Struct(fields) = entry.data_type() else { return Err(mismatch()) };
            let map = array.as_map();
            let used = span(map.value_offsets(), &(0..map.len()));
            let entries = of_struct(&map.entries().slice(used.start, used.len()), &[Some(0), Some(1)], fields)?;
            let offsets = OffsetBuffer::from_lengths(map.offsets().lengths());
            Ok(Arc::new(MapArray::try_new(Arc::clone(entry), offsets, entries, map.nulls().cloned(), *is_sorted)?))
        }
        (_, T::List(item) | T::LargeList(item) | T::FixedSizeList(item, _)) => {
            let list: ArrayRef = match from {
                T::List(_) => of_list(array.as_list::<i32>(), item)?,
                T::LargeList(_) => of_list(array.as_list::<i64>(), item)?,
                T::ListView(_) => of_list_view(array.as_list_view::<i32>(), item)?,
                T::LargeListView(_) => of_list_view(array.as_list_view::<i64>(), item)?,
                T::FixedSizeList(_, len) => {
                    let items = convert(array.as_fixed_size_list().values(), item.data_type())?;
                    Arc::new(FixedSizeListArray::try_new(Arc::clone(item), *len, items, array.nulls().cloned())?)
                }
                _ => return Err(mismatch()),
            };
            cast(&list, to)
        }
        _ if representative(from) == representative(to) => of_leaf(array, to),
        _ if may_fit(from, to) => of_leaf(&cast_exactly(array, to)?, to),
        _ => Err(mismatch()),
    }
}

fn of_struct(array: &StructArray, places: &[Option<usize>], fields: &Fields) -> Result<StructArray> {
    let columns = places.iter().zip(fields).map(|(&at, field)| convert_at(array.columns(), at, array.len(), field));
    StructArray::try_new(fields.clone(), columns.collect::<Result<_>>()?, array.nulls().cloned())
}

fn of_list<O: OffsetSizeTrait>(list: &GenericListArray<O>, item: &FieldRef) -> Result<ArrayRef> {
    let used = span(list.value_offsets(), &(0..list.len()));
    let items = convert(&list.values().slice(used.start, used.len()), item.data_type())?;
    let offsets = if used.start == 0 { list.offsets().clone() } else { OffsetBuffer::from_lengths(list.offsets().lengths()) };
    Ok(Arc::new(GenericListArray::try_new(Arc::clone(item), offsets, items, list.nulls().cloned())?))
}

fn of_list_view<O: OffsetSizeTrait>(list: &GenericListViewArray<O>, item: &FieldRef) -> Result<ArrayRef> {
    let ranges = (0..list.len()).map(|row| viewed(list, row));
    let items = convert(&picked(list.values(), ranges.clone().flatten())?, item.data_type())?;
    let offsets = OffsetBuffer::from_lengths(ranges.map(|range| range.len()));
    Ok(Arc::new(LargeListArray::try_new(Arc::clone(item), offsets, items, list.nulls().cloned())?))
}

fn of_leaf(array: &dyn Array, to: &DataType) -> Result<ArrayRef> {
    let from = array.data_type();
    // Copy the array first, because a cast from 64-bit to 32-bit offsets considers the whole underlying buffer, even for a
    // small slice.
    let converted = if from != to && matches!(from, DataType::LargeUtf8 | DataType::LargeBinary) {
        cast(&make_array(flightcache_piece::copy(&array.to_data())?), to)?
    } else {
        cast(array, to)?
    };
    match to {
        DataType::Date32 | DataType::Time32(_) if from != to && cast(&converted, from)?.to_data() != array.to_data() => {
            return Err(ArrowError::CastError(format!("a value of {from} is out of range, or is a date with a time of day")));
        }
        // Check the precision. Parquet stores only as many bytes as the precision needs, and the writer would silently truncate
        // larger values.
        DataType::Decimal128(precision, _) => {
            let bound = |sign: i128| {
                let value = sign * 10_i128.saturating_pow((*precision).into());
                Scalar::new(Decimal128Array::from(vec![value]).with_data_type(to.clone()))
            };
            if cmp::gt_eq(&converted, &bound(1))?.true_count() + cmp::lt_eq(&converted, &bound(-1))?.true_count() > 0 {
                converted.as_primitive::<Decimal128Type>().validate_decimal_precision(*precision)?;
            }
        }
        DataType::Decimal256(precision, _) => {
            converted.as_primitive::<Decimal256Type>().validate_decimal_precision(*precision)?;
        }
        _ => {}
    }
    Ok(converted)
}

fn picked(values: &dyn Array, rows: impl Iterator<Item = usize>) -> Result<ArrayRef> {
    take(values, &UInt64Array::from_iter_values(rows.map(|row| row as u64)), None)
}

fn cast(array: &dyn Array, to: &DataType) -> Result<ArrayRef> {
    cast_with_options(array, to, &CastOptions { safe: false, ..CastOptions::default() })
}
