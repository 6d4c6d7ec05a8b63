//! Reads columns of flat types from a batch's body without copying them.
//!
//! `arrow-ipc` reads every type, but validates strings with a closure and a possible error per value, which takes most of a
//! receiver's time. The arrays' own constructors do the same validation several times faster. A flat column has only a validity
//! buffer, offsets and values, so reading it only means locating those buffers. All other types are left to `arrow-ipc`.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, BooleanArray, FixedSizeBinaryArray, GenericByteArray, GenericByteViewArray, NullArray, PrimitiveArray, RecordBatch,
    RecordBatchOptions, downcast_primitive,
};
use arrow::buffer::{BooleanBuffer, Buffer, NullBuffer, OffsetBuffer, ScalarBuffer};
use arrow::datatypes::{
    ArrowNativeType, ArrowPrimitiveType, BinaryType, BinaryViewType, ByteArrayType, ByteViewType, DataType, LargeBinaryType,
    LargeUtf8Type, Schema, SchemaRef, StringViewType, Utf8Type,
};
use arrow::ipc::{self, FieldNode};

/// Returns whether this module can read all columns of `schema`.
pub(super) fn is_flat(schema: &Schema) -> bool {
    use DataType::{Binary, BinaryView, Boolean, FixedSizeBinary, LargeBinary, LargeUtf8, Null, Utf8, Utf8View};
    let is_flat = |data_type: &DataType| {
        let others = matches!(
            data_type,
            Null | Boolean | Utf8 | LargeUtf8 | Binary | LargeBinary | Utf8View | BinaryView | FixedSizeBinary(_)
        );
        others || data_type.is_primitive()
    };
    schema.fields().iter().all(|field| is_flat(field.data_type()))
}

/// Reads a batch whose buffers have been checked to lie within `body`. Panics if lengths contradict each other, as the
/// constructors of arrays do.
pub(super) fn read(batch: ipc::RecordBatch<'_>, body: &Buffer, schema: &SchemaRef) -> Result<RecordBatch, String> {
    let mut columns = ColumnCursor {
        nodes: batch.nodes().into_iter().flatten(),
        buffers: batch.buffers().into_iter().flatten(),
        view_buffers: batch.variadicBufferCounts().into_iter().flatten(),
        body,
    };
    let arrays =
        schema.fields().iter().map(|field| columns.next(field.data_type()).map_err(|e| format!("{}: {e}", field.name())));
    let arrays = arrays.collect::<Result<Vec<_>, _>>()?;
    let rows = usize::try_from(batch.length()).map_err(|e| e.to_string())?;
    let options = RecordBatchOptions::new().with_row_count(Some(rows));
    RecordBatch::try_new_with_options(Arc::clone(schema), arrays, &options).map_err(|e| e.to_string())
}

/// A cursor over the field nodes and buffers of the columns that have not been read yet.
struct ColumnCursor<'a, N, B, V> {
    nodes: N,
    buffers: B,
    view_buffers: V,
    body: &'a Buffer,
}

impl<'m, N, B, V> ColumnCursor<'_, N, B, V>
where
    N: Iterator<Item = &'m FieldNode>,
    B: Iterator<Item = &'m ipc::Buffer>,
    V: Iterator<Item = i64>,
{
    fn next(&mut self, data_type: &DataType) -> Result<ArrayRef, String> {
        let node = self.nodes.next().ok_or("its length is missing")?;
        let len = usize::try_from(node.length()).map_err(|e| e.to_string())?;
        if *data_type == DataType::Null {
            return Ok(Arc::new(NullArray::new(len)));
        }
        let validity = self.buffer()?;
        let nulls = (node.null_count() != 0).then(|| NullBuffer::new(BooleanBuffer::new(validity, 0, len)));
        macro_rules! primitive {
            ($type:ty) => {
                self.primitive::<$type>(data_type, len, nulls)
            };
        }
        downcast_primitive! {
            data_type => (primitive),
            DataType::Boolean => Ok(Arc::new(BooleanArray::new(BooleanBuffer::new(self.buffer()?, 0, len), nulls))),
            DataType::Utf8 => self.bytes::<Utf8Type>(len, nulls),
            DataType::LargeUtf8 => self.bytes::<LargeUtf8Type>(len, nulls),
            DataType::Binary => self.bytes::<BinaryType>(len, nulls),
            DataType::LargeBinary => self.bytes::<LargeBinaryType>(len, nulls),
            DataType::Utf8View => self.views::<StringViewType>(len, nulls),
            DataType::BinaryView => self.views::<BinaryViewType>(len, nulls),
            DataType::FixedSizeBinary(width) => self.fixed_width(*width, len, nulls),
            _ => Err(format!("{data_type} is not flat")),
        }
    }

    fn primitive<T: ArrowPrimitiveType>(
        &mut self,
        data_type: &DataType,
        len: usize,
        nulls: Option<NullBuffer>,
    ) -> Result<ArrayRef, String> {
        let array = PrimitiveArray::<T>::try_new(self.values(len)?, nulls).map_err(|e| e.to_string())?;
        Ok(Arc::new(array.with_data_type(data_type.clone())))
    }

    fn bytes<T: ByteArrayType>(&mut self, len: usize, nulls: Option<NullBuffer>) -> Result<ArrayRef, String> {
        let offsets = self.buffer()?;
        // Some writers send no offsets for an empty array.
        let offsets = if len == 0 && offsets.is_empty() {
            OffsetBuffer::new_empty()
        } else {
            OffsetBuffer::new(scalars::<T::Offset>(offsets, len + 1))
        };
        let array = GenericByteArray::<T>::try_new(offsets, self.buffer()?, nulls);
        Ok(Arc::new(array.map_err(|e| e.to_string())?))
    }

    fn views<T: ByteViewType>(&mut self, len: usize, nulls: Option<NullBuffer>) -> Result<ArrayRef, String> {
        let views = self.values::<u128>(len)?;
        let count = self.view_buffers.next().ok_or("the number of its buffers is missing")?;
        let buffers = (0..count).map(|_| self.buffer()).collect::<Result<Vec<_>, _>>()?;
        let array = GenericByteViewArray::<T>::try_new(views, buffers, nulls);
        Ok(Arc::new(array.map_err(|e| e.to_string())?))
    }

    fn fixed_width(&mut self, width: i32, len: usize, nulls: Option<NullBuffer>) -> Result<ArrayRef, String> {
        let bytes = usize::try_from(width).ok().and_then(|width| width.checked_mul(len)).ok_or("it is too long")?;
        let values = self.buffer()?.slice_with_length(0, bytes);
        let array = FixedSizeBinaryArray::try_new_with_len(width, values, nulls, len);
        Ok(Arc::new(array.map_err(|e| e.to_string())?))
    }

    fn values<T: ArrowNativeType>(&mut self, len: usize) -> Result<ScalarBuffer<T>, String> {
        Ok(scalars(self.buffer()?, len))
    }

    fn buffer(&mut self) -> Result<Buffer, String> {
        let buffer = self.buffers.next().ok_or("a buffer is missing")?;
        let place = usize::try_from(buffer.offset()).and_then(|offset| Ok((offset, usize::try_from(buffer.length())?)));
        let (offset, length) = place.map_err(|e| e.to_string())?;
        Ok(self.body.slice_with_length(offset, length))
    }
}

/// Returns the first `len` values of `buffer`, which are copied only if they are not aligned.
fn scalars<T: ArrowNativeType>(buffer: Buffer, len: usize) -> ScalarBuffer<T> {
    let is_aligned = buffer.as_ptr().align_offset(align_of::<T>()) == 0;
    ScalarBuffer::new(if is_aligned { buffer } else { Buffer::from(buffer.as_slice()) }, 0, len)
}
