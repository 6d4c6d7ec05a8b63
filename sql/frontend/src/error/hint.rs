//! The hint in the error for an unknown function. `DataFusion` always names the nearest one, however far that is.

use datafusion::common::utils::datafusion_strsim::levenshtein;

const UNKNOWN: &str = "Invalid function '";
const HINT: &str = "'.\nDid you mean '";

/// Drops "Did you mean …?" from an error's text, unless the name is a near miss. Other texts are returned as they are.
pub(crate) fn without_far_hint(message: String) -> String {
    let shortened = || {
        let (before, rest) = message.split_once(UNKNOWN)?;
        let (typed, rest) = rest.split_once(HINT)?;
        let (suggested, after) = rest.split_once("'?")?;
        (!is_near(&typed.to_lowercase(), suggested))
            .then(|| format!("{before}{UNKNOWN}{typed}'. SHOW FUNCTIONS lists those that exist{after}"))
    };
    shortened().unwrap_or(message)
}

/// Whether a name may be a slip of the fingers for another: a wrong letter, two swapped ones, or two wrong ones in a long name.
fn is_near(typed: &str, known: &str) -> bool {
    let letters = |name: &str| {
        let mut letters: Vec<char> = name.chars().collect();
        letters.sort_unstable();
        letters
    };
    // Another number makes another function: `sha384` is no misspelling.
    let digits = |name: &str| name.chars().filter(char::is_ascii_digit).collect::<String>();
    let length = typed.chars().count().max(known.chars().count());
    let is_close = || match levenshtein(typed, known) {
        0 | 1 => length >= 4,
        2 => length >= 10 || letters(typed) == letters(known),
        _ => false,
    };
    // The `checked_` functions are the planner's own.
    !known.starts_with("checked_") && digits(typed) == digits(known) && is_close()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_kept(typed: &str, known: &str) -> bool {
        let message = format!("Error during planning: Invalid function '{typed}'.\nDid you mean '{known}'?");
        let shown = without_far_hint(message.clone());
        assert!(shown.contains(typed));
        shown == message
    }

    #[test]
    fn only_near_misses_have_a_hint() {
        for (typed, known) in [("cuont", "count"), ("lenght", "length"), ("date_dif", "date_diff"), ("summ", "sum")] {
            assert!(is_kept(typed, known), "{typed}");
        }
        for (typed, known) in [("md4", "md5"), ("sha1", "sha2"), ("foo", "floor"), ("mad", "map"), ("soundex", "round")] {
            assert!(!is_kept(typed, known), "{typed}");
        }
    }
}
