//! Benchmarks comparisons on encoded chunks against the same comparisons on Arrow arrays, and prints the ratio of their
//! times.

use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{ArrayRef, BooleanArray, Datum, Int64Array, Scalar, StringArray};
use arrow::compute::kernels::cmp;
use arrow::error::ArrowError;
use criterion::{Bencher, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use flightcache_bench::data;
use flightcache_piece::{Comparison, PIECE_ROWS, Piece, PieceList};

const ROWS: usize = 4 * PIECE_ROWS;

type Kernel = fn(&dyn Datum, &dyn Datum) -> Result<BooleanArray, ArrowError>;

/// The total time and the number of iterations that one benchmark has measured so far.
#[derive(Default)]
struct Measured {
    time: Duration,
    iterations: u64,
}

impl Measured {
    fn measure<T>(&mut self, bencher: &mut Bencher<'_>, work: impl Fn() -> T) {
        bencher.iter_custom(|iterations| {
            let started = Instant::now();
            for _ in 0..iterations {
                black_box(work());
            }
            let time = started.elapsed();
            self.time += time;
            self.iterations += iterations;
            time
        });
    }

    fn mean_s(&self) -> f64 {
        self.time.as_secs_f64() / self.iterations as f64
    }
}

fn filter(criterion: &mut Criterion) {
    let rows = data::typical(ROWS).unwrap();
    let number = |value: i64| -> ArrayRef { Arc::new(Int64Array::from(vec![value])) };
    let text = |value: &str| -> ArrayRef { Arc::new(StringArray::from(vec![value])) };
    let cases: [(&str, &str, Comparison, Kernel, ArrayRef); 5] = [
        ("id >= 60000000", "id", Comparison::GtEq, cmp::gt_eq, number(60_000_000)),
        ("size < 24", "size", Comparison::Lt, cmp::lt, number(24)),
        ("station = 'station-042'", "station", Comparison::Eq, cmp::eq, text("station-042")),
        ("station < 'station-042'", "station", Comparison::Lt, cmp::lt, text("station-042")),
        ("note = 'paid for trip no. 7'", "note", Comparison::Eq, cmp::eq, text("paid for trip no. 7")),
    ];
    let mut group = criterion.benchmark_group("filter");
    group.throughput(Throughput::Elements(ROWS as u64));
    for (name, column, comparison, kernel, value) in cases {
        let array = rows.column_by_name(column).unwrap();
        let pieces: PieceList = (0..ROWS).step_by(PIECE_ROWS).map(|at| Piece::new(array.slice(at, PIECE_ROWS))).collect();
        let scalar = Scalar::new(Arc::clone(&value));
        let on_encoded = || pieces.compare(comparison, &value).expect("all of it is encoded").unwrap();
        let on_array = || kernel(array, &scalar).unwrap();
        assert_eq!(on_encoded().count_set_bits(), on_array().true_count());
        let (mut encoded, mut arrays) = (Measured::default(), Measured::default());
        group.bench_function(BenchmarkId::new("encoded", name), |b| encoded.measure(b, on_encoded));
        group.bench_function(BenchmarkId::new("arrays", name), |b| arrays.measure(b, on_array));
        println!("{name}: arrays / encoded = {:.2}", arrays.mean_s() / encoded.mean_s());
    }
    group.finish();
}

criterion_group!(benches, filter);
criterion_main!(benches);
