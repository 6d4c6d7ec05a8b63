//! A codec for serializing a plan within one process. It keeps the plan's tables and functions in a list, and encodes only
//! their indexes (handles).

use std::any::Any;
use std::ffi::CStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use arrow::datatypes::SchemaRef;
use datafusion::catalog::TableProvider;
use datafusion::common::{Result, TableReference, internal_datafusion_err, not_impl_err, plan_datafusion_err};
use datafusion::execution::{FunctionRegistry as _, TaskContext};
use datafusion::logical_expr::{AggregateUDF, Extension, LogicalPlan, ScalarUDF, WindowUDF};
use datafusion_ffi::table_provider::ForeignTableProvider;
use datafusion_ffi::udaf::FFI_AggregateUDF;
use datafusion_ffi::udf::FFI_ScalarUDF;
use datafusion_ffi::udwf::FFI_WindowUDF;
use datafusion_proto::logical_plan::LogicalExtensionCodec;
use pyo3::prelude::*;
use pyo3::types::PyCapsule;

use crate::runtime::lock;

#[derive(Debug)]
pub(super) struct HandleCodec {
    /// The tables and functions that were encoded. A handle is an index. The lock is held for one push or one read.
    encoded: Mutex<Vec<Box<dyn Any + Send>>>,
    /// The context that holds the DataFusion functions compiled into this module. Only these can be pushed down to the server,
    /// unlike the `datafusion` package's equivalents.
    built_in: Arc<TaskContext>,
    /// An instance of `Functions` in `flightcache/_push_down.py`.
    functions: Py<PyAny>,
    /// Whether a function or a table of the user's session was decoded.
    has_foreign_code: AtomicBool,
}

impl HandleCodec {
    pub(super) fn new(built_in: Arc<TaskContext>, functions: Py<PyAny>) -> Self {
        Self { encoded: Mutex::default(), built_in, functions, has_foreign_code: AtomicBool::new(false) }
    }

    /// Returns whether the decoded plan has a function or a table of the user's session, which may be written in Python.
    pub(super) fn may_call_python(&self) -> bool {
        self.has_foreign_code.load(Ordering::Relaxed)
    }

    pub(super) fn clear(&self) {
        let _dropped_without_the_lock = std::mem::take(&mut *lock(&self.encoded));
    }

    #[expect(clippy::unnecessary_wraps, reason = "the methods of the trait return its result")]
    fn encode(&self, value: impl Any + Send, buf: &mut Vec<u8>) -> Result<()> {
        let mut encoded = lock(&self.encoded);
        buf.extend(encoded.len().to_le_bytes());
        encoded.push(Box::new(value));
        Ok(())
    }

    fn get<T: Any + Clone>(&self, handle: usize) -> Result<T> {
        let value = lock(&self.encoded).get(handle).and_then(|value| value.downcast_ref().cloned());
        value.ok_or_else(|| internal_datafusion_err!("the plan has the unknown handle {handle}"))
    }

    /// Decodes a reference to the function `name`. Returns `built_in` if it refers to the DataFusion built-in of that name, and
    /// otherwise returns the session's function. That includes the built-ins that this module lacks, such as `md5`.
    fn function<F: 'static, Ffi: From<Arc<F>> + Send + 'static>(
        &self,
        (kind, capsule_name): (&str, &'static CStr),
        name: &str,
        buf: &[u8],
        built_in: Result<Arc<F>>,
    ) -> Result<Arc<F>> {
        let handle = handle_of(buf)?;
        let function = Ffi::from(self.get(handle)?);
        let identified: PyResult<Option<usize>> = Python::attach(|py| {
            let capsule = PyCapsule::new_with_value(py, function, capsule_name)?;
            self.functions.bind(py).call_method1("identify", (kind, name, capsule, handle, built_in.is_ok()))?.extract()
        });
        match identified.map_err(|e| plan_datafusion_err!("{e}"))? {
            // Reuse the wrapper from the function's first occurrence. Separate FFI wrappers never compare equal, even if they
            // wrap the same function.
            Some(first_handle) => {
                self.has_foreign_code.store(true, Ordering::Relaxed);
                self.get(first_handle)
            }
            None => built_in,
        }
    }
}

fn handle_of(buf: &[u8]) -> Result<usize> {
    buf.try_into().map(usize::from_le_bytes).map_err(|_| internal_datafusion_err!("the plan has a malformed handle"))
}

impl LogicalExtensionCodec for HandleCodec {
    fn try_decode(&self, _: &[u8], _: &[LogicalPlan], _: &TaskContext) -> Result<Extension> {
        not_impl_err!("its plan has an extension node")
    }

    fn try_encode(&self, _: &Extension, _: &mut Vec<u8>) -> Result<()> {
        not_impl_err!("its plan has an extension node")
    }

    fn try_decode_table_provider(
        &self,
        buf: &[u8],
        _: &TableReference,
        _: SchemaRef,
        _: &TaskContext,
    ) -> Result<Arc<dyn TableProvider>> {
        let table: Arc<dyn TableProvider> = self.get(handle_of(buf)?)?;
        self.has_foreign_code.fetch_or(table.is::<ForeignTableProvider>(), Ordering::Relaxed);
        Ok(table)
    }

    fn try_encode_table_provider(&self, _: &TableReference, table: Arc<dyn TableProvider>, buf: &mut Vec<u8>) -> Result<()> {
        self.encode(table, buf)
    }

    fn try_decode_udf(&self, name: &str, buf: &[u8]) -> Result<Arc<ScalarUDF>> {
        self.function::<_, FFI_ScalarUDF>(("udf", c"datafusion_scalar_udf"), name, buf, self.built_in.udf(name))
    }

    fn try_encode_udf(&self, function: &ScalarUDF, buf: &mut Vec<u8>) -> Result<()> {
        self.encode(Arc::new(function.clone()), buf)
    }

    fn try_decode_udaf(&self, name: &str, buf: &[u8]) -> Result<Arc<AggregateUDF>> {
        self.function::<_, FFI_AggregateUDF>(("udaf", c"datafusion_aggregate_udf"), name, buf, self.built_in.udaf(name))
    }

    fn try_encode_udaf(&self, function: &AggregateUDF, buf: &mut Vec<u8>) -> Result<()> {
        self.encode(Arc::new(function.clone()), buf)
    }

    fn try_decode_udwf(&self, name: &str, buf: &[u8]) -> Result<Arc<WindowUDF>> {
        self.function::<_, FFI_WindowUDF>(("udwf", c"datafusion_window_udf"), name, buf, self.built_in.udwf(name))
    }

    fn try_encode_udwf(&self, function: &WindowUDF, buf: &mut Vec<u8>) -> Result<()> {
        self.encode(Arc::new(function.clone()), buf)
    }
}
