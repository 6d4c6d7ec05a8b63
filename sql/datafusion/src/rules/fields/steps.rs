//! Paths from a value to its nested fields, and the expressions that access these fields.
//!
//! Each step of a path names a field of a struct, or of the structs in a list. So the same path is valid for a list and for its
//! items.

use std::fmt::Write as _;
use std::sync::{Arc, LazyLock};

use arrow::datatypes::{DataType, Field, Fields};
use datafusion::common::{Column, DFSchema};
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::{Expr, ExprSchemable as _, ScalarUDF, lit};
use flightcache_variant::{EXTRACT_FUNCTION, Extraction, is_variant};

use crate::expressions::amended;
use crate::expressions::fields::{FIELD_OF_ITEMS, field_of_items, fields_within, is_access};

/// Name prefix of the generated columns that hold extracted nested fields.
const PART: &str = "__field.";

#[derive(Clone, Debug, PartialEq)]
pub(super) enum FieldAccess {
    Field(String),
    /// A value inside a `VARIANT`, and the function that extracts it.
    Variant(Arc<ScalarUDF>, Extraction),
}

/// The sequence of accesses that leads from a value to a nested field. An empty path means the whole value.
pub(super) type Path = Vec<FieldAccess>;

/// Returns the column that holds the nested field of `whole` at `path`.
pub(super) fn part_column(whole: &Column, path: &[FieldAccess]) -> Column {
    let spelled = |name: &str| {
        if name.chars().all(|c| c.is_alphanumeric() || c == '_') { name.to_owned() } else { format!("{name:?}") }
    };
    if path.is_empty() {
        return whole.clone();
    }
    let mut name = PART.to_owned() + &spelled(&whole.name);
    for step in path {
        // Writing to a string never fails.
        let _ = match step {
            FieldAccess::Field(field) => write!(name, ".{}", spelled(field)),
            FieldAccess::Variant(_, part) => write!(name, " {:?}", part.to_string()),
        };
    }
    Column::new(whole.relation.clone(), name)
}

pub(super) fn is_part(name: &str) -> bool {
    name.starts_with(PART)
}

/// Returns the path that a call accesses in its first argument, or `None` if the call does anything else, such as a map lookup.
pub(super) fn of_call(call: &ScalarFunction, schema: &DFSchema) -> Option<Path> {
    let (whole, keys) = call.args.split_first().filter(|_| is_access(&call.func))?;
    let keys = keys.iter().map(|key| key.as_literal()?.try_as_str()?).collect::<Option<Vec<_>>>()?;
    let (_, whole) = whole.to_field(schema).ok()?;
    if call.name() == EXTRACT_FUNCTION {
        return of_extraction(&call.func, keys.first().filter(|_| is_variant(&whole))?);
    }
    let path: Path = keys.into_iter().map(|key| FieldAccess::Field(key.to_owned())).collect();
    let places: Vec<_> = places(&whole, &path).collect();
    let fits = |place: &Place<'_>| place.is_in_list == (call.name() == FIELD_OF_ITEMS);
    (places.len() == path.len() && places.iter().all(fits)).then_some(path)
}

/// Parses a variant extraction into steps. An extraction that may fail, such as `.a.b::INT`, becomes two steps: its path, which
/// cannot fail, and its cast.
fn of_extraction(function: &Arc<ScalarUDF>, text: &str) -> Option<Path> {
    let whole = Extraction::parse(text)?;
    let split = |(at, _)| {
        let (path, cast) = Extraction::parse(&text[..at]).zip(Extraction::parse(&text[at..]))?;
        (at > 0 && whole.may_fail() && path.then(&cast)? == whole).then(|| vec![path, cast])
    };
    let parts = text.match_indices("::").find_map(split).unwrap_or_else(|| vec![whole]);
    Some(parts.into_iter().map(|part| FieldAccess::Variant(Arc::clone(function), part)).collect())
}

/// Returns the leading steps of `path` that cannot fail.
pub(super) fn infallible(path: &[FieldAccess]) -> &[FieldAccess] {
    &path[..path.iter().take_while(|step| !matches!(step, FieldAccess::Variant(_, part) if part.may_fail())).count()]
}

/// The field that one element of a nested field path leads to.
pub(super) struct Place<'a> {
    pub(super) position: usize,
    pub(super) field: &'a Field,
    /// Whether the field is inside the items of a list.
    pub(super) is_in_list: bool,
}

/// Iterates over the nested fields of `whole` along `path`. Stops at the first element of the path that does not name a field.
pub(super) fn places<'a>(whole: &'a Field, path: &'a [FieldAccess]) -> impl Iterator<Item = Place<'a>> {
    let mut parent = whole;
    let mut is_in_list = false;
    path.iter().map_while(move |step| {
        let FieldAccess::Field(name) = step else { return None };
        let (position, field) = fields_within(parent)?.find(name)?;
        is_in_list |= !matches!(parent.data_type(), DataType::Struct(_));
        parent = field;
        Some(Place { position, field, is_in_list })
    })
}

/// Returns the type of the nested field of `whole` at `path`. Only struct field accesses in the path are followed.
pub(super) fn part_type(whole: &Field, path: &[FieldAccess]) -> DataType {
    flightcache_piece::field_type(whole.data_type(), &places(whole, path).map(|place| place.position).collect::<Vec<_>>())
}

/// Returns whether a field's values keep their meaning without the field's metadata. `unnest` and most functions drop an
/// extension type.
fn is_plain(field: &Field) -> bool {
    field.extension_type_name().is_none() && !field.data_type().is_null() && !field.name().is_empty()
}

/// Shortens `path`, a path into the column `whole`, until it ends at a field that can safely lose its metadata. A field with an
/// extension type cannot.
pub(super) fn to_plain_field<'a>(whole: &Field, path: &'a [FieldAccess]) -> &'a [FieldAccess] {
    let last = places(whole, path).enumerate().filter(|(_, place)| is_plain(place.field)).last();
    &path[..last.map_or(0, |(at, _)| at + 1)]
}

/// Chooses a field of a list of structs that is cheap to read when only the list's lengths and NULLs matter, and returns its
/// path. Prefers a field that is `needed` anyway, and otherwise takes the narrowest leaf.
pub(super) fn to_lengths(list: &Field, needed: &[Path]) -> Path {
    // The path must not lead through nested lists, because `cardinality` would count their items too.
    let fits = |path: &&Path| {
        let types: Vec<_> = places(list, path).map(|place| place.field.data_type()).collect();
        let is_flat = |(last, structs): (&&DataType, &[&DataType])| {
            !last.is_nested() && structs.iter().all(|parent| matches!(parent, DataType::Struct(_)))
        };
        types.split_last().is_none_or(is_flat) && to_plain_field(list, path).len() == path.len()
    };
    needed.iter().find(fits).cloned().or_else(|| Some(narrowest(fields_within(list)?)?.1)).unwrap_or_default()
}

/// Returns the estimated bytes per value of the narrowest leaf field, and the path to that leaf.
fn narrowest(fields: &Fields) -> Option<(usize, Path)> {
    const TEXT_BYTES: usize = 64;
    let is_first_of_name = |at: usize, field: &Field| fields.find(field.name()).is_some_and(|(first, _)| first == at);
    let leaf = |(at, field): (usize, &Arc<Field>)| {
        let (bytes, mut path) = match field.data_type() {
            _ if !is_plain(field) => return None,
            DataType::Struct(inner) => narrowest(inner)?,
            other if other.is_nested() => return None,
            DataType::Boolean => (0, Vec::new()),
            text if text.is_string() => (TEXT_BYTES, Vec::new()),
            other => (other.primitive_width().unwrap_or(usize::MAX), Vec::new()),
        };
        path.insert(0, FieldAccess::Field(field.name().clone()));
        is_first_of_name(at, field).then_some((bytes, path))
    };
    fields.iter().enumerate().filter_map(leaf).min_by_key(|(bytes, _)| *bytes)
}

/// Builds an expression that reads the nested field at `path` from the column `whole`. `expr` already covers the first `taken`
/// steps of the path, so only the remaining steps are added.
pub(super) fn take(mut expr: Expr, whole: &Field, path: &[FieldAccess], taken: usize) -> Expr {
    let mut are_in_list = places(whole, path).map(|place| place.is_in_list).skip(taken);
    let mut steps = path[taken..].iter().peekable();
    while let Some(step) = steps.next() {
        expr = match step {
            FieldAccess::Field(name) if are_in_list.next() == Some(true) => field_of_items().call(vec![expr, lit(name)]),
            FieldAccess::Field(name) => get_field(expr, name),
            FieldAccess::Variant(function, first) => {
                // Merge consecutive extractions, so that a scan can read them as a single column.
                let mut all = first.clone();
                while let Some(FieldAccess::Variant(_, next)) = steps.peek()
                    && let Some(longer) = all.then(next)
                {
                    all = longer;
                    steps.next();
                }
                function.call(vec![expr, lit(all.to_string())])
            }
        };
    }
    expr
}

pub(super) fn get_field(whole: Expr, name: &str) -> Expr {
    static FUNCTION: LazyLock<Arc<ScalarUDF>> = LazyLock::new(amended::get_field);
    FUNCTION.call(vec![whole, lit(name)])
}
