//! Values into whose types the compiler need not look.

use std::any::Any;
use std::marker::PhantomData;
use std::ops::Deref;

/// A value of a type that refers to hundreds of others, as `DataFusion`'s expressions refer to all of SQL's syntax.
///
/// Wherever the compiler has to know whether something may go to another thread, it looks at the types of all that it holds: for a quarter of a
/// minute each time, with those. Here it sees at once that this may.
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
