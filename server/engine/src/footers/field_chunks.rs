//! Numbers the nested fields of a file's columns, so that a field can be fetched and cached without the rest of its column.
//!
//! A file's columns are numbered: first its root columns, then their fields, depth first. The numbers are part of the keys on
//! disk.
//!
//! ```text
//!  0: id   1: bbox   2: points          3: bbox.xmin   4: bbox.xmax   5: points.x   6: points.y
//! ```
//!
//! Each shredded key of a variant has a number too. Its chunk is a variant that has only the `metadata` and that key.

use std::ops::Range;
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, FieldRef, Fields, Schema, SchemaRef};
use flightcache_datafusion::fields::{FieldPath, stored_fields};
use flightcache_piece::leaf_types;

const METADATA: &str = "metadata";
const VALUE: &str = "value";
const TYPED_VALUE: &str = "typed_value";

/// One field of a root column.
#[derive(Clone, Debug)]
pub(crate) struct FieldChunk {
    pub(crate) root: usize,
    /// The path from the root column to the field. See [`FieldPath::steps`].
    pub(crate) steps: Vec<usize>,
    /// If `steps` leads to a Parquet variant, the path of object keys within that variant.
    keys: Vec<String>,
    /// The column number of the closest enclosing column or field, which contains all Parquet leaf columns of this field.
    pub(crate) enclosing: usize,
    /// The ranges of the field's Parquet leaf columns, in ascending order. The second range is used only if the field is a
    /// shredded key of a variant.
    pub(crate) leaves: [Range<usize>; 2],
    /// If the field is a shredded key of a variant, the path of child indices to the struct that holds the key's `value` and
    /// `typed_value`.
    shredded: Vec<usize>,
}

/// All columns of a file.
#[derive(Debug)]
pub(crate) struct FileColumns {
    /// A flat schema that lists the top-level columns first, followed by their nested fields.
    pub(crate) schema: SchemaRef,
    /// The nested fields, sorted by their top-level column and then by their path within that column.
    fields: Vec<FieldChunk>,
}

impl FileColumns {
    /// Numbers the columns of a file. `leaves` has the leaves of each root column.
    pub(super) fn new(roots: &SchemaRef, leaves: &[Range<usize>]) -> Self {
        let mut walk = Walk { roots: roots.fields(), columns: roots.fields().to_vec(), fields: Vec::new() };
        for (root, (field, leaves)) in roots.fields().iter().zip(leaves).enumerate() {
            if leaf_count(field) == leaves.len() {
                walk.within(field, &FieldPath::whole(root), root, leaves.start);
            }
        }
        let schema = if walk.fields.is_empty() { Arc::clone(roots) } else { Arc::new(Schema::new(walk.columns)) };
        Self { schema, fields: walk.fields }
    }

    fn roots(&self) -> usize {
        self.schema.fields().len() - self.fields.len()
    }

    /// Returns the field with the number `column`, or `None` for a root column.
    pub(crate) fn get(&self, column: usize) -> Option<&FieldChunk> {
        self.fields.get(column.checked_sub(self.roots())?)
    }

    /// Returns the number of the smallest column that contains a nested field. `steps` is the path to the field within the
    /// top-level column `root`. If the field is a variant, `keys` continues the path within the variant.
    pub(crate) fn find(&self, root: usize, steps: &[usize], keys: &[&str]) -> Option<usize> {
        let first = self.fields.partition_point(|field| (field.root, &field.steps[..]) < (root, steps));
        let alike =
            self.fields.iter().enumerate().skip(first).take_while(|(_, field)| field.root == root && field.steps == steps);
        let on_path = alike.filter(|(_, field)| keys.get(..field.keys.len()).is_some_and(|keys| field.keys == keys));
        on_path.last().map(|(at, _)| self.roots() + at).or(steps.is_empty().then_some(root))
    }

    fn enclosing(&self, column: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(column), |&column| Some(self.get(column)?.enclosing)).skip(1)
    }

    /// Returns the columns nested within `column`, outer columns before inner ones.
    pub(crate) fn enclosed(&self, column: usize) -> impl Iterator<Item = usize> {
        let root = self.get(column).map_or(column, |field| field.root);
        let end_of = |root: usize| self.roots() + self.fields.partition_point(|field| field.root < root);
        (end_of(root)..end_of(root + 1)).filter(move |&other| self.enclosing(other).any(|outer| outer == column))
    }

    /// Returns the column numbers of the `typed_value` and `value` fields of a shredded variant key. Either field may be
    /// absent.
    ///
    /// Returns `None` unless `column` is a variant key that is nested exactly `keys` levels deep.
    pub(super) fn shredded(&self, column: usize, keys: usize) -> Option<[Option<usize>; 2]> {
        let FieldChunk { root, shredded, .. } = self.get(column).filter(|field| keys > 0 && field.keys.len() == keys)?;
        let parts = stored_fields(self.schema.field(self.find(*root, shredded, &[])?))?;
        Some([TYPED_VALUE, VALUE].map(|part| self.find(*root, &[&shredded[..], &[parts.find(part)?.0]].concat(), &[])))
    }
}

fn leaf_count(field: &Field) -> usize {
    leaf_types(field.data_type()).len()
}

/// Returns each field with its position and its leaves. `first_leaf` is the first leaf of the first field.
fn with_leaves(fields: &Fields, first_leaf: usize) -> impl Iterator<Item = (usize, &FieldRef, Range<usize>)> {
    fields.iter().enumerate().scan(first_leaf, |end, (at, field)| {
        let start = std::mem::replace(end, *end + leaf_count(field));
        Some((at, field, start..*end))
    })
}

/// Returns the field `name` of a struct, with its position and its leaves.
fn part<'a>(of: &'a Field, name: &str, first_leaf: usize) -> Option<(usize, &'a FieldRef, Range<usize>)> {
    let DataType::Struct(fields) = of.data_type() else { return None };
    with_leaves(fields, first_leaf).find(|(_, field, _)| field.name() == name)
}

/// Returns a variant's field, reduced to the path `names` and, if `keeps_metadata` is set, its metadata.
fn with_keys_only(field: &Field, names: &[&str], keeps_metadata: bool) -> Field {
    let (DataType::Struct(fields), [name, rest @ ..]) = (field.data_type(), names) else { return field.clone() };
    let kept = fields.iter().filter_map(|inner| match inner.name() {
        own if own == name => Some(with_keys_only(inner, rest, false)),
        own => (keeps_metadata && own == METADATA).then(|| inner.as_ref().clone()),
    });
    field.clone().with_data_type(DataType::Struct(kept.collect()))
}

/// A depth-first walk of a schema that numbers its fields.
struct Walk<'a> {
    roots: &'a Fields,
    columns: Vec<FieldRef>,
    fields: Vec<FieldChunk>,
}

impl Walk<'_> {
    /// Assigns numbers to the fields nested within `field`. `number` is the column number of `field` itself.
    fn within(&mut self, field: &Field, path: &FieldPath, number: usize, first_leaf: usize) {
        if let Some((_, _, metadata)) =
            part(field, METADATA, first_leaf).filter(|_| self.columns[number].data_type() == field.data_type())
        {
            let leaves = [metadata, 0..0];
            let (steps, shredded) = (path.steps.clone(), path.steps.clone());
            let variant = FieldChunk { root: path.column, steps, keys: Vec::new(), enclosing: number, leaves, shredded };
            self.keys_within(field, first_leaf, &variant, number);
        }
        for (at, inner, leaves) in stored_fields(field).into_iter().flat_map(|fields| with_leaves(fields, first_leaf)) {
            let inner_path = FieldPath { steps: [&path.steps[..], &[at]].concat(), ..path.clone() };
            let name = format!("{}.{}", self.columns[number].name(), inner.name());
            self.columns.push(Arc::new(inner_path.field(self.roots, &name)));
            self.fields.push(FieldChunk {
                root: path.column,
                steps: inner_path.steps.clone(),
                keys: Vec::new(),
                enclosing: number,
                leaves: [leaves.clone(), 0..0],
                shredded: Vec::new(),
            });
            self.within(inner, &inner_path, self.columns.len() - 1, leaves.start);
        }
    }

    /// Assigns column numbers to the keys of `object`, an object inside a Parquet variant. Only shredded keys, which are stored
    /// as separate Parquet columns, get a number.
    ///
    /// `outer` describes where `object` is in the file. `number` is the column number of the variant.
    fn keys_within(&mut self, object: &Field, first_leaf: usize, outer: &FieldChunk, number: usize) {
        let Some((typed_at, typed, typed_leaves)) = part(object, TYPED_VALUE, first_leaf) else { return };
        let DataType::Struct(keys) = typed.data_type() else { return };
        for (at, key, leaves) in with_leaves(keys, typed_leaves.start) {
            let keys = [&outer.keys[..], std::slice::from_ref(key.name())].concat();
            let names: Vec<&str> = keys.iter().flat_map(|key| [TYPED_VALUE, key]).collect();
            let variant = &self.columns[number];
            let name = format!("{}.{}", variant.name(), keys.join("."));
            self.columns.push(Arc::new(with_keys_only(variant, &names, true).with_name(name)));
            let inner = FieldChunk {
                root: outer.root,
                steps: outer.steps.clone(),
                keys,
                enclosing: self.columns.len() - 1,
                leaves: outer.leaves.clone(),
                shredded: [&outer.shredded[..], &[typed_at, at]].concat(),
            };
            let mut own_leaves = [outer.leaves[0].clone(), leaves.clone()];
            own_leaves.sort_unstable_by_key(|leaves| leaves.start);
            self.fields.push(FieldChunk { enclosing: outer.enclosing, leaves: own_leaves, ..inner.clone() });
            self.keys_within(key, leaves.start, &inner, number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(name: &str, fields: Vec<Field>) -> Field {
        Field::new_struct(name, fields, true)
    }

    fn leaf(name: &str) -> Field {
        Field::new(name, DataType::Binary, true)
    }

    /// Field numbers are part of the keys in the disk cache, so they must never change.
    #[test]
    fn fields_are_numbered_depth_first_behind_the_roots() {
        let key = |name: &str, typed: Field| of(name, vec![leaf(VALUE), typed]);
        let object = of(TYPED_VALUE, vec![key("a", of(TYPED_VALUE, vec![key("b", leaf(TYPED_VALUE))]))]);
        let roots = Arc::new(Schema::new(vec![
            of("s", vec![of("t", vec![leaf("u")]), leaf("w")]),
            Field::new_list("l", of("item", vec![leaf("x"), leaf("y")]), true),
            of("v", vec![leaf(METADATA), leaf(VALUE), object]),
        ]));
        let columns = FileColumns::new(&roots, &[0..2, 2..4, 4..9]);
        let described = |column: usize| {
            let field = columns.get(column).unwrap();
            let leaves: Vec<_> = field.leaves.clone().into_iter().flatten().collect();
            format!("{} in {} {leaves:?}", columns.schema.field(column).name(), field.enclosing)
        };
        let expected = [
            "s.t in 0 [0]",
            "s.t.u in 3 [0]",
            "s.w in 0 [1]",
            "l.x in 1 [2]",
            "l.y in 1 [3]",
            "v.a in 2 [4, 6, 7, 8]",
            "v.a.b in 8 [4, 7, 8]",
        ];
        assert_eq!((3..10).map(described).collect::<Vec<_>>(), expected);
        assert_eq!(columns.enclosed(0).collect::<Vec<_>>(), [3, 4, 5]);
        let of_keys = |keys: &[&str]| columns.find(2, &[], keys).unwrap();
        assert_eq!([of_keys(&["a", "b", "c"]), of_keys(&["a", "c"]), of_keys(&["c"])], [9, 8, 2]);
        let parts = columns.shredded(9, 2).unwrap().map(|column| columns.get(column.unwrap()).unwrap().leaves[0].start);
        assert_eq!((parts, columns.shredded(9, 3)), ([8, 7], None));
    }

    /// Returns the names of all fields of a file with one column, in the order of their numbers.
    fn numbered(column: Field) -> String {
        let leaves = 0..leaf_count(&column);
        let columns = FileColumns::new(&Arc::new(Schema::new(vec![column])), &[leaves]);
        columns.schema.fields().iter().skip(1).map(|field| field.name().as_str()).collect::<Vec<_>>().join(" ")
    }

    /// Numbering the fields of another nested type would shift the numbers of all later fields. A disk cache from an earlier
    /// release would then return the wrong field's data. To support a new type, number its fields after all existing fields, or
    /// increment the disk format version.
    #[test]
    fn only_structs_lists_and_variants_have_numbered_fields() {
        let item = || Arc::new(of("item", vec![leaf("x")]));
        let list = |data_type: DataType| DataType::new_list(data_type, true);
        let entries = Field::new_struct("entries", vec![of("key", vec![leaf("k")]), of("value", vec![leaf("x")])], false);
        let map = DataType::Map(Arc::new(entries), false);
        let between = |data_type: &DataType| numbered(of("s", vec![Field::new("c", data_type.clone(), true), leaf("z")]));
        for entered in
            [item().data_type().clone(), DataType::List(item()), DataType::LargeList(item()), list(DataType::List(item()))]
        {
            assert_eq!(between(&entered), "s.c s.c.x s.z", "{entered}");
        }
        for closed in [
            list(DataType::Binary),
            list(map.clone()),
            map,
            DataType::FixedSizeList(item(), 2),
            DataType::ListView(item()),
            DataType::LargeListView(item()),
            list(DataType::FixedSizeList(item(), 2)),
        ] {
            assert_eq!(between(&closed), "s.c s.z", "{closed}");
            assert_eq!(numbered(Field::new("c", closed.clone(), true)), "", "{closed}");
        }
    }

    /// Within a variant, the shredded keys are numbered first, followed by the physical Parquet fields. Keys inside an array,
    /// or inside a list of variants, get no number.
    #[test]
    fn the_numbers_within_variants_are_fixed() {
        let object = |key: Field| of(TYPED_VALUE, vec![key]);
        let key = |name: &str| of(name, vec![leaf(TYPED_VALUE)]);
        let variant = |typed: Field| {
            let extension = [("ARROW:extension:name".to_owned(), "arrow.parquet.variant".to_owned())];
            of("v", vec![leaf(METADATA), leaf(VALUE), typed]).with_metadata(extension.into())
        };
        let parts = "v.metadata v.value v.typed_value v.typed_value.a v.typed_value.a.typed_value";
        assert_eq!(numbered(variant(object(key("a")))), format!("v.a {parts}"));
        assert_eq!(numbered(Field::new_list("v", variant(object(key("a"))), true)), parts);
        let in_struct = numbered(of("s", vec![variant(object(key("a")))]));
        assert_eq!(in_struct.replace("s.v", "v"), format!("v v.a {parts}"));
        let array = Field::new_list(TYPED_VALUE, of("element", vec![object(key("a"))]), true);
        let of_array = "v.typed_value.typed_value v.typed_value.typed_value.a v.typed_value.typed_value.a.typed_value";
        assert_eq!(numbered(variant(array)), format!("v.metadata v.value v.typed_value {of_array}"));
    }
}
