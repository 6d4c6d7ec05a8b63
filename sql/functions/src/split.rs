//! The kernel of `string_split`.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, ListArray, StringArray};
use arrow::buffer::OffsetBuffer;
use arrow::datatypes::{DataType, Field};
use datafusion::common::Result;

use crate::arguments::{Arguments, Texts};
use crate::text::lists;

/// Number of bytes that [`split_at_byte`] reads before it collects the ends of their parts. It must fit a `u8`.
const BLOCK_BYTES: usize = 255;

pub(crate) fn split(arguments: &Arguments) -> Result<ArrayRef> {
    let texts = arguments.texts(0)?;
    let separators = arguments.texts(1)?;
    if arguments.array(1).len() == 1
        && let Some(&[separator]) = separators.get(0).map(str::as_bytes)
        && let Some(parts) = split_at_byte(&texts, arguments.rows, separator)
    {
        return Ok(Arc::new(parts));
    }
    lists(arguments, arguments.rows, |row, push| {
        let Some(text) = texts.get(row) else { return Ok(false) };
        match separators.get(row).filter(|_| !text.is_empty()) {
            None => push(Some(text))?,
            Some("") => text.split_inclusive(|_| true).try_for_each(|letter| push(Some(letter)))?,
            Some(separator) => text.split(separator).try_for_each(|part| push(Some(part)))?,
        }
        Ok(true)
    })
}

/// Splits texts without a branch or a call for each part. Returns `None` if the result may be too large for 32-bit offsets.
fn split_at_byte(texts: &Texts, rows: usize, separator: u8) -> Option<ListArray> {
    let total: usize = (0..rows).filter_map(|row| texts.get(row)).map(str::len).sum();
    i32::try_from(total + rows).ok()?;
    let mut bytes = vec![0; total];
    let mut length = 0;
    let mut parts = vec![0];
    let mut offsets = vec![0];
    let mut ends = [0; BLOCK_BYTES + 1];
    for row in 0..rows {
        if let Some(text) = texts.get(row) {
            for block in text.as_bytes().chunks(BLOCK_BYTES) {
                let mut count = 0_u8;
                // Each byte is stored both as text and as the end of a part. Only the right one of the two cursors advances.
                for &byte in block {
                    bytes[length] = byte;
                    ends[usize::from(count)] = length as i32;
                    length += usize::from(byte != separator);
                    count += u8::from(byte == separator);
                }
                parts.extend_from_slice(&ends[..usize::from(count)]);
            }
            parts.push(length as i32);
        }
        offsets.push(parts.len() as i32 - 1);
    }
    bytes.truncate(length);
    let parts = Arc::new(StringArray::try_new(OffsetBuffer::new(parts.into()), bytes.into(), None).ok()?);
    let nulls = offsets.windows(2).map(|bounds| bounds[0] < bounds[1]).collect();
    ListArray::try_new(Field::new_list_field(DataType::Utf8, true).into(), OffsetBuffer::new(offsets.into()), parts, Some(nulls))
        .ok()
}

#[cfg(test)]
mod tests {
    use arrow::array::{ListBuilder, StringBuilder};

    use super::*;

    #[test]
    fn splitting_at_a_byte_matches_the_standard_library() {
        let texts = StringArray::from(vec![Some(""), None, Some(",a,,é,"), Some(&",".repeat(600)), Some(&"éa,b".repeat(200))]);
        let mut expected = ListBuilder::new(StringBuilder::new());
        expected.extend(texts.iter().map(|text| Some(text?.split(',').map(Some))));
        assert_eq!(split_at_byte(&Texts::Offsets(texts), 5, b','), Some(expected.finish()));
    }
}
