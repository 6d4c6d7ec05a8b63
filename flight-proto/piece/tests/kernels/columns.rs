//! Seeded random columns that exercise each encoding, and masks that exercise each way of selecting rows.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray as _, BooleanArray, Decimal128Array, Float32Array, Float64Array, Int64Array, StringArray,
    UInt64Array,
};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{cast, nullif};
use arrow::datatypes::{DataType, TimeUnit};
use flightcache_piece::{Piece, PieceList, use_baseline_instructions};

/// Number of rows in each column. It is chosen so that decoding takes more than two iterations, and the last bit-packed block
/// is incomplete.
pub(crate) const ROWS: usize = 9_001;

/// `SplitMix64` (Steele, Lea and Flood, OOPSLA 2014).
pub(crate) struct Random(u64);

impl Random {
    /// Creates a generator with the seed 1. Set `KERNELS_SEED` to test with other data.
    pub(crate) fn new() -> Self {
        Self(std::env::var("KERNELS_SEED").map_or(1, |seed| seed.parse().unwrap()))
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    pub(crate) fn below(&mut self, end: usize) -> usize {
        (self.next() % end as u64) as usize
    }

    fn bits(&mut self, width: u32) -> i64 {
        (self.next() >> (64 - width)) as i64
    }

    fn one_in(&mut self, share: usize) -> bool {
        self.below(share) == 0
    }

    /// Returns no mask, or a mask with a random density and bit offset. Also switches the kernels to a random instruction set.
    pub(crate) fn mask(&mut self, rows: usize) -> Option<BooleanBuffer> {
        use_baseline_instructions(self.one_in(3));
        let kind = self.below(9);
        let offset = self.below(70);
        let keeps = |row: usize| match kind {
            2 => !self.one_in(50),
            3 => self.one_in(2),
            4 => self.one_in(10),
            5 => self.one_in(60),
            6 => self.one_in(1_500),
            7 => row % 5_000 < 300,
            _ => row % 4_500 > 2_300 && self.one_in(2),
        };
        (kind > 1).then(|| (0..offset + rows).map(keeps).collect::<BooleanBuffer>().slice(offset, rows))
    }
}

pub(crate) struct Column {
    pub(crate) array: ArrayRef,
    pub(crate) whole: Piece,
    /// The same rows, split into three arrays: a long one, a short unencoded one, and another long one. The splits are not at
    /// multiples of 64 rows.
    pub(crate) cut: PieceList,
}

impl Column {
    pub(crate) fn new(array: ArrayRef) -> Self {
        let cut = [(0, 4_999), (4_999, 70), (5_069, ROWS - 5_069)].map(|(start, rows)| Piece::new(array.slice(start, rows)));
        Self { whole: Piece::new(Arc::clone(&array)), cut: cut.into_iter().collect(), array }
    }

    pub(crate) fn lists(&self) -> [PieceList; 2] {
        [PieceList::from_iter([self.whole.clone()]), self.cut.clone()]
    }

    pub(crate) fn name(&self) -> String {
        let encoding = if let Piece::Encoded(encoded) = &self.whole { format!("{encoded:?}") } else { "Arrow".to_owned() };
        format!("{} with {} NULLs, {encoding}", self.array.data_type(), self.array.null_count())
    }
}

/// Returns two columns for each array: one with added NULLs, and one unchanged.
pub(crate) fn columns(arrays: Vec<ArrayRef>, random: &mut Random) -> Vec<Column> {
    let mut columns = Vec::new();
    for array in arrays {
        let in_runs = random.one_in(2);
        let nulls: BooleanArray = (0..ROWS).map(|row| if in_runs { row / 300 % 7 == 2 } else { random.one_in(9) }).collect();
        columns.push(Column::new(nullif(&array, &nulls).unwrap()));
        columns.push(Column::new(array));
    }
    columns
}

fn keys(random: &mut Random, mut key: impl FnMut(&mut Random, i64) -> i64) -> ArrayRef {
    Arc::new(Int64Array::from_iter_values((0..ROWS as i64).map(|row| key(random, row))))
}

/// Returns an array in which each generated value repeats up to `longest` times.
fn runs(random: &mut Random, longest: usize, mut key: impl FnMut(&mut Random, i64) -> i64) -> ArrayRef {
    let mut left = 0;
    let mut value = 0;
    keys(random, |random, row| {
        if left == 0 {
            left = 1 + random.below(longest);
            value = key(random, row);
        }
        left -= 1;
        value
    })
}

fn of(array: &ArrayRef, data_type: &DataType) -> ArrayRef {
    match data_type {
        DataType::Date32 | DataType::Time32(_) => cast(&cast(array, &DataType::Int32).unwrap(), data_type).unwrap(),
        &DataType::Decimal128(precision, scale) => {
            let unscaled = array.as_primitive::<arrow::datatypes::Int64Type>().values().iter().map(|&key| i128::from(key));
            Arc::new(Decimal128Array::from_iter_values(unscaled).with_precision_and_scale(precision, scale).unwrap())
        }
        _ => cast(array, data_type).unwrap(),
    }
}

pub(crate) fn integers(random: &mut Random) -> Vec<ArrayRef> {
    use DataType::{
        Date32, Date64, Decimal128, Int8, Int16, Int32, Int64, Time32, Time64, Timestamp, UInt8, UInt16, UInt32, UInt64,
    };
    let small = keys(random, |random, _| random.bits(5));
    let around_zero = keys(random, |random, _| random.bits(6) - 40);
    let outliers = keys(random, |random, _| if random.one_in(80) { random.bits(30) } else { random.bits(7) });
    let signed_outliers =
        keys(random, |random, _| if random.one_in(80) { random.bits(30) - (1 << 29) } else { random.bits(4) - 8 });
    let short_runs = runs(random, 12, |_, row| 5_000_000 + row * 3);
    let long_runs = runs(random, 400, |random, _| random.bits(20) - 70_000);
    let seconds = keys(random, |random, row| 1_700_000_000 + row * 40 + random.bits(4));
    let micros = keys(random, |random, row| 1_700_000_000_000_000 + row * 9_000 + random.bits(10));
    let around_epoch = keys(random, |random, _| (random.bits(20) - 500_000) * 1_000_000_000);
    let mut arrays = vec![
        keys(random, |_, _| -7),
        keys(random, |random, _| (1 << 50) + if random.one_in(80) { random.bits(20) } else { random.bits(5) }),
        keys(random, |random, _| i64::MIN + random.bits(17)),
        keys(random, |random, _| i64::MAX - random.bits(33)),
        keys(random, |random, _| if random.one_in(200) { i64::MAX } else { i64::MIN + random.bits(3) }),
        keys(random, |random, _| if random.one_in(200) { i64::MIN } else { random.bits(9) - 256 }),
        keys(random, |random, _| if random.one_in(300) { 1 << 40 } else { 0 }),
        keys(random, |random, _| random.next() as i64),
        runs(random, 50, |random, _| random.next() as i64),
        Arc::new(UInt64Array::from_iter_values((0..ROWS).map(|_| u64::MAX - random.bits(9) as u64))),
        Arc::new(UInt64Array::from_iter_values(
            (0..ROWS).map(|_| if random.one_in(99) { u64::MAX } else { random.bits(9) as u64 }),
        )),
        Arc::new(Decimal128Array::from_iter_values((0..ROWS).map(|_| i128::from(random.bits(20) - 9) << 50))),
        of(&keys(random, |random, _| if random.one_in(99) { 120 } else { random.bits(2) - 128 }), &Int8),
        of(&keys(random, |random, _| i64::from(u32::MAX) - random.bits(12)), &UInt32),
        of(&keys(random, |_, _| 1_234), &Decimal128(9, 2)),
        of(&keys(random, |_, _| 1_700_000_000), &Timestamp(TimeUnit::Second, None)),
        of(&seconds, &Timestamp(TimeUnit::Second, None)),
        of(&micros, &Timestamp(TimeUnit::Microsecond, Some("+02:00".into()))),
        of(&micros, &Timestamp(TimeUnit::Millisecond, None)),
        of(&around_epoch, &Timestamp(TimeUnit::Nanosecond, None)),
    ];
    arrays.extend([UInt8, UInt16, UInt64, Time32(TimeUnit::Second), Time64(TimeUnit::Nanosecond)].map(|to| of(&small, &to)));
    arrays.extend([Int8, Int16, Date64, Decimal128(15, 2)].map(|to| of(&around_zero, &to)));
    for array in [outliers, signed_outliers, short_runs, long_runs] {
        arrays.extend(
            [Int64, Int32, Date32, Decimal128(38, 4)].map(|to| of(&array, &to)).into_iter().skip(random.below(2)).step_by(2),
        );
    }
    arrays
}

/// Returns arrays for each word size and each bit width at which packing saves enough to be used.
pub(crate) fn widths(random: &mut Random) -> Vec<ArrayRef> {
    let types = [(DataType::UInt8, 5), (DataType::UInt16, 12), (DataType::UInt32, 26), (DataType::UInt64, 52)];
    let widths = types.into_iter().flat_map(|(data_type, widest)| (1..=widest).map(move |width| (data_type.clone(), width)));
    widths.map(|(data_type, width)| of(&keys(random, |random, _| random.bits(width)), &data_type)).collect()
}

pub(crate) fn floats(random: &mut Random) -> Vec<ArrayRef> {
    let odd = [f64::NAN, -f64::NAN, -0.0, 0.0, f64::INFINITY, f64::MIN_POSITIVE / 2.0, f64::MAX, std::f64::consts::PI];
    let price = |random: &mut Random| (random.bits(17) - 9_000) as f64 / 100.0;
    let with_odd = |random: &mut Random| if random.one_in(60) { odd[random.below(odd.len())] } else { price(random) };
    vec![
        Arc::new(Float64Array::from_iter_values((0..ROWS).map(|_| price(random)))),
        Arc::new(Float64Array::from_iter_values((0..ROWS).map(|_| with_odd(random)))),
        Arc::new(Float32Array::from_iter_values((0..ROWS).map(|_| with_odd(random) as f32))),
        Arc::new(Float32Array::from_iter_values((0..ROWS).map(|_| (random.bits(11) - 99) as f32 / 4.0))),
        Arc::new(Float64Array::from_iter_values((0..ROWS).map(|_| odd[random.below(odd.len())]))),
        Arc::new(Float64Array::from_iter_values((0..ROWS).map(|row| (row / 9) as f64 / 2.0))),
        Arc::new(Float64Array::from_iter_values((0..ROWS).map(|_| -0.0))),
        Arc::new(Float64Array::from_iter_values((0..ROWS).map(|_| f64::from_bits(random.next())))),
    ]
}

pub(crate) fn texts(random: &mut Random) -> Vec<ArrayRef> {
    const WORDS: [&str; 10] = ["special", "requests", "a", "ab", "aba", "größe", "日本", "50%", "x_y", "line\nbreak"];
    let sentence = |random: &mut Random| {
        // Include some rare characters. FSST compression has no symbol for them, so they exercise its escape sequences.
        let word = |random: &mut Random| match random.below(12) {
            10 => random.bits(14).to_string(),
            11 => char::from_u32(0x100 + random.bits(11) as u32).unwrap().to_string(),
            at => WORDS[at].to_owned(),
        };
        let words = if random.one_in(20) { random.below(40) } else { 3 + random.below(5) };
        (0..words).map(|_| word(random)).collect::<Vec<_>>().join(" ")
    };
    let known: Vec<String> = (0..700).map(|_| sentence(random)).collect();
    let strings =
        |text: &mut dyn FnMut(usize) -> String| Arc::new(StringArray::from_iter_values((0..ROWS).map(text))) as ArrayRef;
    let sentences = strings(&mut |_| sentence(random));
    let flags = strings(&mut |_| ["A", "", "N", "ab"][random.below(4)].to_owned());
    let mut arrays = vec![
        strings(&mut |_| known[random.below(known.len())].clone()),
        strings(&mut |row| known[row / 500].clone()),
        strings(&mut |_| "special".to_owned()),
        arrow::array::new_null_array(&DataType::Utf8, ROWS),
    ];
    for data_type in [DataType::Utf8, DataType::LargeUtf8, DataType::Utf8View, DataType::Binary] {
        arrays.extend([of(&sentences, &data_type), of(&flags, &data_type)]);
    }
    arrays
}

/// Returns all test columns except those of [`widths`].
pub(crate) fn all(random: &mut Random) -> Vec<Column> {
    let booleans: ArrayRef = Arc::new((0..ROWS).map(|_| random.one_in(3)).collect::<BooleanArray>());
    let no_numbers = arrow::array::new_null_array(&DataType::Int64, ROWS);
    let arrays = [integers(random), floats(random), texts(random), vec![booleans, no_numbers]].concat();
    columns(arrays, random)
}

/// Asserts that two arrays are equal, comparing floats by their bits. A failure names the first row that differs.
#[track_caller]
pub(crate) fn assert_same(found: &dyn Array, expected: &dyn Array, what: &str) {
    assert_eq!((found.data_type(), found.len()), (expected.data_type(), expected.len()), "{what}");
    if found.to_data() != expected.to_data() {
        let row = (0..found.len()).find(|&row| found.slice(row, 1).to_data() != expected.slice(row, 1).to_data()).unwrap();
        panic!("{what}: row {row} is {:?}, not {:?}", found.slice(row, 1), expected.slice(row, 1));
    }
}
