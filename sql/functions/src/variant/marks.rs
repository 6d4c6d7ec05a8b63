//! Restores the field metadata that marks a struct as a VARIANT. Most of `DataFusion`'s functions preserve the data type of a
//! value, but drop this *mark*.

use std::collections::HashSet;
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, FieldRef};
use flightcache_piece::{children, map_children};
use flightcache_variant::{as_variant, has_variant_layout, is_variant, unshredded_type};

/// The Arrow types of the variants in a statement. They identify a variant after a function has dropped its field metadata.
#[derive(Default)]
pub(super) struct VariantTypes {
    marked: HashSet<DataType>,
    /// The types of ordinary structs in the statement's tables that have the same layout as a variant.
    plain: HashSet<DataType>,
}

impl VariantTypes {
    pub(super) fn add(&mut self, columns: &[FieldRef]) {
        for field in columns {
            if is_variant(field) {
                self.marked.extend([field.data_type().clone(), unshredded_type()]);
            } else if has_variant_layout(field.data_type()) {
                self.plain.insert(field.data_type().clone());
            } else {
                self.add(children(field.data_type()));
            }
        }
    }

    pub(super) fn has_variants(&self) -> bool {
        !self.marked.is_empty()
    }

    /// Returns `field` with the VARIANT metadata restored on it and on its nested fields.
    pub(super) fn restored(&self, field: &FieldRef) -> FieldRef {
        let data_type = field.data_type();
        if is_variant(field) || !data_type.is_nested() {
            Arc::clone(field)
        } else if self.marked.contains(data_type) && !self.plain.contains(data_type) {
            Arc::new(as_variant(Field::clone(field)))
        } else {
            Arc::new(Field::clone(field).with_data_type(map_children(data_type, |child| self.restored(child))))
        }
    }
}
