//! The connection.

use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use flightcache::action::{TablePart, WarmRule};
use flightcache::{Client, ConnectOptions, Error, Populate, ScanBuilder, ScanRequest, SpanContext, Transfer};
use futures::{StreamExt as _, TryStreamExt as _};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyTuple};

use crate::engine::Engine;
use crate::errors::{exception, of_query};
use crate::parameters::parameters;
use crate::put::{PutArguments, duration_text, put};
use crate::rows::{Batches, Rows};
use crate::runtime::{ProcessRuntime, objects};
use crate::table::Table;
use crate::versions::table_text;

/// A connection to a Flightcache. Threads may share it; a process that forked may not.
#[pyclass(frozen, module = "flightcache")]
pub(crate) struct Cache {
    home: ProcessRuntime,
    location: String,
    files: ConnectFiles,
    plaintext: bool,
    /// None once it is closed.
    open: Mutex<Option<(Client, Engine)>>,
}

/// What else is said to connect, but for secrets: `token_file`, `ca`, `certificate`, `key`.
type ConnectFiles = [Option<PathBuf>; 4];

/// Connects to a server, such as `grpc://127.0.0.1:50051` or `grpc+unix:///run/flightcache.sock`.
#[pyfunction]
#[pyo3(signature = (location, token = None, token_file = None, ca = None, certificate = None, key = None, plaintext = false))]
#[allow(clippy::too_many_arguments)]
pub(crate) fn connect(
    py: Python<'_>,
    location: String,
    token: Option<String>,
    token_file: Option<PathBuf>,
    ca: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    plaintext: bool,
) -> PyResult<Cache> {
    let home = ProcessRuntime::here()?;
    let files = [token_file, ca, certificate, key];
    let connected = async { options(token, files.clone(), plaintext)?.connect(&location).await };
    let client = home.wait(py, connected)?.on_warning(crate::runtime::queue_warning);
    let engine = Engine::new(&client).map_err(|e| exception(py, &of_query(&e)))?;
    Ok(Cache { home, location, files, plaintext, open: Mutex::new(Some((client, engine))) })
}

/// What is not said here, the environment says.
fn options(token: Option<String>, files: ConnectFiles, plaintext: bool) -> flightcache::Result<ConnectOptions> {
    let mut options = ConnectOptions::from_env()?;
    let [token_file, ca, certificate, key] = files;
    options = match (token, token_file) {
        (Some(token), None) => options.token(token),
        (None, Some(path)) => options.token_file(path),
        (None, None) => options,
        (Some(_), Some(_)) => return Err(Error::invalid("there are both a token and a token_file")),
    };
    if let Some(ca) = ca {
        options = options.ca(ca);
    }
    options = match (certificate, key) {
        (Some(certificate), Some(key)) => options.certificate(certificate, key),
        (None, None) => options,
        _ => return Err(Error::invalid("certificate and key need each other")),
    };
    Ok(if plaintext { options.plaintext(true) } else { options })
}

/// What a scan says, as keyword arguments.
#[derive(Default)]
struct ScanArguments {
    columns: Option<Vec<String>>,
    filter: Option<String>,
    predicate: Option<Vec<u8>>,
    limit: Option<u64>,
    rows: Option<Vec<u64>>,
    populate: bool,
    is_arrow: bool,
    is_one_request: bool,
}

impl Cache {
    fn open(&self, py: Python<'_>) -> PyResult<(Client, Engine)> {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner).clone();
        open.ok_or_else(|| exception(py, &Error::invalid("the connection is closed")))
    }

    fn client(&self, py: Python<'_>) -> PyResult<Client> {
        Ok(self.open(py)?.0)
    }
}

fn builder(client: &Client, url: String, arguments: ScanArguments) -> ScanBuilder {
    let ScanArguments { columns, filter, predicate, limit, rows, populate, is_arrow, is_one_request } = arguments;
    let mut scan = client.scan(url);
    if let Some(columns) = columns {
        scan = scan.columns(columns);
    }
    if let Some(filter) = filter {
        scan = scan.filter(filter);
    }
    if let Some(predicate) = predicate {
        scan = scan.predicate(predicate);
    }
    if let Some(limit) = limit {
        scan = scan.limit(limit);
    }
    if let Some(rows) = rows {
        scan = scan.rows(rows);
    }
    if !populate {
        scan = scan.populate(Populate::Never);
    }
    if is_arrow {
        scan = scan.transfer(Transfer::Arrow);
    }
    if is_one_request { scan.in_one_request() } else { scan }
}

/// Not by `warnings.warn`: programs may have turned those into exceptions.
pub(crate) fn warn(py: Python<'_>, warning: Option<&str>) -> PyResult<()> {
    let Some(warning) = warning else { return Ok(()) };
    py.import("logging")?.call_method1("getLogger", ("flightcache",))?.call_method1("warning", ("%s", warning)).map(drop)
}

#[pymethods]
impl Cache {
    /// Rows of an object, a prefix ending in `/`, a glob, or a table.
    #[pyo3(signature = (
        url, *, columns = None, filter = None, limit = None, rows = None, populate = true, transfer = "chunks", in_one_request = false,
        traceparent = None, version = None, timestamp = None
    ))]
    #[allow(clippy::too_many_arguments)]
    fn scan(
        &self,
        py: Python<'_>,
        url: &str,
        columns: Option<Vec<String>>,
        filter: Option<String>,
        limit: Option<u64>,
        rows: Option<Vec<u64>>,
        populate: bool,
        transfer: &str,
        in_one_request: bool,
        traceparent: Option<&str>,
        version: Option<Bound<'_, PyAny>>,
        timestamp: Option<Bound<'_, PyAny>>,
    ) -> PyResult<Rows> {
        if !["chunks", "arrow"].contains(&transfer) {
            return Err(exception(py, &Error::invalid(format!("transfer is \"chunks\" or \"arrow\", not {transfer:?}"))));
        }
        let is_arrow = transfer == "arrow";
        let arguments =
            ScanArguments { columns, filter, predicate: None, limit, rows, populate, is_arrow, is_one_request: in_one_request };
        let mut client = self.client(py)?;
        if let Some(span) = traceparent {
            client = client.within(span.parse::<SpanContext>().map_err(|e| exception(py, &e))?);
        }
        let scan = builder(&client, table_text(url, version, timestamp)?, arguments);
        self.home.wait(py, Rows::of_scan(self.home, scan))
    }

    /// The answer to a query, by the `DataFusion` in this package. Views and settings are the session's; writes run at the server.
    #[pyo3(signature = (query, parameters = None))]
    fn sql(&self, py: Python<'_>, query: &str, parameters: Option<Bound<'_, PyAny>>) -> PyResult<Rows> {
        let (_, engine) = self.open(py)?;
        let parameters = parameters.map(|given| self::parameters(&given)).transpose()?;
        let planned = async { Box::pin(engine.statement(query, parameters)).await.map_err(|e| of_query(&e)) };
        let (planned, warning) = self.home.wait(py, planned)?;
        warn(py, warning)?;
        Ok(Rows::of_query(self.home, planned))
    }

    /// Writes anything that has an Arrow stream to a scratch dataset, or as Parquet to a store.
    #[pyo3(signature = (url, data, *, mode = "replace", ttl = None, redundancy = None, token = None))]
    fn put<'py>(
        &self,
        url: &str,
        data: &Bound<'py, PyAny>,
        mode: &str,
        ttl: Option<Bound<'_, PyAny>>,
        redundancy: Option<Bound<'_, PyAny>>,
        token: Option<String>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = data.py();
        let (client, engine) = self.open(py)?;
        let arguments = PutArguments::parse(py, mode, ttl, redundancy, token)?;
        engine.note_write();
        objects(py, &put(self.home, &client, url, data, arguments)?)
    }

    /// Deletes a dataset or an object; with `recursive`, all below a prefix.
    #[pyo3(signature = (url, recursive = false))]
    fn delete<'py>(&self, py: Python<'py>, url: &str, recursive: bool) -> PyResult<Bound<'py, PyAny>> {
        let client = self.client(py)?;
        let deleted = async { if recursive { client.delete_recursive(url).await } else { client.delete(url).await } };
        objects(py, &self.home.wait(py, deleted)?)
    }

    /// Ends the connection. Rows that are being read may be read to their end.
    fn close(&self) {
        self.open.lock().unwrap_or_else(PoisonError::into_inner).take();
    }

    fn __enter__(this: Py<Self>) -> Py<Self> {
        this
    }

    #[pyo3(signature = (*_error))]
    fn __exit__(&self, _error: &Bound<'_, PyTuple>) {
        self.close();
    }

    /// Gives a URL a name in queries, whatever had it before.
    #[pyo3(signature = (name, url, *, version = None, timestamp = None))]
    fn register(
        &self,
        py: Python<'_>,
        name: &str,
        url: &str,
        version: Option<Bound<'_, PyAny>>,
        timestamp: Option<Bound<'_, PyAny>>,
    ) -> PyResult<()> {
        let (_, engine) = self.open(py)?;
        let text = table_text(url, version, timestamp)?;
        self.home.wait(py, async { engine.register(name, &text).await.map_err(|e| of_query(&e)) })
    }

    /// Takes a name back. Whether it was one.
    fn deregister(&self, py: Python<'_>, name: &str) -> PyResult<bool> {
        let was = self.open(py)?.1.session.deregister_table(name).map_err(|e| exception(py, &of_query(&e)))?;
        Ok(was.is_some())
    }

    /// A URL as a table for the `datafusion` package.
    #[pyo3(signature = (url, *, version = None, timestamp = None))]
    fn table(
        &self,
        py: Python<'_>,
        url: &str,
        version: Option<Bound<'_, PyAny>>,
        timestamp: Option<Bound<'_, PyAny>>,
    ) -> PyResult<Table> {
        let client = self.client(py)?;
        let text = table_text(url, version, timestamp)?;
        let opened = async { client.table(&text).await.map_err(|e| of_query(&e)) };
        let provider = self.home.wait(py, opened)?;
        Ok(Table { home: self.home, url: text, provider })
    }

    /// A URL as a dataset for `DuckDB` and `pyarrow`.
    #[pyo3(signature = (url, *, version = None, timestamp = None))]
    fn dataset<'py>(
        slf: &Bound<'py, Self>,
        url: &str,
        version: Option<Bound<'_, PyAny>>,
        timestamp: Option<Bound<'_, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let text = table_text(url, version, timestamp)?;
        slf.py().import("flightcache.dataset")?.call_method1("open_dataset", (slf, text))
    }

    /// A URL as a lazy frame of `polars`.
    #[pyo3(signature = (url, *, version = None, timestamp = None))]
    fn scan_polars<'py>(
        slf: &Bound<'py, Self>,
        url: &str,
        version: Option<Bound<'_, PyAny>>,
        timestamp: Option<Bound<'_, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let text = table_text(url, version, timestamp)?;
        slf.py().import("flightcache._polars")?.call_method1("scan_polars", (slf, text))
    }

    /// A table's schema, as the metadata of an Arrow IPC message. Unlike planning a scan, this reads no footers of an Iceberg or Delta table.
    #[pyo3(name = "_schema")]
    fn table_schema<'py>(&self, py: Python<'py>, text: &str) -> PyResult<Bound<'py, PyBytes>> {
        let client = self.client(py)?;
        let table = self.home.wait(py, flightcache::datafusion::Cache::table_part(&client, text, TablePart::Schema))?;
        Ok(PyBytes::new(py, &table.schema))
    }

    /// A scan whose filter is an encoded `flightcache.v1.Predicate`.
    #[pyo3(name = "_scan", signature = (text, columns, predicate, limit))]
    fn scan_by_predicate(
        &self,
        py: Python<'_>,
        text: String,
        columns: Vec<String>,
        predicate: Option<Vec<u8>>,
        limit: Option<u64>,
    ) -> PyResult<Rows> {
        let arguments = ScanArguments { columns: Some(columns), predicate, limit, populate: true, ..ScanArguments::default() };
        let scan = builder(&self.client(py)?, text, arguments);
        self.home.wait(py, Rows::of_scan(self.home, scan))
    }

    /// The shares of a scan, which other processes may read.
    #[pyo3(name = "_shares", signature = (url, columns, *, filter = None, version = None, timestamp = None))]
    fn plan_shares<'py>(
        &self,
        py: Python<'py>,
        url: &str,
        columns: Vec<String>,
        filter: Option<String>,
        version: Option<Bound<'_, PyAny>>,
        timestamp: Option<Bound<'_, PyAny>>,
    ) -> PyResult<Vec<Bound<'py, PyBytes>>> {
        let arguments = ScanArguments { columns: Some(columns), filter, populate: true, ..ScanArguments::default() };
        let scan = builder(&self.client(py)?, table_text(url, version, timestamp)?, arguments);
        let shares = self.home.wait(py, scan.shares())?;
        Ok(shares.iter().map(|share| PyBytes::new(py, share)).collect())
    }

    /// The rows of one share.
    #[pyo3(name = "_read_share")]
    fn read_share(&self, py: Python<'_>, share: &[u8]) -> PyResult<Batches> {
        let stream = self.client(py)?.read_share(share).map_err(|e| exception(py, &e))?;
        let schema = stream.schema();
        Ok(Batches::new(self.home, schema, stream.boxed()))
    }

    /// The sources and tables, or what lies at a URL.
    #[pyo3(signature = (url = None))]
    fn ls<'py>(&self, py: Python<'py>, url: Option<&str>) -> PyResult<Bound<'py, PyAny>> {
        let client = self.client(py)?;
        let entries = self.home.wait(py, async { client.ls(url).await?.try_concat().await })?;
        objects(py, &entries)
    }

    /// Loads what a scan reads into the cache, or with `follow` creates a rule that keeps it there.
    #[pyo3(signature = (
        url, *, columns = None, filter = None, limit = None, progress = None, version = None, timestamp = None, follow = false, pin = false,
        every = None, name = None
    ))]
    #[allow(clippy::too_many_arguments)]
    fn warm<'py>(
        &self,
        py: Python<'py>,
        url: &str,
        columns: Option<Vec<String>>,
        filter: Option<String>,
        limit: Option<u64>,
        progress: Option<Bound<'py, PyAny>>,
        version: Option<Bound<'_, PyAny>>,
        timestamp: Option<Bound<'_, PyAny>>,
        follow: bool,
        pin: bool,
        every: Option<Bound<'_, PyAny>>,
        name: Option<String>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let client = self.client(py)?;
        if follow && limit.is_none() {
            let mut rule = WarmRule { columns, filter, pin, ..WarmRule::new(table_text(url, version, timestamp)?) };
            rule.name = name.unwrap_or_default();
            if let Some(every) = every {
                rule.every = WarmRule::parse_every(&duration_text("every", &every)?).map_err(|e| exception(py, &e))?;
            }
            return objects(py, &self.home.wait(py, client.follow(rule))?);
        }
        if follow || pin || every.is_some() || name.is_some() {
            return Err(exception(py, &Error::invalid("pin, every and name need follow=True, which takes no limit")));
        }
        let arguments = ScanArguments { columns, filter, limit, populate: true, ..ScanArguments::default() };
        let request: ScanRequest = builder(&client, table_text(url, version, timestamp)?, arguments).request().clone();
        let report = py.import("flightcache.progress")?.call_method1("Report", (progress, url))?;
        let mut steps = Box::pin(self.home.wait(py, client.warm(&request))?);
        let told = (|| {
            let mut last = None;
            while let Some(step) = self.home.wait(py, async { steps.next().await.transpose() })? {
                let step = objects(py, &step)?;
                report.call1((&step,))?;
                last = Some(step);
            }
            last.ok_or_else(|| exception(py, &Error::internal("the server said nothing")))
        })();
        report.call_method0("close")?;
        told
    }

    /// The rules that keep tables warm.
    fn warm_rules<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        objects(py, &self.home.wait(py, self.client(py)?.warm_rules())?)
    }

    /// Removes a created warm rule.
    fn unfollow(&self, py: Python<'_>, name: &str) -> PyResult<()> {
        self.home.wait(py, self.client(py)?.unfollow(name)).map(drop)
    }

    /// What a URL holds, object by object, and what of it is resident.
    #[pyo3(signature = (url, *, version = None, timestamp = None))]
    fn info<'py>(
        &self,
        py: Python<'py>,
        url: &str,
        version: Option<Bound<'_, PyAny>>,
        timestamp: Option<Bound<'_, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let text = table_text(url, version, timestamp)?;
        objects(py, &self.home.wait(py, self.client(py)?.info(&text))?)
    }

    /// The server's figures.
    fn stats<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        objects(py, &self.home.wait(py, self.client(py)?.stats_with_savings())?)
    }

    /// Has all nodes see what was written to a table, a partition or an object. Unchanged files stay cached.
    fn refresh(&self, py: Python<'_>, url: &str) -> PyResult<()> {
        let (client, engine) = self.open(py)?;
        engine.note_write();
        self.home.wait(py, client.refresh(url))
    }

    /// Forgets an object, a prefix or a glob.
    #[pyo3(signature = (url, *, version = None, timestamp = None))]
    fn evict<'py>(
        &self,
        py: Python<'py>,
        url: &str,
        version: Option<Bound<'_, PyAny>>,
        timestamp: Option<Bound<'_, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let text = table_text(url, version, timestamp)?;
        let evicted = self.home.wait(py, self.client(py)?.evict(&text))?;
        warn(py, evicted.warning(url).as_deref())?;
        objects(py, &evicted)
    }

    /// Changes the capacity of the server's cache.
    fn set_capacity<'py>(&self, py: Python<'py>, capacity_bytes: u64) -> PyResult<Bound<'py, PyAny>> {
        objects(py, &self.home.wait(py, self.client(py)?.set_capacity(capacity_bytes))?)
    }

    /// Where it connects to.
    #[getter]
    fn location(&self) -> &str {
        &self.location
    }

    fn __repr__(&self) -> String {
        format!("<flightcache.Cache {}>", self.location)
    }

    /// Pickled as what it was connected with, but for its token: what unpickles it connects.
    fn __reduce__<'py>(&self, py: Python<'py>) -> PyResult<(Bound<'py, PyAny>, Bound<'py, PyTuple>)> {
        let [token_file, ca, certificate, key] = &self.files;
        let arguments = (&self.location, None::<String>, token_file, ca, certificate, key, self.plaintext);
        Ok((py.import("flightcache")?.getattr("connect")?, arguments.into_pyobject(py)?))
    }
}
