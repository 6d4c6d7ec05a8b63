//! A smoke test that runs `flightcache-bench wire` on tables too small for meaningful measurements.

use std::process::Command;

#[test]
#[ignore = "`ci/test slow` runs it"]
fn all_sides_read_the_same_and_are_reported() {
    let place = std::env::temp_dir().join(format!("flightcache-wire-{}", std::process::id()));
    std::fs::create_dir(&place).unwrap();
    let (json, html) = (place.join("wire.json"), place.join("wire.html"));
    // Run without pyarrow, which is not installed everywhere.
    let output = Command::new(env!("CARGO_BIN_EXE_flightcache-bench"))
        .args(["wire", "--rows", "20000", "--bytes", "1KiB", "--rounds", "1", "--tables", "--small", "--python", "false"])
        .args([std::ffi::OsStr::new("--json"), json.as_os_str(), std::ffi::OsStr::new("--html"), html.as_os_str()])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let wire: serde_json::Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
    let wire = &wire["wire"];
    let points = wire["points"].as_array().unwrap();
    // For each of three tables: Flightcache sending chunks and Arrow, each with and without TLS; and arrow-rs with two batch sizes.
    assert_eq!(points.len(), 3 * (2 * 2 + 2));
    assert!(points.iter().all(|point| point["gib_per_s"].as_f64().unwrap() > 0.0));
    // Four configurations: Flightcache with DoGet, with DoExchange and with TLS, and arrow-rs.
    assert_eq!(wire["rates"].as_array().unwrap().len(), 4 * 3);
    assert!(std::fs::read_to_string(html).unwrap().contains("The wire"));
    std::fs::remove_dir_all(place).unwrap();
}
