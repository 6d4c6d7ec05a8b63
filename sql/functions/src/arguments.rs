//! Row-by-row access to the arguments of a scalar function. A constant argument is stored once, not repeated for each row.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _, Int64Array, StringArray, StringBuilder, StringViewArray};
use arrow::compute::{CastOptions, cast_with_options};
use arrow::datatypes::{DataType, Field, FieldRef, Int64Type};
use datafusion::common::config::ConfigOptions;
use datafusion::common::{Result, ScalarValue, exec_err};
use datafusion::logical_expr::{ColumnarValue, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF};

pub(crate) struct Arguments {
    pub(crate) name: &'static str,
    pub(crate) rows: usize,
    /// The return type that the planner determined for the call.
    pub(crate) returns: DataType,
    fields: Vec<FieldRef>,
    /// One array for each argument. An array has `rows` values, or a single value if the argument is a constant.
    arrays: Vec<ArrayRef>,
    options: Arc<ConfigOptions>,
}

impl Arguments {
    pub(crate) fn new(name: &'static str, call: ScalarFunctionArgs, rows: usize) -> Result<Self> {
        let array = |arg: ColumnarValue| match arg {
            ColumnarValue::Array(array) => Ok(array),
            ColumnarValue::Scalar(constant) => constant.to_array(),
        };
        let returns = call.return_type().clone();
        let arrays = call.args.into_iter().map(array).collect::<Result<_>>()?;
        Ok(Self { name, rows, returns, fields: call.arg_fields, arrays, options: call.config_options })
    }

    pub(crate) fn count(&self) -> usize {
        self.arrays.len()
    }

    pub(crate) fn array(&self, at: usize) -> &ArrayRef {
        &self.arrays[at]
    }

    pub(crate) fn field(&self, at: usize) -> &Field {
        &self.fields[at]
    }

    pub(crate) fn texts(&self, at: usize) -> Result<Texts> {
        Texts::new(&self.arrays[at])
    }

    pub(crate) fn integers(&self, at: usize) -> Result<Integers> {
        Integers::new(&self.arrays[at])
    }

    /// Builds an array by calling `of_row` with the index of each row. `None` becomes NULL.
    pub(crate) fn map<T, A>(&self, of_row: impl FnMut(usize) -> Result<Option<T>>) -> Result<ArrayRef>
    where
        A: Array + FromIterator<Option<T>> + 'static,
    {
        Ok(Arc::new((0..self.rows).map(of_row).collect::<Result<A>>()?))
    }

    /// Builds a string array by calling `write` with each row's index and an empty buffer. `write` appends the row's text to the
    /// buffer, or returns `false` to make the row NULL.
    pub(crate) fn write(&self, mut write: impl FnMut(usize, &mut String) -> Result<bool>) -> Result<ArrayRef> {
        let mut texts = StringBuilder::with_capacity(self.rows, 0);
        let mut text = String::new();
        for row in 0..self.rows {
            text.clear();
            if write(row, &mut text)? {
                self.append(&mut texts, &text)?;
            } else {
                texts.append_null();
            }
        }
        Ok(Arc::new(texts.finish()))
    }

    /// Appends `text` to the builder. Returns an error if the 32-bit offsets would overflow, which would make the builder panic.
    pub(crate) fn append(&self, texts: &mut StringBuilder, text: &str) -> Result<()> {
        if i32::try_from(texts.values_slice().len() + text.len()).is_err() {
            return exec_err!("{} would return more than 2 GiB for one batch", self.name);
        }
        texts.append_value(text);
        Ok(())
    }

    /// Calls another scalar function, with `array` as its first argument and `constants` as the remaining arguments.
    pub(crate) fn invoke(&self, function: &ScalarUDF, array: ArrayRef, constants: Vec<ScalarValue>) -> Result<ArrayRef> {
        let number_rows = array.len();
        let scalar_arguments: Vec<_> = std::iter::once(None).chain(constants.iter().map(Some)).collect();
        let types = std::iter::once(array.data_type().clone()).chain(constants.iter().map(ScalarValue::data_type));
        let arg_fields: Vec<_> = types.map(|data_type| Arc::new(Field::new("", data_type, true))).collect();
        let return_field =
            function.return_field_from_args(ReturnFieldArgs { arg_fields: &arg_fields, scalar_arguments: &scalar_arguments })?;
        let args = std::iter::once(ColumnarValue::Array(array)).chain(constants.into_iter().map(ColumnarValue::Scalar)).collect();
        let config_options = Arc::clone(&self.options);
        function
            .invoke_with_args(ScalarFunctionArgs { args, arg_fields, number_rows, return_field, config_options })?
            .into_array(number_rows)
    }
}

/// Casts an array. Returns an error, rather than NULL, for a value that does not fit the target type.
pub(crate) fn cast(array: &dyn Array, to: &DataType) -> Result<ArrayRef> {
    Ok(cast_with_options(array, to, &CastOptions { safe: false, ..CastOptions::default() })?)
}

/// Returns the index of `row` in an argument's array, which is always 0 for a constant. Returns `None` if the value is NULL.
pub(crate) fn position(array: &impl Array, row: usize) -> Option<usize> {
    let at = if array.len() == 1 { 0 } else { row };
    array.is_valid(at).then_some(at)
}

pub(crate) enum Texts {
    Offsets(StringArray),
    Views(StringViewArray),
}

impl Texts {
    pub(crate) fn new(array: &dyn Array) -> Result<Self> {
        Ok(match array.as_string_opt() {
            Some(texts) => Self::Offsets(texts.clone()),
            None => Self::Views(cast(array, &DataType::Utf8View)?.as_string_view().clone()),
        })
    }

    #[inline]
    pub(crate) fn get(&self, row: usize) -> Option<&str> {
        match self {
            Self::Offsets(texts) => position(texts, row).map(|at| texts.value(at)),
            Self::Views(texts) => position(texts, row).map(|at| texts.value(at)),
        }
    }
}

pub(crate) struct Integers(Int64Array);

impl Integers {
    pub(crate) fn new(array: &dyn Array) -> Result<Self> {
        Ok(Self(cast(array, &DataType::Int64)?.as_primitive::<Int64Type>().clone()))
    }

    pub(crate) fn get(&self, row: usize) -> Option<i64> {
        position(&self.0, row).map(|at| self.0.value(at))
    }
}

/// A cache of the most recently compiled pattern or format. Most patterns are constants, and so are compiled once per batch.
pub(crate) struct LastCompiled<K, T>(Option<(K, T)>);

impl<K: PartialEq + Copy, T> LastCompiled<K, T> {
    pub(crate) fn new() -> Self {
        Self(None)
    }

    pub(crate) fn get(&mut self, source: K, compile: impl FnOnce(K) -> Result<T>) -> Result<&mut T> {
        self.0.take_if(|(last, _)| *last != source);
        Ok(match &mut self.0 {
            Some((_, compiled)) => compiled,
            none => &mut none.insert((source, compile(source)?)).1,
        })
    }
}
