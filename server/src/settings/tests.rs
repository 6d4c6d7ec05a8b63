//! Tests of merging flags with a config file, and of rejecting invalid settings.

use clap::Parser as _;

use super::*;

fn flags(args: &[&str]) -> Flags {
    Flags::try_parse_from([&["flightcache-server"], args].concat()).unwrap()
}

/// Returns the settings of a config file with the text `toml`, and of the flags in `args`.
fn load(toml: &str, args: &[&str]) -> Result<Settings> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), toml).unwrap();
    flags(&[&["--config", file.path().to_str().unwrap()], args].concat()).settings()
}

#[test]
fn flags_win_over_the_file_and_print_what_results() {
    let toml = "capacity = \"2GiB\"\nfreshness = \"immutable\"\notlp_headers = \"api-key=hush\"\n[tables]\ntrips = \"s3://lake/trips/\"\n[[source]]\nurl = \"s3://lake/\"\n[source.options]\nsecret_access_key = \"hush\"\n";
    let settings = load(toml, &["--capacity", "3GiB", "--record", "t.jsonl", "--source", "file:///data/", "s3://lake/"]).unwrap();
    assert_eq!(settings.capacity, ByteSize::gib(3));
    assert_eq!(settings.freshness, Freshness::Immutable);
    assert_eq!(settings.sources.len(), 2);
    let printed = settings.to_toml().unwrap();
    assert!(!printed.contains("hush"), "{printed}");
    let again: Settings = toml::from_str(&printed).unwrap();
    assert_eq!((again.capacity, again.record), (settings.capacity, Some("t.jsonl".into())));
    assert_eq!(again.tables, [("trips".to_owned(), "s3://lake/trips/".to_owned())].into());
}

#[test]
fn mistakes_are_named() {
    assert!(flags(&[]).settings().unwrap_err().message.contains("--source"));
    for (mistake, named) in [
        (["--otlp", "collector:4317"], "otlp"),
        (["--otlp", "http://collector:4318/v1/traces"], "otlp"),
        (["--otlp-ratio", "2"], "otlp_ratio"),
    ] {
        let error = flags(&[&["--source", "s3://b/"], &mistake[..]].concat()).settings().unwrap_err();
        assert!(error.message.contains(named), "{mistake:?}: {error}");
    }
    flags(&["--source", "s3://b/", "--otlp", "https://collector:4317/"]).settings().unwrap();
    let error = load("capacty = \"2GiB\"\n", &["--source", "s3://b/"]).unwrap_err();
    assert!(error.message.contains("capacty"), "{error}");
    assert!(Flags::try_parse_from(["flightcache-server", "--freshness", "sometimes"]).is_err());
    // OTLP headers may be secret, so they are sent only over TLS or loopback.
    let exporting_to = |url| load("otlp_headers = \"api-key=hush\"\n", &["--source", "s3://b/", "--otlp", url]);
    assert!(exporting_to("https://collector:4317").is_ok() && exporting_to("http://127.0.0.1:4317").is_ok());
    let error = exporting_to("http://collector:4317").unwrap_err();
    assert!(error.message.contains("clear text") && !error.message.contains("hush"), "{error}");
    // Error messages must not reveal secrets.
    for (mistake, named) in [("hush", "line 4"), ("4711", "secret_access_key")] {
        let toml = format!("[[source]]\nurl = \"s3://b/\"\n[source.options]\nsecret_access_key = {mistake}\n");
        let error = load(&toml, &[]).unwrap_err();
        assert!(error.message.contains(named) && !error.message.contains(mistake), "{error}");
    }
}

#[test]
fn a_cluster_is_set_by_flags_and_printed() {
    let node = ["--source", "s3://b/", "--cluster", "lake", "--seed", "cache:50053", "--seed", "[::1]:50053", "--replicas", "2"];
    let node = [&node[..], &["--peer-bandwidth", "500MiB"]].concat();
    let settings = flags(&node).settings().unwrap();
    assert_eq!(settings.seeds, ["cache:50053", "[::1]:50053"]);
    assert_eq!(settings.gossip_addr(), SocketAddr::from(([127, 0, 0, 1], 50_053)));
    assert_eq!(settings.weight_or_capacity(), 1_024);
    let again: Settings = toml::from_str(&settings.to_toml().unwrap()).unwrap();
    assert_eq!((again.cluster.as_deref(), again.seeds, again.replicas), (Some("lake"), settings.seeds, 2));
    assert_eq!(again.peer_bandwidth, Some(ByteSize::mib(500)));
    assert_eq!(again.detection_bound, Duration::from_secs(5));

    let alone = ["--source", "s3://b/"];
    assert!(flags(&[&alone, ["--seed", "cache:50053"].as_slice()].concat()).settings().is_err());
    let long = "x".repeat(65);
    for (mistake, named) in [
        (["--cluster", ""], "cluster"),
        (["--cluster", &long], "cluster"),
        (["--listen", "0.0.0.0:50051"], "--advertise"),
        (["--advertise", "cache-0"], "advertise"),
        (["--advertise", "grpc+tcp://cache-0"], "advertise"),
        (["--seed", "cache"], "seed"),
        (["--seed", ":50053"], "seed"),
        (["--seed", "cache:0"], "seed"),
        (["--weight", "0"], "weight"),
        (["--replicas", "0"], "replicas"),
        (["--replicas", "17"], "replicas"),
        (["--peer-bandwidth", "0B"], "peer_bandwidth"),
        (["--peer-bandwidth", "1023KiB"], "peer_bandwidth"),
        (["--gossip-interval", "1ms"], "gossip_interval"),
        (["--gossip-interval", "300ms"], "6s 300ms"),
        (["--detection-bound", "4s"], "detection_bound"),
    ] {
        let cluster: &[_] = if mistake[0] == "--cluster" { &[] } else { &["--cluster", "lake"] };
        let error = flags(&[alone.as_slice(), ["--open"].as_slice(), cluster, &mistake].concat()).settings().unwrap_err();
        assert!(error.message.contains(named), "{mistake:?}: {error}");
    }
    assert_eq!(host_of("grpc+tcp://[::1]:50051").as_deref(), Some("::1"));
    assert_eq!(host_of("grpc+unix:///a.sock"), None);
}

#[test]
fn catalogs_are_read_and_printed_without_secrets() {
    let read = |toml: &str| load(toml, &["--source", "s3://b/"]);
    let prod = "[[catalog]]\nname = 'prod'\nkind = 'iceberg-rest'\nuri = 'https://catalog.example/'\n";
    let glue =
        "[[catalog]]\nname = 'aws'\nkind = 'glue'\nglue.id = 123456789012\naccess_key_id = 'id'\nsecret_access_key = 'hush'\n";
    let settings = read(&format!("{prod}credential = 'id:hush'\n'header.X-Key' = 'hush'\n{glue}")).unwrap();
    let printed = settings.to_toml().unwrap();
    assert!(!format!("{printed} {settings:?}").contains("hush"), "{printed}");
    let again: Settings = toml::from_str(&printed).unwrap();
    let summaries: Vec<_> = again.catalogs.iter().map(CatalogSettings::summary).collect();
    assert_eq!(summaries, ["iceberg-rest https://catalog.example/", "glue 123456789012"]);
    for (toml, named) in [(format!("{prod}{}", prod.replace("prod", "Prod")), "twice"), (format!("{prod}tokn = 'hush'"), "tokn")]
    {
        let error = read(&toml).unwrap_err().message;
        assert!(error.contains(named) && !error.contains("hush"), "{error}");
    }
}
