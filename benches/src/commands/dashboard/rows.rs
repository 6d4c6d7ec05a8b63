//! The rows of the tables: the request log of a web service, and its tenants.
//!
//! Each column is drawn from a pool of values with that column's distribution. Arrow's kernels do the drawing, so even a build that is
//! not optimised makes millions of rows a second.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    ArrayRef, Decimal128Array, Float64Array, Int32Array, Int64Array, RecordBatch, StringArray, StructArray, UInt32Array,
};
use arrow::buffer::NullBuffer;
use arrow::compute::kernels::numeric::{add, mul, rem, sub};
use arrow::compute::{cast, take};
use arrow::datatypes::{DataType, Field, TimeUnit};
use arrow::error::ArrowError;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

type Result<T> = std::result::Result<T, ArrowError>;

/// The time of the first row: 2026-03-02 00:00:00.
pub(super) const START_US: i64 = 1_772_409_600_000_000;
const MINUTE_US: i64 = 60_000_000;
const MAX_POOL_VALUES: u64 = 1 << 18;
const TENANTS: i32 = 500;

/// Generates the rows of the table `events`. The same arguments always give the same rows.
pub(super) struct EventGenerator {
    /// Microseconds between the arrivals of two consecutive rows.
    step_us: i64,
    columns: Vec<(&'static str, ArrayRef)>,
    /// A pool of arrival delays in microseconds, in which 2 % of the rows are up to 15 minutes late.
    delays_us: ArrayRef,
    /// Like `delays_us`, but another 0.2 % of the rows are up to 6 hours late.
    long_delays_us: ArrayRef,
}

/// Fills the pools of random values from which the columns are drawn.
struct Sampler {
    random: StdRng,
    values: usize,
}

impl Sampler {
    fn pool<T, A: FromIterator<T>>(&mut self, mut value: impl FnMut(&mut StdRng) -> T) -> A {
        (0..self.values).map(|_| value(&mut self.random)).collect()
    }

    /// Returns a pool of `names` in which earlier names are more frequent, and the fraction `nulls` of the values is NULL.
    fn names(&mut self, names: impl IntoIterator<Item = impl AsRef<str>>, nulls: f64) -> Result<ArrayRef> {
        let names: StringArray = names.into_iter().map(Some).collect();
        let count = arrow::array::Array::len(&names) as u32;
        let codes: UInt32Array = self.pool(|random| (!random.random_bool(nulls)).then(|| skewed(random, count)));
        take(&names, &codes, None)
    }

    fn delays_us(&mut self, long_share: f64) -> ArrayRef {
        Arc::new(self.pool::<_, Int64Array>(|random| match random.random::<f64>() {
            share if share < long_share => random.random_range(0..360 * MINUTE_US),
            share if share > 0.98 => random.random_range(0..15 * MINUTE_US),
            _ => 0,
        }))
    }

    fn devices(&mut self) -> Result<ArrayRef> {
        let os = self.names(["Android", "iOS", "Windows", "macOS", "Linux"], 0.0)?;
        let browser = self.names(["Chrome", "Safari", "app", "Firefox", "Edge", "other"], 0.01)?;
        let version: ArrayRef = Arc::new(self.pool::<_, Int32Array>(|random| 140 - skewed(random, 40) as i32));
        let fields = [("os", &os), ("browser", &browser), ("version", &version)];
        let fields = fields.iter().map(|(name, column)| Field::new(*name, column.data_type().clone(), true)).collect();
        let nulls: NullBuffer = self.pool(|random| random.random_bool(0.97));
        Ok(Arc::new(StructArray::try_new(fields, vec![os, browser, version], Some(nulls))?))
    }
}

/// Returns a random number below `count`, skewed towards small numbers.
fn skewed(random: &mut StdRng, count: u32) -> u32 {
    (random.random::<f64>().powi(2) * f64::from(count)) as u32
}

/// Returns a random number from a roughly log-normal distribution with the given `median`.
fn long_tailed(random: &mut StdRng, median: f64) -> f64 {
    let sum = random.random::<f64>() + random.random::<f64>() + random.random::<f64>();
    median * ((sum - 1.5) * 2.4).exp()
}

fn status(random: &mut StdRng) -> i32 {
    match random.random_range(0..1_000) {
        0..880 => 200,
        880..930 => 304,
        930..985 => [400, 401, 403, 404, 429][random.random_range(0..5)],
        _ => [500, 502, 503][random.random_range(0..3)],
    }
}

impl EventGenerator {
    /// Creates a generator for a table of about `rows` rows that arrive `step_us` microseconds apart.
    pub(super) fn new(rows: u64, step_us: i64) -> Result<Self> {
        let mut sampler = Sampler { random: StdRng::seed_from_u64(7), values: rows.clamp(1, MAX_POOL_VALUES) as usize };
        let endpoint =
            |at: u32| format!("/{}/v{}/resource-{at:03}/items", if at % 5 == 4 { "static" } else { "api" }, at % 3 + 1);
        let country = |at: u8| format!("{}{}", char::from(b'A' + at / 4), char::from(b'K' + at % 4));
        let users: Int64Array = sampler.pool(|random| random.random_bool(0.95).then(|| i64::from(skewed(random, 1_000_000))));
        let tenants: Int32Array = sampler.pool(|random| skewed(random, TENANTS as u32) as i32);
        let statuses: Int32Array = sampler.pool(status);
        let latencies: Float64Array = sampler.pool(|random| (long_tailed(random, 60.0) * 100.0).round() / 100.0);
        let bytes: Int64Array = sampler.pool(|random| long_tailed(random, 8_000.0) as i64);
        let revenues: Decimal128Array =
            sampler.pool(|random| random.random_bool(0.1).then(|| long_tailed(random, 2_500.0) as i128));
        let columns: Vec<(&str, ArrayRef)> = vec![
            ("user_id", Arc::new(users)),
            ("tenant_id", Arc::new(tenants)),
            ("service", sampler.names((0..24).map(|at| format!("service-{at:02}")), 0.0)?),
            ("endpoint", sampler.names((0..600).map(endpoint), 0.0)?),
            ("country", sampler.names((0..60).map(country), 0.02)?),
            ("status", Arc::new(statuses)),
            ("latency_ms", Arc::new(latencies)),
            ("bytes", Arc::new(bytes)),
            ("revenue", Arc::new(revenues.with_precision_and_scale(12, 2)?)),
            ("device", sampler.devices()?),
        ];
        Ok(Self { step_us, columns, delays_us: sampler.delays_us(0.0), long_delays_us: sampler.delays_us(0.002) })
    }

    /// Generates the rows with the given ids, in order of arrival.
    pub(super) fn batch(&self, ids: Range<u64>, has_long_delays: bool) -> Result<RecordBatch> {
        let mut random = StdRng::seed_from_u64(ids.start);
        let rows = (ids.end - ids.start) as usize;
        let mut draw = |pool: &ArrayRef| {
            let mut bytes = vec![0_u8; rows * size_of::<u32>()];
            random.fill(&mut bytes[..]);
            let numbers = UInt32Array::new(arrow::buffer::Buffer::from_slice_ref(&bytes).into(), None);
            take(pool, &rem(&numbers, &UInt32Array::new_scalar(pool.len() as u32))?, None)
        };
        let ids = Int64Array::from_iter_values(ids.start as i64..ids.end as i64);
        let arrivals = add(&mul(&ids, &Int64Array::new_scalar(self.step_us))?, &Int64Array::new_scalar(START_US))?;
        let times = sub(&arrivals, &draw(if has_long_delays { &self.long_delays_us } else { &self.delays_us })?)?;
        let times = cast(&times, &DataType::Timestamp(TimeUnit::Microsecond, None))?;
        let mut columns = vec![("ts", times, true), ("event_id", Arc::new(ids) as ArrayRef, true)];
        for (name, pool) in &self.columns {
            columns.push((*name, draw(pool)?, true));
        }
        RecordBatch::try_from_iter_with_nullable(columns)
    }
}

/// Generates the dimension table `tenants`.
pub(super) fn tenants() -> Result<RecordBatch> {
    let text = |value: fn(i32) -> String| Arc::new(StringArray::from_iter_values((0..TENANTS).map(value))) as ArrayRef;
    RecordBatch::try_from_iter([
        ("tenant_id", Arc::new(Int32Array::from_iter_values(0..TENANTS)) as ArrayRef),
        ("name", text(|id| format!("tenant-{id:03}"))),
        ("plan", text(|id| ["free", "team", "business", "enterprise"][id as usize % 4].to_owned())),
        ("region", text(|id| ["americas", "europe", "asia"][id as usize % 3].to_owned())),
    ])
}
