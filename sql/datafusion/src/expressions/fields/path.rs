//! The paths of fields, and their names.

use arrow::datatypes::{DataType, Field, FieldRef, Fields};
use flightcache_piece::field_type;
use flightcache_proto::text::quote_identifier;
use flightcache_variant::{Extraction, is_variant};

use super::Call;

/// Maximum length in bytes of a name that is parsed as a path. Parsing takes time quadratic in the length.
pub(super) const MAX_NAME_BYTES: usize = 4 << 10;

/// A field within a column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldPath {
    pub column: usize,
    /// The field's position in each enclosing struct, outermost first. Enclosing lists have no entry.
    pub steps: Vec<usize>,
    /// The value to extract, if the path leads to a field of the `VARIANT` type.
    pub extraction: Option<Extraction>,
    /// The calls that are applied to the field, innermost first. Only [`FieldColumns`](super::FieldColumns) parses names with
    /// calls.
    pub calls: Vec<Call>,
}

/// Returns the fields of a struct, or of the structs in a list. Returns `None` for a variant, whose struct is only its storage
/// format.
pub fn fields_within(field: &Field) -> Option<&Fields> {
    Some(innermost_item(field)).filter(|item| !is_variant(item)).and_then(stored_fields)
}

/// Like [`fields_within`], but for a variant it returns the fields of the struct in which the variant is stored.
pub fn stored_fields(field: &Field) -> Option<&Fields> {
    if let DataType::Struct(fields) = innermost_item(field).data_type() { Some(fields) } else { None }
}

fn innermost_item(field: &Field) -> &Field {
    if let DataType::List(item) | DataType::LargeList(item) = field.data_type() { innermost_item(item) } else { field }
}

impl FieldPath {
    /// Returns the path of a whole column.
    pub fn whole(column: usize) -> Self {
        Self { column, steps: Vec::new(), extraction: None, calls: Vec::new() }
    }

    /// Parses a name as a field path. Returns `None` if no such field exists, or if the name is that of a top-level column.
    ///
    /// A path joins field names with dots, and each name is matched as a column name is. Longer names are tried first, so a name
    /// that contains a dot takes precedence over a path. A name in double quotes is never split or joined: `"a"."b.c"`.
    pub fn parse(columns: &Fields, name: &str) -> Option<Self> {
        let (mut steps, extraction) = find(columns, Some(name).filter(|name| name.len() <= MAX_NAME_BYTES)?, false)?;
        let column = steps.remove(0);
        (!steps.is_empty() || extraction.is_some()).then_some(Self { steps, extraction, ..Self::whole(column) })
    }

    /// Returns the name that [`FieldPath::parse`] reads as this path, or `None` if duplicate field names make that impossible.
    pub fn name(&self, columns: &Fields) -> Option<String> {
        let extraction = self.extraction.as_ref().map_or_default(ToString::to_string);
        let joined = |spell: fn(&str) -> String| {
            self.fields(columns).map(|field| spell(field.name())).collect::<Vec<_>>().join(".") + &extraction
        };
        let spellings: [fn(&str) -> String; 2] = [str::to_owned, quote_identifier];
        spellings.into_iter().map(joined).find(|name| Self::parse(columns, name).as_ref() == Some(self))
    }

    /// Returns whether the path ends in a variant cast that fails for some values.
    pub fn may_fail(&self) -> bool {
        self.extraction.as_ref().is_some_and(Extraction::may_fail)
    }

    /// Returns the Arrow field of the column that this path is read as.
    pub fn field(&self, columns: &Fields, name: &str) -> Field {
        if let Some(call) = self.calls.last() {
            return Field::new(name, call.returns.clone(), true);
        }
        if let Some(extraction) = &self.extraction {
            return extraction.field(name);
        }
        let (mut is_nullable, mut last) = (false, columns[self.column].as_ref());
        for field in self.fields(columns) {
            (is_nullable, last) = (is_nullable || field.is_nullable(), field);
            if !matches!(field.data_type(), DataType::Struct(_)) {
                break;
            }
        }
        let data_type = field_type(columns[self.column].data_type(), &self.steps);
        Field::new(name, data_type, is_nullable).with_metadata(last.metadata().clone())
    }

    /// Iterates over the top-level column and then the field of each step.
    pub fn fields<'a>(&'a self, columns: &'a Fields) -> impl Iterator<Item = &'a Field> {
        let mut steps = self.steps.iter();
        std::iter::successors(Some(columns[self.column].as_ref()), move |field| Some(&stored_fields(field)?[*steps.next()?]))
    }
}

fn find(fields: &Fields, text: &str, is_in_list: bool) -> Option<(Vec<usize>, Option<Extraction>)> {
    let ends = std::iter::once(text.len()).chain(text.rmatch_indices(['.', ':', '[']).map(|(at, _)| at));
    ends.map(|end| (text[..end].to_owned(), &text[end..])).chain(quoted(text)).find_map(|(name, rest)| {
        let at = position(fields, &name)?;
        let field = &fields[at];
        let (mut steps, extraction) = match fields_within(field) {
            _ if rest.is_empty() => (Vec::new(), None),
            Some(inner) => find(inner, rest.strip_prefix('.')?, is_in_list || !matches!(field.data_type(), DataType::Struct(_)))?,
            None if is_variant(field) && !is_in_list => (Vec::new(), Some(Extraction::parse(rest)?)),
            None => return None,
        };
        steps.insert(0, at);
        Some((steps, extraction))
    })
}

/// Splits a text into its leading double-quoted name and the remainder.
fn quoted(text: &str) -> Option<(String, &str)> {
    let mut rest = text.strip_prefix('"')?;
    let mut name = String::new();
    loop {
        let (part, after) = rest.split_once('"')?;
        name.push_str(part);
        let Some(after) = after.strip_prefix('"') else { return Some((name, after)) };
        name.push('"');
        rest = after;
    }
}

/// Returns the position of the field with exactly this name, or else of the only field that matches it case-insensitively.
pub fn position(fields: &[FieldRef], name: &str) -> Option<usize> {
    fields.iter().position(|field| field.name() == name).or_else(|| {
        let name = name.to_lowercase();
        let mut alike = fields.iter().enumerate().filter(|(_, field)| field.name().to_lowercase() == name);
        alike.next().filter(|_| alike.next().is_none()).map(|(at, _)| at)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(name: &str, fields: Vec<Field>) -> Field {
        Field::new_struct(name, fields, false)
    }

    fn number(name: &str) -> Field {
        Field::new(name, DataType::Int32, false)
    }

    #[test]
    fn a_name_with_a_dot_wins_and_quotes_reach_the_rest() {
        let columns: Fields =
            vec![of("a", vec![number("b"), number("c.d"), of("c", vec![number("d")]), number("x\"y")]), number("a.b")].into();
        let steps = |name: &str| FieldPath::parse(&columns, name).map(|path| path.steps);
        assert_eq!((steps("a.b"), steps("a"), steps("a.e"), steps("a.b.c"), steps("a.")), (None, None, None, None, None));
        assert_eq!((steps("A.C.D"), steps("a.\"c\".d")), (Some(vec![1]), Some(vec![2, 0])));
        for (steps, name) in
            [(vec![0], "\"a\".\"b\""), (vec![1], "a.c.d"), (vec![2, 0], "\"a\".\"c\".\"d\""), (vec![3], "a.x\"y")]
        {
            assert_eq!(FieldPath { steps, ..FieldPath::whole(0) }.name(&columns).unwrap(), name);
        }
    }

    #[test]
    fn lists_stay_around_a_field() {
        let columns: Fields = vec![Field::new_list("l", of("item", vec![number("x"), number("y")]), false)].into();
        let field = FieldPath::parse(&columns, "l.y").unwrap().field(&columns, "l.y");
        assert_eq!(field, Field::new_list("l.y", Field::new("item", DataType::Int32, true), false));
    }
}
