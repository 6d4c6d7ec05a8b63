//! Finding fields by name, in any letter case.

use std::collections::HashMap;

use arrow::datatypes::FieldRef;

/// For each field of a table, its place among a file's fields.
///
/// Names match in any letter case, unless either side has several such names. Those match exactly, and equal ones in their order.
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

/// The one field of this name: of exactly this name, or else the only one of it in any letter case.
pub fn position(fields: &[FieldRef], name: &str) -> Option<usize> {
    flightcache_datafusion::fields::position(fields, name)
}
