//! A scalar function that tests whether a column's value is in an exact set of integer keys.
//!
//! A set is normally sent as bytes. Within one process it is passed by reference instead, because a scan makes a request for each
//! object, and a bitmap may take megabytes.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, Hasher, RandomState};
use std::sync::{Arc, LazyLock, OnceLock};

use arrow::array::BooleanArray;
use arrow::datatypes::DataType;
use datafusion::common::{Column, Result, exec_err};
use datafusion::logical_expr::{ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDFImpl, Signature, Volatility};
use flightcache_piece::KeySet;
use parking_lot::{Mutex, MutexGuard};

/// Identifies a key set in this process. It is random, so that no external request can name another statement's keys.
type Reference = [u8; 16];

/// The key sets of this process, by reference. An entry lives as long as the [`InKeySet`] that created it. The lock is held for
/// one look-up or change.
static REFERRED_TO: LazyLock<Mutex<HashMap<Reference, Arc<KeySet>>>> = LazyLock::new(Mutex::default);

fn references() -> MutexGuard<'static, HashMap<Reference, Arc<KeySet>>> {
    REFERRED_TO.lock()
}

/// Returns the set that a reference names, if it was made in this process and its statement still runs.
pub(super) fn referred_to(reference: &[u8]) -> Option<Arc<KeySet>> {
    references().get(&Reference::try_from(reference).ok()?).cloned()
}

/// Returns the column and the keys of a dynamic filter, if it tests membership in a set of keys.
pub fn key_set_of(expr: &Expr) -> Option<(&Column, Arc<KeySet>)> {
    let Expr::ScalarFunction(call) = expr else { return None };
    let [Expr::Column(column)] = &call.args[..] else { return None };
    Some((column, Arc::clone(&call.func.inner().downcast_ref::<InKeySet>()?.keys)))
}

/// A scalar function that tests whether a value is in a key set. It returns false for NULL.
#[derive(Debug)]
pub(crate) struct InKeySet {
    keys: Arc<KeySet>,
    encoded: OnceLock<Vec<u8>>,
    reference: OnceLock<Reference>,
    signature: Signature,
}

impl InKeySet {
    pub(crate) fn new(keys: Arc<KeySet>) -> Self {
        Self { keys, encoded: OnceLock::new(), reference: OnceLock::new(), signature: Signature::any(1, Volatility::Immutable) }
    }

    pub(super) fn keys(&self) -> &KeySet {
        &self.keys
    }

    /// Returns the set's wire encoding, which is computed once for all requests.
    pub(super) fn encoded(&self) -> &[u8] {
        self.encoded.get_or_init(|| self.keys.to_bytes())
    }

    /// Returns a reference that identifies the set in this process until `self` is dropped.
    pub(super) fn reference(&self) -> &[u8] {
        self.reference.get_or_init(|| {
            // The standard hasher is keyed by the operating system's randomness.
            let random = RandomState::new();
            let reference = (u128::from(random.hash_one(0_u8)) << 64 | u128::from(random.hash_one(1_u8))).to_le_bytes();
            references().insert(reference, Arc::clone(&self.keys));
            reference
        })
    }
}

impl Drop for InKeySet {
    fn drop(&mut self) {
        if let Some(reference) = self.reference.get() {
            references().remove(reference);
        }
    }
}

impl PartialEq for InKeySet {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.keys, &other.keys) || self.keys == other.keys
    }
}

impl Eq for InKeySet {}

impl Hash for InKeySet {
    /// Leaves the bitmap out: planners hash an expression many times.
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.keys.len(), KeySet::min(&self.keys), KeySet::max(&self.keys)).hash(state);
    }
}

impl ScalarUDFImpl for InKeySet {
    flightcache_dialect::fixed_type_function!("in_key_set", self.signature, DataType::Boolean);

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [value] = &args.args[..] else { return exec_err!("in_key_set takes one argument") };
        let values = value.to_array(args.number_rows)?;
        Ok(ColumnarValue::Array(Arc::new(BooleanArray::new(self.keys.contains(&values), None))))
    }
}
