//! A wrapper that hides a value's type from the compiler's `Send` and `Sync` checks, to shorten compile times.

use std::any::Any;
use std::marker::PhantomData;
use std::ops::Deref;

/// A type-erased box for a value whose type refers to hundreds of other types, as `DataFusion`'s expressions refer to the whole
/// SQL syntax tree.
///
/// To prove that a type is `Send`, the compiler visits every type that it contains, which takes about 15 seconds each time for
/// such types. This wrapper is `Send` and `Sync` without that traversal.
pub struct Opaque<T> {
    value: Box<dyn Any + Send + Sync>,
    of: PhantomData<fn() -> T>,
}

impl<T: Any + Send + Sync> Opaque<T> {
    pub fn new(value: T) -> Self {
        Self { value: Box::new(value), of: PhantomData }
    }
}

impl<T: Any> Deref for Opaque<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.downcast_ref().expect("it was made of such a value")
    }
}
