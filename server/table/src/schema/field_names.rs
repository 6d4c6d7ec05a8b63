//! Finds fields by name, ignoring letter case.

use std::collections::HashMap;

use arrow::datatypes::FieldRef;

/// Returns, for each field of a table, the index of the matching field of a file.
///
/// Names match regardless of letter case, unless the table or the file has several names that differ only in case. Such names
/// must match exactly, and identical names are paired in order.
pub fn by_name(table: &[FieldRef], file: &[FieldRef]) -> Vec<Option<usize>> {
    if file.len() <= table.len() && table.iter().zip(file).all(|(a, b)| a.name() == b.name()) {
        return (0..table.len()).map(|at| (at < file.len()).then_some(at)).collect();
    }
    let mut alike: HashMap<String, [Vec<usize>; 2]> = HashMap::new();
    for (side, fields) in [table, file].into_iter().enumerate() {
        for (at, field) in fields.iter().enumerate() {
            alike.entry(field.name().to_lowercase()).or_default()[side].push(at);
        }
    }
    let mut found = vec![None; table.len()];
    for [in_table, mut in_file] in alike.into_values() {
        let is_unique = in_table.len() == 1 && in_file.len() == 1;
        for at in in_table {
            let place = in_file.iter().position(|&other| is_unique || file[other].name() == table[at].name());
            found[at] = place.map(|place| in_file.remove(place));
        }
    }
    found
}

/// Returns the index of the field with exactly this name, or else of the only field whose name matches in another letter case.
pub fn position(fields: &[FieldRef], name: &str) -> Option<usize> {
    flightcache_datafusion::fields::position(fields, name)
}

pub(crate) fn is_same_ignoring_case(a: &str, b: &str) -> bool {
    a == b || a.to_lowercase() == b.to_lowercase()
}
