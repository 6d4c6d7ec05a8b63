//! The tests of all operators share these random tables, naive implementations, and a session that runs plans as a server does.
//!
//! A naive implementation sees only integers. Each column maps them to its type in a way that keeps their order (`table.rs`). So
//! one implementation gives the right rows for keys of every type.

mod naive;
mod session;
mod table;

use rand::SeedableRng as _;
pub(crate) use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

pub(crate) use self::naive::{AGGREGATES, COUNT_DISTINCT, Call, Order, SUM, SUM_DISTINCT, grouped, groups, ranks};
pub(crate) use self::session::{Run, Session};
pub(crate) use self::table::{Cell, KEYS, Rows, Table, rounded};

/// A frame for calls that ignore theirs. Without our corrections, `DataFusion` refuses the default frame for binary keys.
pub(crate) const ANY_FRAME: &str = "ROWS UNBOUNDED PRECEDING";

/// Returns the random numbers of one case. `PROPTEST_RNG_SEED` picks other numbers.
pub(crate) fn seeded(case: u64) -> StdRng {
    let seed: u64 = std::env::var("PROPTEST_RNG_SEED").map_or(0, |seed| seed.parse().unwrap());
    StdRng::seed_from_u64(seed << 16 | case)
}

/// Runs `cases` random cases, each of which returns a counter of the algorithm that it tests. Most counters must be above zero.
#[track_caller]
pub(crate) fn for_cases(cases: u64, case: impl Fn(&mut StdRng) -> usize) {
    let used = (0..cases).filter(|&number| case(&mut seeded(number)) > 0).count() as u64;
    assert!(used > cases / 2, "only {used} of {cases} cases used the algorithm");
}

pub(crate) fn pick<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    *choices.choose(rng).unwrap()
}

/// Returns different choices in a random order. Their number is one of `counts`.
pub(crate) fn sample<T: Copy>(rng: &mut StdRng, choices: &[T], counts: &[usize]) -> Vec<T> {
    let mut chosen = choices.to_vec();
    chosen.shuffle(rng);
    chosen.truncate(pick(rng, counts));
    chosen
}

/// Returns a clause such as `PARTITION BY a, b`, or nothing if there are no keys.
pub(crate) fn partition_by(keys: &[&str]) -> String {
    if keys.is_empty() { String::new() } else { format!("PARTITION BY {}", keys.join(", ")) }
}
