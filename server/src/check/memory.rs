//! Compares the configured memory budgets with the memory available to the process.

use bytesize::ByteSize;

use super::Findings;
use crate::settings::Settings;

/// Checks that the memory budgets fit in `limit_bytes`, which is the cgroup's limit or else the host's memory.
pub(super) fn check(settings: &Settings, limit_bytes: Option<u64>) -> Findings {
    let Settings { capacity, sql_memory, .. } = settings;
    let reserve = ByteSize(settings.reserve_bytes());
    let scratch = ByteSize(settings.scratch_memory_bytes());
    let total = ByteSize([*capacity, reserve, *sql_memory, scratch].iter().map(ByteSize::as_u64).fold(0, u64::saturating_add));
    let (scratch_term, fix) = match scratch.as_u64() {
        0 => (String::new(), "lower one of the three"),
        _ => {
            (format!(" + scratch_capacity {scratch}"), "lower one of the four, or set a data_directory for the scratch datasets")
        }
    };
    let sum = format!("memory: capacity {capacity} + reserve {reserve} + sql_memory {sql_memory}{scratch_term} = {total}");
    let mut findings = Findings::default();
    match limit_bytes.map(ByteSize) {
        Some(limit) if total > limit => {
            findings.problems.push(format!("{sum}, but this host or container has {limit}; {fix}"));
        }
        Some(limit) => findings.summary.push(format!("{sum}, of {limit}")),
        None => findings.summary.push(format!("{sum}; the memory of this host is unknown")),
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_three_budgets_count() {
        let settings = Settings { capacity: ByteSize::gib(4), sql_memory: ByteSize::gib(2), ..Settings::default() };
        let problems = |limit_bytes| check(&settings, limit_bytes).problems;
        assert!(problems(Some(7 << 30)).is_empty() && problems(None).is_empty());
        assert_eq!(problems(Some((7 << 30) - 1)).len(), 1);
        let expected = "memory: capacity 4.0 GiB + reserve 1.0 GiB + sql_memory 2.0 GiB = 7.0 GiB, but this host or container has \
                        6.0 GiB; lower one of the three";
        assert_eq!(problems(Some(6 << 30)), [expected]);
    }
}
