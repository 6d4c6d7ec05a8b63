//! Smoke tests that run `flightcache-bench restart` on inputs too small for meaningful measurements.

use std::process::Command;

#[test]
fn caches_are_killed_and_come_back() {
    let output = Command::new(env!("CARGO_BIN_EXE_flightcache-bench"))
        .args(["restart", "--sides", "no-disk,whole-files", "--rounds", "1", "--files", "6", "--file-rows", "2000"])
        .args(["--requests", "40", "--latency", "0ms", "--warm-reads", "100ms"])
        .output()
        .unwrap();
    let (told, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{errors}");
    // Skip the steady-state table, which is printed first.
    let (_, killed) = told.split_once("found before").unwrap_or_else(|| panic!("{told}"));
    let line = |name: &str| {
        let line = killed.lines().find(|line| line.trim_start().starts_with(name)).unwrap_or_else(|| panic!("{told}"));
        line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect::<Vec<_>>()
    };
    // Before the kill, every request is a hit in both caches. The kill empties the memory-only cache, but the cache on disk
    // keeps its files.
    let (server, files) = (line("flightcache, no disk"), line("whole files on disk"));
    assert_eq!((server[1], files[1]), ("100.0 %", "100.0 %"), "{told}");
    assert!(server[5].ends_with("iB") && server[5] != "0 B", "{told}");
    assert_eq!(files[5], "0 B", "{told}");
    assert!(told.contains("p99 beside loads"), "{told}");
}
