//! Kernels for lists and maps. They compute positions from the offsets, and then copy the items of a whole batch at once.
//! `DataFusion` makes an array, a `ScalarValue` or a separate copy for each row.

mod order;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray as _, BooleanArray, ListArray, MAX_INLINE_VIEW_LEN, Scalar, StringArray, UInt64Array,
};
use arrow::buffer::{BooleanBuffer, NullBuffer, OffsetBuffer};
use arrow::compute::kernels::cmp::eq;
use arrow::compute::{cast, concat};
use arrow::datatypes::{DataType, Field, FieldRef, Int64Type};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::ColumnarValue;
use datafusion::physical_expr::ScalarFunctionExpr;
use flightcache_grouping::NONE;
use flightcache_grouping::arrays::{Texts, fill_nulls, head, indices, take};

use super::digits::{SHORT_BYTES, write_start};
use super::{Call, Kernel, unary};
use crate::expressions::amended::Amended;

/// Maximum number of constants that are searched for, since each costs a pass over the items.
const MAX_SOUGHT: usize = 8;

pub(super) fn choose(call: &Call<'_>) -> Option<Kernel> {
    let integer = |at| if let ScalarValue::Int64(value) = call.constant(at)? { i32::try_from((*value)?).ok() } else { None };
    let sought = || call.constant(1)?.to_array().ok();
    let count = call.expr.children().len();
    match (call.name, count) {
        ("array_length", _) if count == 1 || integer(1) == Some(1) => of_lists(call, |lists| Some(lists.lengths())),
        // The cardinality of nested lists counts their innermost items.
        ("cardinality", 1) => of_lists(call, |lists| (!lists.items.data_type().is_list()).then(|| lists.lengths())),
        ("array_element", 2) => Some(Arc::new(|operands| {
            let [ColumnarValue::Array(lists), indexes] = operands else { return None };
            Lists::of(lists)?.element(&indexes.to_array(lists.len()).ok()?)
        })),
        ("array_any_value", 1) => of_lists(call, |lists| {
            let nulls = lists.items.nulls();
            lists.pick(&lists.items, |mut items| items.find(|&item| nulls.is_none_or(|nulls| nulls.is_valid(item as usize))))
        }),
        ("array_slice", 3) => slice(call, integer(1)?, integer(2)?),
        ("array_pop_front", 1) => slice(call, 2, -1),
        ("array_pop_back", 1) => slice(call, 1, -2),
        ("array_has", 2) => has(call, sought()?, true),
        ("array_has_all" | "array_has_any", 2) => {
            has(call, sought()?.as_list_opt::<i32>()?.iter().next()??, call.name == "array_has_all")
        }
        ("get_field", 2) => {
            let key = sought()?;
            of_lists(call, move |maps| maps.value_of(&key))
        }
        ("map_extract", 2) => {
            let key = sought()?;
            // Only the amended function returns NULL for a NULL map.
            let is_amended = call.expr.downcast_ref::<ScalarFunctionExpr>()?.fun().inner().is::<Amended>();
            of_lists(call, move |maps| {
                let values = maps.value_of(&key).filter(|_| is_amended || maps.nulls.is_none())?;
                maps.with_items((0..=values.len() as i32).collect(), values)
            })
        }
        ("array_to_string", 2) => {
            let separator = call.text(1)?.to_owned();
            of_lists(call, move |lists| lists.join(&separator))
        }
        ("make_array", _) => {
            let DataType::List(item) = call.return_type()? else { return None };
            let of = item.data_type();
            let is_plain = (of.is_primitive() || of.is_string()) && call.types()?.iter().all(|own| own == of);
            is_plain.then(|| Arc::new(move |operands: &[ColumnarValue]| make(&item, operands)) as Kernel)
        }
        _ => order::choose(call),
    }
}

/// Makes the kernel of a call whose first operand has lists or maps. A cast gives resulting lists the call's item field and offsets.
fn of_lists(call: &Call<'_>, kernel: impl Fn(&Lists) -> Option<ArrayRef> + Send + Sync + 'static) -> Option<Kernel> {
    let has_offsets = matches!(call.types()?[0], DataType::List(_) | DataType::LargeList(_) | DataType::Map(..));
    let returns = call.return_type().filter(|_| has_offsets)?;
    Some(unary(move |array| cast(&kernel(&Lists::of(array)?)?, &returns).ok()))
}

/// Returns a list of the operands for each row.
fn make(item: &FieldRef, operands: &[ColumnarValue]) -> Option<ArrayRef> {
    let columns = ColumnarValue::values_to_arrays(operands).ok()?;
    let rows = columns[0].len();
    let width = columns.len();
    let mut order = vec![0; i32::try_from(rows * width).ok()? as usize];
    for column in 0..width {
        order.chunks_exact_mut(width).zip(column * rows..).for_each(|(list, at)| list[column] = at as u32);
    }
    let items = take(&concat(&columns.iter().map(AsRef::as_ref).collect::<Vec<_>>()).ok()?, &order.into()).ok()?;
    Some(Arc::new(ListArray::try_new(Arc::clone(item), OffsetBuffer::from_repeated_length(width, rows), items, None).ok()?))
}

/// Makes the kernel that keeps the items `from..=to`. The first item is 1, and the last is -1.
fn slice(call: &Call<'_>, from: i32, to: i32) -> Option<Kernel> {
    of_lists(call, move |lists| {
        lists.select(|items, selected| {
            let length = items.len() as i32;
            let start = if from < 0 { from + length } else { from - 1 }.clamp(0, length);
            let end = if to < 0 { to + length + 1 } else { to }.clamp(0, length);
            selected.extend(items.start + start as u32..items.start + end as u32);
        })
    })
}

/// Makes the kernel that tests whether lists have all of the `sought` values, or else any of them.
fn has(call: &Call<'_>, sought: ArrayRef, needs_all: bool) -> Option<Kernel> {
    (sought.len() <= MAX_SOUGHT).then_some(())?;
    of_lists(call, move |lists| {
        let each = (0..sought.len()).map(|at| {
            let next = next_equal(&lists.items, &sought.slice(at, 1))?;
            Some(BooleanBuffer::collect_bool(lists.offsets.len() - 1, |row| {
                next[lists.offsets[row] as usize] < lists.offsets[row + 1]
            }))
        });
        let found = each.reduce(|a, b| Some(if needs_all { &a? & &b? } else { &a? | &b? }))??;
        Some(Arc::new(BooleanArray::new(found, lists.nulls.clone())))
    })
}

/// For each position up to `items.len()`, returns the first position from there on whose item equals the one value of `sought`,
/// or `NONE`. A list is then searched without a loop, whose end the CPU could not predict.
fn next_equal(items: &ArrayRef, sought: &ArrayRef) -> Option<Vec<u32>> {
    let of = items.data_type();
    (of == sought.data_type() && sought.is_valid(0) && (of.is_string() || of.is_primitive() && !of.is_floating()))
        .then_some(())?;
    let mut next = vec![NONE; items.len() + 1];
    if of.is_string() {
        let texts = Texts::of(items).ok()?;
        let text = Texts::of(sought).ok()?.value(0).to_vec();
        let wanted = head(&text, text.len());
        if text.len() <= MAX_INLINE_VIEW_LEN as usize {
            texts.for_each_head(|item, own| next[item] = std::hint::select_unpredictable(own == wanted, item as u32, NONE));
        } else {
            texts.for_each_head(|item, own| {
                next[item] = if own == wanted && texts.value(item) == text { item as u32 } else { NONE }
            });
        }
    } else {
        eq(items, &Scalar::new(sought)).ok()?.values().set_indices().for_each(|item| next[item] = item as u32);
    }
    fill_nulls(&mut next, items.nulls(), NONE);
    let mut first = NONE;
    for item in next.iter_mut().rev() {
        first = first.min(*item);
        *item = first;
    }
    Some(next)
}

/// The rows of a list array, or of a map array, whose items are then structs of a key and a value.
struct Lists {
    /// The position of each row's first item, followed by the number of items. A NULL row may have items too.
    offsets: Vec<u32>,
    items: ArrayRef,
    nulls: Option<NullBuffer>,
}

impl Lists {
    fn of(array: &ArrayRef) -> Option<Self> {
        let narrow = |offsets: &[i32]| offsets.iter().map(|&offset| offset as u32).collect();
        let (mut offsets, items): (Vec<u32>, &dyn Array) = match array.data_type() {
            DataType::List(_) => (narrow(array.as_list().offsets()), array.as_list::<i32>().values()),
            DataType::Map(..) => (narrow(array.as_map().offsets()), array.as_map().entries()),
            _ => {
                let lists = array.as_list_opt::<i64>().filter(|lists| i32::try_from(lists.values().len()).is_ok())?;
                (lists.offsets().iter().map(|&offset| offset as u32).collect(), lists.values())
            }
        };
        let first = offsets[0];
        for offset in &mut offsets {
            *offset -= first;
        }
        let items = items.slice(first as usize, offsets[array.len()] as usize);
        let nulls = array.nulls().filter(|nulls| nulls.null_count() > 0).cloned();
        (!array.is_empty()).then_some(Self { offsets, items, nulls })
    }

    /// Returns the positions of each row's items.
    fn rows(&self) -> impl Iterator<Item = Range<u32>> {
        self.offsets.windows(2).map(|bounds| bounds[0]..bounds[1])
    }

    fn lengths(&self) -> ArrayRef {
        Arc::new(UInt64Array::new(self.rows().map(|items| items.len() as u64).collect(), self.nulls.clone()))
    }

    /// Returns, for each row, the value at the position that `choose` picks among the row's positions.
    fn pick(&self, values: &ArrayRef, mut choose: impl FnMut(Range<u32>) -> Option<u32>) -> Option<ArrayRef> {
        let mut picked: Vec<u32> = self.rows().map(|items| choose(items).unwrap_or(NONE)).collect();
        fill_nulls(&mut picked, self.nulls.as_ref(), NONE);
        // These types have no mask in which to mark a missing item.
        (!matches!(values.data_type(), DataType::Union(..) | DataType::RunEndEncoded(..))).then_some(())?;
        take(values, &indices(picked)).ok()
    }

    /// Returns, for each row, a list of the items whose positions `choose` appends.
    fn select(&self, mut choose: impl FnMut(Range<u32>, &mut Vec<u32>)) -> Option<ArrayRef> {
        let mut selected = Vec::with_capacity(self.items.len());
        let mut offsets = vec![0];
        offsets.extend(self.rows().enumerate().map(|(row, items)| {
            if self.nulls.as_ref().is_none_or(|nulls| nulls.is_valid(row)) {
                choose(items, &mut selected);
            }
            selected.len() as i32
        }));
        self.with_items(offsets, take(&self.items, &selected.into()).ok()?)
    }

    fn with_items(&self, offsets: Vec<i32>, items: ArrayRef) -> Option<ArrayRef> {
        let field = Arc::new(Field::new_list_field(items.data_type().clone(), true));
        Some(Arc::new(ListArray::try_new(field, OffsetBuffer::new(offsets.into()), items, self.nulls.clone()).ok()?))
    }

    fn element(mut self, indexes: &ArrayRef) -> Option<ArrayRef> {
        self.nulls = NullBuffer::union(self.nulls.as_ref(), indexes.nulls());
        let mut indexes = indexes.as_primitive_opt::<Int64Type>()?.values().iter();
        indexes.clone().all(|&index| i32::try_from(index).is_ok()).then_some(())?;
        self.pick(&self.items, |items| {
            let index = *indexes.next()?;
            let at = if index < 0 { index + items.len() as i64 } else { index - 1 };
            ((at as usize) < items.len()).then_some(items.start.wrapping_add(at as u32))
        })
    }

    /// Returns each map's first value with the given key.
    fn value_of(&self, key: &ArrayRef) -> Option<ArrayRef> {
        let [keys, values] = self.items.as_struct_opt()?.columns() else { return None };
        let next = next_equal(keys, key)?;
        self.pick(values, |entries| Some(next[entries.start as usize]).filter(|&entry| entry < entries.end))
    }

    /// Joins each row's strings or integers, and omits NULLs.
    fn join(&self, separator: &str) -> Option<ArrayRef> {
        (self.items.data_type().is_string() || self.items.data_type().is_integer()).then_some(())?;
        let texts = cast(&self.items, &DataType::Utf8).ok()?;
        let texts = texts.as_string::<i32>();
        let bounds = texts.value_offsets();
        let most_bytes = (bounds[texts.len()] - bounds[0]) as usize + texts.len() * separator.len();
        let mut bytes = Vec::with_capacity(i32::try_from(most_bytes).ok()? as usize + SHORT_BYTES);
        let padded = [separator.as_bytes(), &[0; SHORT_BYTES]].concat();
        let mut offsets = vec![0];
        offsets.extend(self.rows().map(|items| {
            let start = bytes.len();
            for item in items.map(|item| item as usize).filter(|&item| texts.is_valid(item)) {
                write_start(&mut bytes, &texts.value_data()[bounds[item] as usize..], (bounds[item + 1] - bounds[item]) as usize);
                write_start(&mut bytes, &padded, separator.len());
            }
            bytes.truncate(bytes.len().saturating_sub(separator.len()).max(start));
            bytes.len() as i32
        }));
        Some(Arc::new(StringArray::try_new(OffsetBuffer::new(offsets.into()), bytes.into(), self.nulls.clone()).ok()?))
    }
}
