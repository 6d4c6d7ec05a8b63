//! Locates a nested field of a table's column in a file, based on the conversion of the whole column.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Fields};
use datafusion::physical_expr::PhysicalExpr;
use flightcache_datafusion::fields::FieldPath;
use flightcache_piece::{ListCall, field_type, leaf_types};
use flightcache_proto::Error;

use super::source::ColumnSource;
use super::{Conversion, ConversionKind, FieldSource, loss};
use crate::schema::rules::null_of;

/// Finds the smallest column of a file that contains a nested field. The arguments are the root column, the path of field
/// indexes, and the keys within a variant. Returns the index and the type of the column found.
type FindColumn<'a> = &'a dyn Fn(usize, &[usize], &[&str]) -> Option<(usize, DataType)>;

impl ColumnSource {
    /// Returns where the values of the nested field at `path` come from in a file, given that `self` describes the whole column.
    /// `field` is the output column for the nested field.
    #[must_use]
    pub fn of_field(&self, table: &Fields, path: &FieldPath, field: &Field, find: FindColumn<'_>) -> Self {
        let column_type = table[path.column].data_type();
        let unchanged = Conversion { from: column_type.clone(), to: column_type.clone(), step: ConversionKind::Keep };
        let null = || null_of(field).map_or_else(|error| Self::Unreadable(None, error), Self::Constant);
        let (root, whole) = match self {
            Self::File(root) => (*root, &unchanged),
            Self::Converted(root, conversion) => (*root, &**conversion),
            Self::Constant(value) if value.is_null() => return null(),
            Self::Constant(_) => return self.converted_constant(&unchanged.then_field(path, field)),
            Self::Unreadable(..) => return self.clone(),
        };
        let (steps, conversion) = whole.of_field(&path.steps);
        let keys = path.extraction.as_ref().map_or_default(|extraction| extraction.leading_keys());
        match (&conversion.step, &path.extraction, find(root, &steps, &keys)) {
            (ConversionKind::Nulls, ..) => null(),
            (ConversionKind::Keep, None, Some((column, _))) => Self::File(column),
            (_, None, Some((column, _))) => Self::Converted(column, Arc::new(conversion)),
            // Extract the path directly from the file's variant column, without converting the whole variant first. Extraction
            // works on any shredding layout.
            (step, Some(extraction), Some((column, from))) if !matches!(step, ConversionKind::Field(..)) => {
                let step = ConversionKind::Extract(extraction.clone(), None);
                Self::Converted(column, Arc::new(Conversion { from, to: field.data_type().clone(), step }))
            }
            _ => Self::Converted(root, Arc::new(whole.then_field(path, field))),
        }
    }

    /// Returns a column source that evaluates `expr` on the values of this source, which have the type `from`. `identity` is a
    /// string that distinguishes the expression from other expressions. `kernel` computes the expression on encoded lists.
    #[must_use]
    pub fn computed(
        &self,
        from: &DataType,
        expr: &Arc<dyn PhysicalExpr>,
        kernel: Option<ListCall>,
        identity: &str,
        to: &DataType,
    ) -> Self {
        let first = match self {
            Self::Converted(_, conversion) => Conversion::clone(conversion),
            _ => Conversion { from: from.clone(), to: from.clone(), step: ConversionKind::Keep },
        };
        // Files often differ from their table only in the names and ids of the items.
        let keeps_items =
            matches!(first.step, ConversionKind::Keep | ConversionKind::Items(_)) && leaf_types(&first.from) == leaf_types(from);
        let kernel = kernel.filter(|_| keeps_items);
        let identity = format!("{from} {identity}");
        let conversion = Conversion {
            from: first.from.clone(),
            to: to.clone(),
            step: ConversionKind::Compute(Box::new(first), Arc::clone(expr), identity, kernel),
        };
        match self {
            Self::File(column) | Self::Converted(column, _) => Self::Converted(*column, Arc::new(conversion)),
            Self::Constant(_) => self.converted_constant(&conversion),
            Self::Unreadable(..) => self.clone(),
        }
    }

    /// Returns whether [`ColumnSource::computed`] derived this source from a file's column. If so, that column's statistics do
    /// not apply to the values.
    pub fn is_computed(&self) -> bool {
        matches!(self, Self::Converted(_, conversion) if matches!(conversion.step, ConversionKind::Compute(..)))
    }

    /// Returns the kernel that computes this source from the file's encoded lists or maps, if there is one.
    pub fn list_call(&self) -> Option<&ListCall> {
        let Self::Converted(_, conversion) = self else { return None };
        if let ConversionKind::Compute(.., kernel) = &conversion.step { kernel.as_ref() } else { None }
    }

    fn converted_constant(&self, conversion: &Conversion) -> Self {
        let values = self
            .values(1, |_| Err(Error::internal("a constant column must not be read from a file")))
            .and_then(|values| conversion.apply(&values));
        let value =
            values.and_then(|values| datafusion::common::ScalarValue::try_from_array(&values, 0).map_err(Error::internal_from));
        value.map_or_else(|error| Self::Unreadable(None, error), Self::Constant)
    }
}

impl Conversion {
    /// Returns the path to the part of the file's column that holds the nested field at `steps`, and the conversion of that part.
    fn of_field(&self, steps: &[usize]) -> (Vec<usize>, Self) {
        let Some((&at, rest)) = steps.split_first() else { return (Vec::new(), self.clone()) };
        let (in_file, step) = match &self.step {
            ConversionKind::Keep => (steps.to_vec(), ConversionKind::Keep),
            ConversionKind::Nulls => (Vec::new(), ConversionKind::Nulls),
            ConversionKind::Fields(_, sources) if let FieldSource::File(in_file, inner) = &sources[at] => {
                let (steps, inner) = inner.of_field(rest);
                return ([&[*in_file], &steps[..]].concat(), inner);
            }
            // The file lacks this struct field, so its values are NULL. If the struct is inside a list, the list lengths are
            // still needed to produce the right number of NULLs. Every other leaf column of the struct has these lengths, so
            // read the smallest leaf.
            ConversionKind::Fields(_, sources) if matches!(&sources[at], FieldSource::Constant(value) if value.is_null()) => {
                (narrowest_leaf(&self.from).1, ConversionKind::Nulls)
            }
            ConversionKind::Items(items) => {
                let (steps, inner) = items.of_field(steps);
                (steps, ConversionKind::Items(Box::new(inner)))
            }
            _ => (Vec::new(), ConversionKind::Field(Box::new(self.clone()), steps.to_vec())),
        };
        let conversion = Self { from: field_type(&self.from, &in_file), to: field_type(&self.to, steps), step };
        (in_file, conversion)
    }

    /// Returns a conversion that converts the whole column, and then selects the nested field at `path`.
    fn then_field(&self, path: &FieldPath, field: &Field) -> Self {
        let step = ConversionKind::Field(Box::new(self.clone()), path.steps.clone());
        let taken = Self { from: self.from.clone(), to: field_type(&self.to, &path.steps), step };
        let Some(extraction) = path.extraction.clone() else { return taken };
        Self {
            from: self.from.clone(),
            to: field.data_type().clone(),
            step: ConversionKind::Extract(extraction, Some(Box::new(taken))),
        }
    }

    /// If this conversion extracts a path from a variant, and the file may store that path as a shredded column, returns the
    /// number of object keys at the start of the path.
    pub fn extracted_keys(&self) -> Option<usize> {
        if let ConversionKind::Extract(extraction, None) = &self.step { Some(extraction.leading_keys().len()) } else { None }
    }

    /// Returns the conversion for a variant field that the file stores as a separate (shredded) column of type `shredded`.
    /// Returns `None` if that column's minimum and maximum would not bound the converted values.
    pub fn of_shredded(&self, shredded: &DataType) -> Option<Self> {
        let ConversionKind::Extract(extraction, None) = &self.step else { return None };
        let loss = if *shredded == self.to { super::Loss::None } else { loss(shredded, &self.to, true)? };
        extraction.is_cast_of(shredded).then(|| Self {
            from: shredded.clone(),
            to: self.to.clone(),
            step: ConversionKind::Cast(loss),
        })
    }
}

/// Returns the estimated byte width of the leaf of a struct that is likely to be smallest, and the path to that leaf.
fn narrowest_leaf(data_type: &DataType) -> (usize, Vec<usize>) {
    let DataType::Struct(fields) = data_type else {
        let is_short = data_type.is_string() || *data_type == DataType::Boolean;
        return (data_type.primitive_width().unwrap_or(if is_short { 64 } else { usize::MAX }), Vec::new());
    };
    let leaves = fields.iter().map(|field| narrowest_leaf(field.data_type())).enumerate();
    leaves.map(|(at, (rank, steps))| (rank, [vec![at], steps].concat())).min().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use datafusion::physical_expr::expressions::lit;

    use super::*;
    use crate::schema::rules::MappingRules;

    #[test]
    fn a_kernel_runs_on_a_file_unless_its_items_are_converted() {
        let table = DataType::new_list(DataType::Int64, true);
        let has_kernel = |source: ColumnSource| {
            source.computed(&table, &lit(0_i64), Some(ListCall::Max), "", &DataType::Int64).list_call().is_some()
        };
        let of_items = |item| {
            let file = DataType::LargeList(Field::new("element", item, false).into());
            ColumnSource::Converted(0, Conversion::between(&file, &table, &MappingRules::default()).unwrap().into())
        };
        assert_eq!(
            [ColumnSource::File(0), of_items(DataType::Int64), of_items(DataType::Int32)].map(has_kernel),
            [true, true, false]
        );
    }
}
