//! Wraps the parsers of [`values`] as `serde` modules, so that a key in the file accepts the same values as its flag. Each module
//! supports `T` and `Option<T>`.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use bytesize::ByteSize;
use flightcache_object::Freshness;
use flightcache_tiers::disk::WriteLimit;
use serde::de::value::UnitDeserializer;
use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serializer};

use super::values;

/// A string, a number or a boolean, as text.
pub(super) struct Scalar(pub(super) String);

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ScalarVisitor).map(Self)
    }
}

struct ScalarVisitor;

impl Visitor<'_> for ScalarVisitor {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("one value")
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<String, E> {
        Ok(value.to_owned())
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<String, E> {
        Ok(value.to_string())
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<String, E> {
        Ok(value.to_string())
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<String, E> {
        Ok(value.to_string())
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<String, E> {
        Ok(value.to_string())
    }
}

fn parsed<'de, V, T, D>(deserializer: D, parse: fn(&str) -> Result<V, String>) -> Result<T, D::Error>
where
    T: From<V> + Deserialize<'de>,
    D: Deserializer<'de>,
{
    match Option::<Scalar>::deserialize(deserializer)? {
        Some(Scalar(text)) => parse(&text).map(T::from).map_err(de::Error::custom),
        // The value is a JSON null, which is valid only if `T` is an `Option`.
        None => T::deserialize(UnitDeserializer::new()),
    }
}

macro_rules! modules {
    ($($name:ident: $kind:ty = $parse:expr, $print:expr;)*) => {$(
        pub(super) mod $name {
            #[allow(clippy::wildcard_imports, reason = "each module needs other names")]
            use super::*;

            pub(crate) fn serialize<T: Copy + Into<Option<$kind>>, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
                let value: Option<$kind> = (*value).into();
                serde::Serialize::serialize(&value.map($print), to)
            }

            pub(crate) fn deserialize<'de, T: From<$kind> + Deserialize<'de>, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
                parsed::<$kind, T, D>(from, $parse)
            }
        }
    )*};
}

modules! {
    size: ByteSize = values::size, values::exact_size;
    size_or_off: ByteSize = values::size_or_off, values::exact_size;
    size_or_auto: values::SizeOrAuto = values::size_or_auto, |size: Option<_>| size.map_or_else(|| "auto".to_owned(), values::exact_size);
    memory_size: ByteSize = values::memory_size, values::exact_size;
    rate: ByteSize = values::rate, values::exact_size;
    write_limit: WriteLimit = values::write_limit, values::exact_write_limit;
    duration: Duration = values::duration, duration_text;
    duration_or_off: Duration = values::duration_or_off, duration_text;
    address: SocketAddr = values::address, std::convert::identity;
    address_or_port: SocketAddr = values::address_or_port, std::convert::identity;
    share: f64 = values::share, std::convert::identity;
    switch: bool = values::switch, |is_on| if is_on { "on" } else { "off" };
    freshness: Freshness = Freshness::from_str, std::convert::identity;
}

pub(super) fn duration_text(duration: Duration) -> String {
    humantime::format_duration(duration).to_string()
}
