//! The items of lists and the keys of maps meet the other arguments of a function as operands do.

use std::sync::Arc;

use arrow::datatypes::{DataType, FieldRef};
use datafusion::common::Result;
use datafusion::logical_expr::{Expr, cast};

use super::{Kind, Operand, Pass};

impl Pass<'_> {
    /// Rewrites a list that is written out.
    pub(super) fn list(&mut self, items: &mut [Expr]) -> Result<Operand> {
        let mut common = self.choose(items.iter_mut().collect(), false)?;
        if common.kind == Kind::Exact && common.is_wide() {
            for item in items {
                *item = cast(std::mem::take(item), DataType::Float64);
            }
            common.kind = Kind::Float;
        }
        Ok(Operand { has_written_items: common.kind == Kind::Written, ..common })
    }

    /// Gives the rewritten arguments of a call one type of items, if a decimal meets a double among them.
    pub(super) fn meet_items(&mut self, name: &str, arguments: &mut [Expr], operands: &mut [Operand]) -> Result<()> {
        let is_map = operands.first().is_some_and(|first| matches!(first.data_type, DataType::Map(..)));
        let is_item = |at: usize| match name.strip_prefix("array_").unwrap_or_default() {
            "has" | "has_all" | "has_any" | "append" | "prepend" | "concat" | "union" | "intersect" | "except" => true,
            "position" | "positions" | "remove" | "remove_n" | "remove_all" => at < 2,
            "replace" | "replace_n" | "replace_all" => at < 3,
            "resize" => at != 1,
            _ => is_map && matches!(name, "get_field" | "map_extract") && at < 2,
        };
        let met: Vec<_> =
            arguments.iter_mut().zip(operands).zip(0..).filter(|(_, at)| is_item(*at)).map(|(own, _)| own).collect();
        let mut items: Vec<_> = met.iter().map(|(_, operand)| operand.item()).collect();
        let has = |kinds: &[Kind]| items.iter().any(|item| kinds.contains(&item.kind));
        if !has(&[Kind::Decimal, Kind::Exact]) || !has(&[Kind::Written, Kind::Exact, Kind::Float]) {
            return Ok(());
        }
        // No literal may make a decimal overflow.
        items.iter_mut().filter(|item| item.kind == Kind::Written).for_each(|item| item.kind = Kind::Exact);
        let (common, true) = Operand::common(&items)? else { return Ok(()) };
        let returns_items = !is_map && !name.starts_with("array_has") && !name.starts_with("array_position");
        let to = if common.is_wide() && returns_items { DataType::Float64 } else { common.data_type };
        for (argument, operand) in met {
            self.convert_items(argument, operand, &to)?;
            *operand = Operand::of_type(&operand.data_type);
        }
        Ok(())
    }

    fn convert_items(&mut self, expr: &mut Expr, operand: &mut Operand, to: &DataType) -> Result<()> {
        let whole_type = with_items(&operand.data_type, to);
        match expr {
            // `= ANY` prunes only by a list that is written out.
            Expr::ScalarFunction(list) if operand.has_written_items && list.name() == "make_array" => {
                for item in &mut list.args {
                    let mut own = self.operand(item, to.is_decimal())?;
                    self.convert(item, &mut own, to)?;
                }
                operand.data_type = whole_type;
                return Ok(());
            }
            // The first cast rounds to the places that were written.
            _ if operand.has_written_items && to.is_decimal() => {
                let written = with_items(&operand.data_type, &operand.item().decimal_type(true));
                self.convert(expr, operand, &written)?;
            }
            _ => {}
        }
        self.convert(expr, operand, &whole_type)
    }
}

impl Operand {
    /// Describes the innermost items of a list, or the keys of a map. Any other value is its own item.
    pub(super) fn item(&self) -> Self {
        match item_type(&self.data_type) {
            _ if !self.data_type.is_nested() => self.clone(),
            item if self.has_written_items => {
                Self { kind: Kind::Written, whole: self.whole, places: self.places, ..Self::of_type(item) }
            }
            item => Self::of_type(item),
        }
    }
}

/// The type of the innermost items of a list, or of the keys of a map. Any other type is returned as it is.
#[doc(hidden)]
pub fn item_type(of: &DataType) -> &DataType {
    match of {
        DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _) => item_type(item.data_type()),
        DataType::Map(entries, _) if let DataType::Struct(pair) = entries.data_type() => {
            pair.first().map_or(of, |key| key.data_type())
        }
        _ => of,
    }
}

/// The same type with another [`item_type`].
#[doc(hidden)]
pub fn with_items(of: &DataType, to: &DataType) -> DataType {
    let retyped = |field: &FieldRef, to| Arc::new(field.as_ref().clone().with_data_type(to));
    let inner = |item: &FieldRef| retyped(item, with_items(item.data_type(), to));
    match of {
        DataType::List(item) => DataType::List(inner(item)),
        DataType::LargeList(item) => DataType::LargeList(inner(item)),
        DataType::FixedSizeList(item, size) => DataType::FixedSizeList(inner(item), *size),
        DataType::Map(entries, is_sorted)
            if let DataType::Struct(pair) = entries.data_type()
                && let [key, value] = &pair[..] =>
        {
            DataType::Map(retyped(entries, DataType::Struct([inner(key), Arc::clone(value)].into())), *is_sorted)
        }
        _ => to.clone(),
    }
}
