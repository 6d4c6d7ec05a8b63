//! Tests of the common spellings of each kind of value, as a flag and in the file. Environment variables and the working
//! directory are process-wide, so `ci/tests/test_settings.py` tests those.

use std::path::Path;

use clap::Parser as _;
use proptest::prelude::*;

use super::*;

/// Loads a configuration file from `directory`.
fn load_in(directory: &Path, file: impl AsRef<[u8]>, args: &[&str]) -> Result<(Settings, Vec<String>), String> {
    let path = directory.join("flightcache.toml");
    std::fs::write(&path, file).unwrap();
    let args = [&["flightcache-server", "--config", path.to_str().unwrap(), "--source", "s3://lake/"], args].concat();
    Flags::try_parse_from(args).map_err(|error| error.to_string())?.settings_and_warnings().map_err(|error| error.message)
}

fn load(file: impl AsRef<[u8]>, args: &[&str]) -> Result<(Settings, Vec<String>), String> {
    load_in(tempfile::tempdir().unwrap().path(), file, args)
}

fn settings(file: &str, args: &[&str]) -> Settings {
    load(file, args).unwrap().0
}

fn urls(settings: &Settings) -> Vec<&str> {
    settings.sources.iter().map(|source| source.url.as_str()).collect()
}

fn flag(key: &str, value: &str) -> String {
    format!("--{}={value}", key.replace('_', "-"))
}

#[test]
fn a_flag_and_a_key_take_the_same_spellings() {
    for (key, written, printed) in [
        ("capacity", "1500MiB", "\"1500 MiB\""),
        ("capacity", " 4 gi ", "\"4.0 GiB\""),
        ("capacity", "4\u{a0}GiB", "\"4.0 GiB\""),
        ("reserve", "4GB", "\"4 GB\""),
        ("sql_spill", "1234567891", "\"1234567891 B\""),
        ("peer_bandwidth", "1500MiB/s", "\"1500 MiB\""),
        ("disk_write_limit", "1500MiB/s, 5TiB/day", "\"1500 MiB,5.0 TiB\""),
        ("freshness", "60s", "\"ttl=1m\""),
        ("drain", "1.5H", "\"1h 30m\""),
        ("sql_timeout", "none", "\"0s\""),
        ("scratch_capacity", "16 gi", "\"16.0 GiB\""),
        ("scratch_capacity", "Off", "\"0 B\""),
        ("scratch_ttl", "90 min", "\"1h 30m\""),
        ("scratch_max_ttl", "2 Weeks", "\"14days\""),
        ("scratch_repair_delay", "0", "\"0s\""),
        ("move_rate", "1500MiB/s", "\"1500 MiB\""),
        ("scratch_repair_rate", "1500MiB/s", "\"1500 MiB\""),
        ("writable", "S3A://lake/out", "[\"s3://lake/out/\"]"),
        ("stale_if_error", "10m", "\"10m\""),
        ("listen", "localhost:7", "\"127.0.0.1:7\""),
        ("listen", "grpc://[::1]:7", "\"[::1]:7\""),
        ("admin", "7", "\"127.0.0.1:7\""),
        ("gossip", ":7", "\"0.0.0.0:7\""),
        ("gossip", "[10.0.0.7]:7", "\"10.0.0.7:7\""),
        ("advertise", "cache-0:7", "\"grpc+tcp://cache-0:7\""),
        ("listen_unix", "grpc+unix:///run/a.sock", "\"/run/a.sock\""),
        ("data_directory", "file:///var/lib/a", "\"/var/lib/a\""),
        ("protected_share", "50%", "0.5"),
        ("connections", "12", "12"),
        ("log_format", "JSON", "\"json\""),
        ("log", "WARNING", "\"warn\""),
        ("reuse", "OFF", "\"off\""),
        ("reuse", "true", "\"on\""),
        ("open", "1", "true"),
        ("open", "No", "false"),
    ] {
        for loaded in [settings(&format!("{key} = '{written}'"), &[]), settings("", &[&flag(key, written)])] {
            let toml = loaded.to_toml().unwrap();
            assert!(toml.lines().any(|line| line == format!("{key} = {printed}")), "{key} = {written}: {toml}");
        }
    }
    assert!(settings("open = true", &[]).open && !settings("open = true", &["--open=false"]).open);
    assert_eq!(settings("Disk-Capacity = 2e9", &[]).disk_capacity, ByteSize::gb(2));
    assert_eq!(settings("sql_timeout = 0", &[]).sql().timeout, NO_SQL_TIMEOUT);
}

#[test]
fn what_is_ambiguous_is_refused_with_its_cause() {
    for (key, written, cause) in [
        ("capacity", "1.5", "unit is missing"),
        ("capacity", "1,5GiB", "comma"),
        ("disk_write_limit", "1.5", "such as 200MiB"),
        ("capacity", "150%", "100%"),
        ("disk_capacity", "50%", "only a size of memory"),
        ("peer_bandwidth", "10Gb/s", "not bits"),
        ("drain", "30", "unit is missing"),
        ("freshness", "60", "unit"),
        ("store_timeout", "0", "cannot be 0"),
        ("listen", "localhost", "with a port"),
        ("listen", "10.0.1:7", "with a port"),
        ("gossip", "7", "with a port"),
        ("reuse", "sometimes", "on or off"),
        ("open", "maybe", "true or false"),
        ("disk", "s3://lake/cache/", "not a URL"),
    ] {
        for error in [load(format!("{key} = '{written}'"), &[]).unwrap_err(), load("", &[&flag(key, written)]).unwrap_err()] {
            assert!(error.replace('-', "_").contains(key) && error.contains(cause), "{key} = {written}: {error}");
        }
    }
    assert!(load("disk = '/mnt/a'\ndisk_capacity = 500", &[]).unwrap_err().contains("unit missing"));
}

#[test]
fn sizes_of_memory_can_be_percentages() {
    let Some(limit) = memory_limit_bytes() else { return assert!(load("capacity = '50%'", &[]).is_err()) };
    let loaded = settings("capacity = '50%'\nrequest_memory = '100 %'", &["--sql-memory", "25%"]);
    assert_eq!([loaded.capacity, loaded.request_memory, loaded.sql_memory], [limit / 2, limit, limit / 4].map(ByteSize));
}

#[test]
fn probable_mistakes_get_a_warning() {
    let warnings = |file: &str, args: &[&str]| load(file, args).unwrap().1.join("\n");
    for key in
        ["capacity", "reserve", "read_ahead", "disk_capacity", "disk_write_limit", "sql_memory", "sql_one_node", "sql_spill"]
    {
        for warning in [warnings(&format!("{key} = 4096"), &[]), warnings("", &[&flag(key, "4096")])] {
            assert!(warning.starts_with(key) && warning.contains("unit is missing"), "{key}: {warning}");
        }
    }
    assert_eq!(warnings("capacity = 4\nreserve = '4KiB'\nsql_spill = 0\nsql_memory = 536870912", &["--capacity=4GiB"]), "");
    assert!(warnings("", &["--sql-timeout=10M"]).contains("months"));
    assert!(warnings("source = {url = 's3://a/', freshness = 'ttl=5M'}", &[]).contains("months"));
    assert!(warnings("", &["--disk=500GiB"]).contains("disk_capacity"));
    assert!(warnings("source = ['s3://a/', 's3a://a']", &[]).contains("twice"));
}

#[test]
fn a_value_is_split_only_where_it_is_a_list() {
    for (value, disks) in [
        ("/mnt/my disk", &["/mnt/my disk"][..]),
        ("/mnt/a  /mnt/b", &["/mnt/a", "/mnt/b"]),
        ("/mnt/a,/mnt/b", &["/mnt/a", "/mnt/b"]),
        ("/mnt/a, /mnt/b", &["/mnt/a", "/mnt/b"]),
        ("/mnt/a,b", &["/mnt/a,b"]),
    ] {
        let disks: Vec<_> = disks.iter().map(PathBuf::from).collect();
        assert_eq!(settings("", &["--disk", value]).disk, disks);
        assert_eq!(settings(&format!("disk = '{value}'"), &[]).disk, disks);
    }
    let loaded = settings("", &["--source", "s3://a/my data/", "gs://b/ /my/c", "S3://d/,s3://e/", "/my data"]);
    let expected = ["s3://lake/", "s3://a/my data/", "gs://b/", "file:///my/c/", "s3://d/", "s3://e/", "file:///my data/"];
    assert_eq!(urls(&loaded), expected);
    for file in ["source = 's3://a/'", "source = ['s3://a/']", "source = [{url = 's3://a/'}]", "[source]\nURL = ' s3://a/ '"] {
        assert_eq!(urls(&settings(file, &[])), ["s3://a/", "s3://lake/"], "{file}");
    }
    assert_eq!(settings("cluster = 'c'\nseed = 'a:1, b:1'", &["--seed", "b:1 c:1"]).seeds, ["a:1", "b:1", "c:1"]);
}

#[test]
fn paths_are_found_beside_the_file_at_the_start_and_on_reload() {
    let directory = tempfile::tempdir().unwrap();
    let base = directory.path().canonicalize().unwrap();
    std::fs::create_dir_all(base.join("my data/trips")).unwrap();
    std::fs::write(base.join("a.pem"), "").unwrap();
    let file = "
        otlp_ca = 'a.pem'
        disk = ['./my data', 'nowhere']
        record = 'my data/trace.jsonl'
        source = [{url = 'my data/trips/..'}, {url = 'gs://b/', options.service_account = 'a.pem'}]
        catalog = {name = 'prod', kind = 'REST', uri = 'https://catalog.example/', token_file = 'a.pem', vended_credentials = 1}
        access = {certificate = 'a.pem', key = 'a.pem', ca = 'a.pem', cluster_secret = 'a.pem', role = {read = 's3://lake/'}}
        [tables]
        prices = 'my data/trips'
        some = {url = 'my data/*.parquet'}
        orders = 'Prod.sales.orders'
        capacity = 's3://lake/capacity/'";
    let (mut loaded, _) = load_in(&base, file, &[]).unwrap();
    let pem = base.join("a.pem");
    let data = format!("file://{}/my data/", base.display());
    assert_eq!(loaded.otlp_ca.as_ref(), Some(&pem));
    assert_eq!(loaded.disk, [base.join("my data"), "nowhere".into()]);
    assert_eq!(loaded.record, Some(base.join("my data/trace.jsonl")));
    assert_eq!(urls(&loaded), [data.as_str(), "gs://b/", "s3://lake/"]);
    assert_eq!(Path::new(&loaded.sources[1].options["service_account"]), pem);
    assert_eq!(loaded.catalogs[0].files_mut().next().cloned().as_ref(), Some(&pem));
    let access = loaded.access.clone().unwrap();
    assert_eq!([&access.certificate, &access.key, &access.ca, &access.cluster_secret].map(Option::as_ref), [Some(&pem); 4]);
    assert_eq!(access.roles[0].read, ["s3://lake/"]);
    let tables: Vec<_> = loaded.tables.values().cloned().collect();
    assert_eq!(tables, ["s3://lake/capacity/", "Prod.sales.orders", &format!("{data}trips/"), &format!("{data}*.parquet")]);

    let config = base.join("flightcache.toml");
    let reloaded = settings_in(&config).unwrap();
    assert_eq!((reloaded.access, reloaded.tables), (Some(access), loaded.tables));
    std::fs::write(&config, "[tables]\ncapacity = '4GiB'").unwrap();
    assert!(settings_in(&config).unwrap_err().message.contains("line 2: tables.capacity: \"4GiB\" is no URL"));
}

#[test]
fn errors_name_line_key_and_cause_and_no_value() {
    let source = "[[source]]\nurl = 's3://a/'\n";
    for (file, expected) in [
        ("\ncapacity = 'hush'".to_owned(), "line 2: capacity: expected a size"),
        ("freshness = 'hush'".to_owned(), "line 1: freshness: expected immutable"),
        ("disk_write_limit = 'hush'".to_owned(), "line 1: disk_write_limit: expected a write limit"),
        ("log_format = 'hush'".to_owned(), "line 1: log_format: expected one of `text`, `json`"),
        ("connections = 'hush'".to_owned(), "line 1: connections: expected a whole number"),
        ("access = 'hush'".to_owned(), "line 1: access: expected"),
        ("otlp_headers = hush".to_owned(), "put text in quotes"),
        ("otlp_headers = \u{201C}hush\u{201D}".to_owned(), "typographic quotes"),
        ("otlp_headers = \"hush\\q\"".to_owned(), "single quotes"),
        ("log = 'hush'\nlog = 'hush'".to_owned(), "line 2: log: invalid TOML: duplicate key"),
        ("hush=".to_owned(), "line 1: invalid TOML"),
        ("[[sources]]".to_owned(), "did you mean `source`?"),
        ("```toml".to_owned(), "Markdown"),
        ("source = 's3://a/'\n[[source]]".to_owned(), "already set further up"),
        ("[[catalog]]\nname = 'a'\nkind = 'hush'".to_owned(), "line 1: catalog \"a\": kind has to be"),
        ("[[tables]]".to_owned(), "not [[name]]"),
        ("source = 's3://id:hush@a/'".to_owned(), "line 1: source: a source's URL has no password"),
        ("source = 'az://a/?sig=hush'".to_owned(), "line 1: source: a source's URL has no password"),
        ("[[source]]\nurl = 'hush'".to_owned(), "line 2: source.url: this is neither a URL"),
        (format!("{source}[[source]]"), "line 3: source: the key `url` is missing"),
        (format!("{source}stale_if_error = 'hush'"), "line 3: source.stale_if_error: expected a duration"),
        (format!("{source}options.token = ['hush']"), "line 3: source.options.token: expected a string, found a list"),
        (format!("{source}otlp_headers = 'hush'"), "line 3: source: unknown key `otlp_headers`: this setting stands under"),
        (format!("{source}[source.options]\nlog = 'hush'"), "line 4: source.options.log: this setting stands under"),
        ("[prices]\nlog = 'hush'".to_owned(), "line 2: prices: unknown key `log`: this setting stands under"),
        ("[tables]\notlp_headers = 'hush'".to_owned(), "line 2: tables.otlp_headers: the value is no URL; this setting"),
        ("[tables]\notlp = 'http://hush:4317'".to_owned(), "line 2: tables.otlp: the value is no URL; this setting"),
        ("[tables]\nrecord = '/hush'".to_owned(), "line 2: tables.record: the value is no URL; this setting"),
        ("[tables]\ntoken = 'hush'".to_owned(), "line 2: tables.token: the value is no URL such as"),
        ("[tables.t]\nurl = 's3://a/'\ncolumns = 1".to_owned(), "line 3: tables.t.columns: expected a string"),
        ("[[access.role]]\nmanage = 'hush'".to_owned(), "line 2: access.role.manage: expected true or false"),
    ] {
        let error = load(&file, &[]).unwrap_err();
        assert!(error.contains(expected) && !error.contains("hush"), "{file}: {error}");
    }
}

#[test]
fn a_file_is_read_as_editors_save_it() {
    let text = "\u{FEFF}# Größe\r\ncapacity = '3GiB'\r\n";
    let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
    for file in [text.into(), text.replace('\n', "").into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
        assert_eq!(load(file, &[]).unwrap().0.capacity, ByteSize::gib(3));
    }
    assert!(load(b"\n# Gr\xF6\xDFe\n", &[]).unwrap_err().contains("line 2: the text is not UTF-8"));
}

#[test]
fn secret_options_are_masked_in_every_spelling() {
    let secrets = "secret_access_key session_token token sse_customer_key_base64 proxy_url external_id service_account_key \
                   account_key access_key master_key sas_key sas_token client_secret bearer_token fabric_session_token \
                   connection_string";
    let printed = |key: &str, value: &str| {
        settings(&format!("source = {{url = 's3://a/', options = {{'{key}' = '{value}'}}}}"), &[]).to_toml().unwrap()
    };
    for secret in secrets.split_whitespace() {
        for prefix in ["", "aws_", "google_", "azure_", "azure_storage_"] {
            for key in [format!("{prefix}{secret}"), format!("{prefix}{secret}").to_uppercase().replace('_', "-")] {
                assert!(!printed(&key, "hush").contains("hush"), "{key}");
            }
        }
    }
    assert!(!printed("endpoint", "https://me:hush@store.example/").contains("hush"));
    assert!(!printed("service_account", "{\"private_key\": \"hush\"}").contains("hush"));
    let public = "access_key_id web_identity_token_file federated_token_file container_authorization_token_file \
                  container_credentials_full_uri google_application_credentials service_account_path sse_kms_key_id \
                  sse_bucket_key_enabled fabric_token_service_url skip_signature role_session_name";
    for key in public.split_whitespace() {
        assert!(printed(key, "shown").contains("shown"), "{key}");
    }
}

#[test]
fn printed_settings_load_back_the_same() {
    let file = "
        capacity = '1500MiB'
        reserve = 300000001
        disk = ['/mnt/my disk']
        disk_write_limit = '123MB,1234GiB'
        store_timeout = '1500ms'
        [[source]]
        url = 's3://lake/'
        stale_if_error = '600s'
        options = {allow_http = true, pool_max_idle_per_host = 8, web_identity_token_file = '/run/token'}
        [tables]
        before = {url = 's3://lake/t/', timestamp = 2026-01-02T03:04:05Z}
        declared = {url = 's3://lake/t/', columns = 'id BIGINT'}
        plain = 's3://lake/t/'";
    let first = settings(file, &[]);
    let options: Vec<_> = first.sources[0].options.values().map(String::as_str).collect();
    assert_eq!(options, ["true", "8", "10m", "/run/token"]);
    let described = |settings: Settings| format!("{:?}", Settings { file: None, ..settings });
    let printed = first.to_toml().unwrap();
    let json = serde_json::to_string(&first).unwrap();
    let sizes = |settings: &Settings| (settings.capacity, settings.reserve, settings.disk_write_limit);
    for again in [settings(&printed, &[]), toml::from_str(&printed).unwrap(), serde_json::from_str(&json).unwrap()] {
        assert_eq!(sizes(&again), sizes(&first));
        assert_eq!(described(again), described(first.clone()));
    }
}

proptest! {
    #[test]
    fn any_size_is_printed_exactly(number: u64, shift in 0..64_u32, unit in 0..41_u32) {
        let size = ByteSize((number >> shift) << unit);
        prop_assert_eq!(values::size(&values::exact_size(size)), Ok(size));
    }
}
