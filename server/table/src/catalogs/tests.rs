//! Caching, letter case, listings and rights, over a catalog in memory. The protocols are tested in tests/it/catalogs.rs.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use object_store::memory::InMemory;

use super::protocol::{ListedLocation, ListedTable, unsupported};
use super::*;

const WINDOW: Duration = Duration::from_hours(1);

/// A catalog in memory that maps table names to locations. A table named `orc` is unsupported, and loading a table named `broken`
/// fails.
struct Memory {
    tables: BTreeMap<CatalogTableName, String>,
    loads: AtomicUsize,
    /// If set, every load fails with this kind of error.
    failure: Mutex<Option<ErrorKind>>,
}

#[async_trait]
impl Protocol for Memory {
    /// Ignores the parent, as some servers do.
    async fn namespaces(&self, _parent: &[String]) -> Result<Vec<Vec<String>>> {
        let levels =
            |name: &CatalogTableName| (1..=name.namespace.len()).map(|n| name.namespace[..n].to_vec()).collect::<Vec<_>>();
        Ok(self.tables.keys().flat_map(levels).collect())
    }

    async fn tables(&self, namespace: &[String]) -> Result<Vec<ListedTable>> {
        let names = self.tables.keys().filter(|name| name.namespace == namespace);
        Ok(names.map(|name| ListedTable { name: name.table.clone(), location: ListedLocation::Unknown }).collect())
    }

    async fn load(self: Arc<Self>, namespace: &[String], table: &str, _is_read: bool) -> Result<Option<Entry>> {
        self.loads.fetch_add(1, Ordering::Relaxed);
        tokio::task::yield_now().await;
        if let Some(kind) = *self.failure.lock() {
            return Err(Error::new(kind, "refused"));
        }
        let name = CatalogTableName { catalog: "prod".to_owned(), namespace: namespace.to_vec(), table: table.to_owned() };
        let Some(location) = self.tables.get(&name).cloned() else { return Ok(None) };
        let table = match table {
            "broken" => return Err(Error::new(ErrorKind::Unavailable, "HTTP 500")),
            "orc" => Err(unsupported("ORC")),
            _ => Ok(CatalogTable::Delta { location: location.clone() }),
        };
        Ok(Some(Entry { location: Some(location), table, vended: Vec::new() }))
    }
}

fn catalogs(tables: &[(&str, &str)]) -> (Catalogs, Arc<Memory>) {
    let tables = tables.iter().map(|(name, location)| (CatalogTableName::parse(name).unwrap(), (*location).to_owned()));
    let memory = Arc::new(Memory { tables: tables.collect(), loads: AtomicUsize::new(0), failure: Mutex::default() });
    let sources = SourceRegistry::default().with_store("s3://lake/", Arc::new(InMemory::new()), Freshness::Immutable).unwrap();
    let sources = sources.with_store("s3://live/", Arc::new(InMemory::new()), Freshness::Always).unwrap();
    let sources = sources.with_stale_if_error(WINDOW);
    let changes = Arc::default();
    let catalog = Catalog::new("prod", Arc::clone(&memory) as _, &sources, None, Freshness::default(), &changes);
    (Catalogs(OnceLock::from(vec![catalog]), changes, OnceLock::new()), memory)
}

async fn location(catalogs: &Catalogs, name: &str, caller: &Caller) -> Result<String> {
    match catalogs.load(&catalogs.parse(name).unwrap(), caller).await?.0 {
        CatalogTable::Delta { location } => Ok(location),
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_names_in_configured_catalogs_parse() {
    let (catalogs, _) = catalogs(&[]);
    assert_eq!(catalogs.parse("\"PROD\".a.B").unwrap().to_string(), "prod.a.\"B\"");
    for text in ["prod.a", "other.a.b", "s3://prod.a.b", "\"prod.x\".a.b", "prod"] {
        assert_eq!(catalogs.parse(text), None, "{text}");
    }
    assert_eq!(Catalogs::default().parse("prod.a.b"), None);
}

#[tokio::test(start_paused = true)]
async fn a_table_is_as_fresh_as_its_source_asks() {
    let (catalogs, memory) = catalogs(&[("prod.a.cold", "s3://lake/t/"), ("prod.a.live", "s3://live/t/")]);
    let everybody = Caller::everybody();
    let loads_of = async |name: &str, callers: usize| {
        tokio::time::advance(Duration::from_millis(1)).await;
        futures::future::try_join_all((0..callers).map(|_| location(&catalogs, name, &everybody))).await.unwrap();
        memory.loads.swap(0, Ordering::Relaxed)
    };
    assert_eq!([loads_of("prod.a.cold", 20).await, loads_of("prod.a.cold", 1).await], [1, 0]);
    catalogs.invalidate(|location| location == "s3://lake/other/");
    assert_eq!(loads_of("prod.a.cold", 1).await, 0);
    catalogs.invalidate(|location| location == "s3://lake/t/");
    assert_eq!(loads_of("prod.a.cold", 1).await, 1);
    tokio::time::advance(Duration::from_mins(1)).await;
    assert_eq!(loads_of("prod.a.cold", 1).await, 1);
    assert_eq!([loads_of("prod.a.live", 1).await, loads_of("prod.a.live", 1).await], [1, 1]);
    assert!((1..=2).contains(&loads_of("prod.a.live", 20).await));
}

#[tokio::test(start_paused = true)]
async fn a_table_outlasts_its_catalog_until_it_is_refused_invalidated_or_too_old() {
    let names = ["prod.a.refused", "prod.a.invalidated", "prod.a.old"];
    let (catalogs, memory) = catalogs(&[(names[0], "s3://live/0/"), (names[1], "s3://live/1/"), (names[2], "s3://live/2/")]);
    let is_stale = async |name: &str, failure: Option<ErrorKind>| {
        tokio::time::advance(Duration::from_mins(1)).await;
        *memory.failure.lock() = failure;
        let meter = ScanMeter::default();
        let loaded = catalogs.load_for(&catalogs.parse(name).unwrap(), &Caller::everybody(), Instant::now(), &meter).await;
        loaded.map(|_| meter.snapshot().stale).map_err(|error| error.kind)
    };
    let down = Some(ErrorKind::Unavailable);
    for name in names {
        assert_eq!(
            [is_stale(name, None).await, is_stale(name, down).await, is_stale(name, down).await],
            [false, true, true].map(Ok)
        );
    }
    assert_eq!(is_stale(names[0], Some(ErrorKind::Denied)).await, Err(ErrorKind::Denied));
    assert_eq!(is_stale(names[0], down).await, Err(ErrorKind::Unavailable));
    catalogs.invalidate(|location| location == "s3://live/1/");
    assert_eq!([is_stale(names[1], down).await, is_stale(names[2], down).await], [Err(ErrorKind::Unavailable), Ok(true)]);
    assert_eq!(location(&catalogs, names[2], &Caller::nobody()).await.unwrap_err().kind, ErrorKind::NotFound);
    tokio::time::advance(WINDOW).await;
    assert_eq!(is_stale(names[2], down).await, Err(ErrorKind::Unavailable));
}

#[tokio::test]
async fn another_letter_case_is_found_if_it_is_unique() {
    let (catalogs, _) = catalogs(&[
        ("prod.Sales.EU.Orders", "s3://lake/1/"),
        ("prod.sales.Twin", "s3://lake/2/"),
        ("prod.Sales.TWIN", "s3://lake/3/"),
    ]);
    let everybody = Caller::everybody();
    assert_eq!(location(&catalogs, "prod.sales.eu.orders", &everybody).await.unwrap(), "s3://lake/1/");
    assert_eq!(location(&catalogs, "prod.sales.Twin", &everybody).await.unwrap(), "s3://lake/2/");
    assert_eq!(location(&catalogs, "prod.sales.twin", &everybody).await.unwrap_err().kind, ErrorKind::NotFound);
}

#[tokio::test]
async fn sources_and_rights_decide_what_is_known() {
    let (catalogs, memory) = catalogs(&[
        ("prod.a.b.t", "s3://lake/t/"),
        ("prod.a.orc", "s3://lake/orc/"),
        ("prod.a.broken", "s3://lake/broken/"),
        ("prod.far.t", "s3://sea/t/"),
        ("prod.far.up", "s3://lake/../sea/"),
    ]);
    let everybody = Caller::everybody();
    for (name, kind) in
        [("prod.a.orc", ErrorKind::Unsupported), ("prod.far.t", ErrorKind::Denied), ("prod.far.up", ErrorKind::Denied)]
    {
        assert_eq!(location(&catalogs, name, &everybody).await.unwrap_err().kind, kind, "{name}");
    }
    for name in ["prod.a.b.t", "prod.a.orc", "prod.far.t", "prod.a.none"] {
        let unknown = Error::new(ErrorKind::NotFound, format!("{name}: no such table"));
        assert_eq!(location(&catalogs, name, &Caller::nobody()).await, Err(unknown));
    }
    let listing = catalogs.list(&everybody, std::time::Duration::from_mins(1)).await.remove(0);
    assert_eq!(listing.namespaces, [vec!["a"], vec!["a", "b"], vec!["far"]]);
    assert_eq!(listing.tables, [(catalogs.parse("prod.a.b.t").unwrap(), "s3://lake/t/".to_owned())]);
    memory.loads.store(0, Ordering::Relaxed);
    let nothing = CatalogListing { catalog: "prod".to_owned(), namespaces: Vec::new(), tables: Vec::new(), failure: None };
    assert_eq!(catalogs.list(&Caller::nobody(), std::time::Duration::from_mins(1)).await, [nothing]);
    assert_eq!(memory.loads.load(Ordering::Relaxed), 0, "the listing is cached for all callers");
}
