use std::sync::Arc;

use arrow::array::*;
use arrow::compute::kernels::cmp;
use arrow::compute::{cast, filter, like, nlike, take};
use arrow::datatypes::TimeUnit;
use proptest::prelude::*;

use vortex_array::ArrayContext;
use vortex_array::VortexSessionExecute as _;
use vortex_array::serde::SerializeOptions;

use super::compress::COMPRESSOR;
use super::*;
use crate::session::ENCODINGS;

/// Returns arrays of each encodable type, most with NULLs. Callers choose `rows` so that the last bit-packed block is incomplete.
fn arrays(rows: usize) -> Vec<ArrayRef> {
    use DataType::*;
    let sparse = |row: usize| row % 11 != 3;
    let numbers: ArrayRef = Arc::new((0..rows).map(|row| sparse(row).then_some((row * 7 % 29) as i64)).collect::<Int64Array>());
    let sorted: ArrayRef = Arc::new((0..rows as i64).map(|row| row / 50 * 1_000_000_007).collect::<Int64Array>());
    let texts: ArrayRef = Arc::new(
        (0..rows).map(|row| sparse(row).then(|| format!("a comment of no. {}", row * row % 9_973))).collect::<StringArray>(),
    );
    let flags: ArrayRef = Arc::new((0..rows).map(|row| sparse(row).then(|| ["A", "N", "R"][row % 3])).collect::<StringArray>());
    let of = |array: &ArrayRef, data_type: DataType| cast(array, &data_type).unwrap();
    let prices = |divisor: f64| (0..rows).map(move |row| sparse(row).then_some((row * 37 % 100_000) as f64 / divisor));
    let mut odd: Vec<Option<f64>> = prices(100.0).collect();
    for (at, value) in [f64::NAN, -f64::NAN, -0.0, 0.0, f64::INFINITY, f64::MIN_POSITIVE / 2.0, f64::MAX].into_iter().enumerate()
    {
        odd[at * 13] = Some(value);
    }
    let mut arrays: Vec<ArrayRef> = vec![
        Arc::new((0..rows).map(|row| sparse(row).then_some(row % 5 == 0)).collect::<BooleanArray>()),
        Arc::new(prices(100.0).collect::<Float64Array>()),
        Arc::new(prices(3.0).collect::<Float64Array>()),
        Arc::new(prices(4.0).map(|value| value.map(|value| value as f32)).collect::<Float32Array>()),
        Arc::new(odd.into_iter().collect::<Float64Array>()),
        Arc::new(
            (0..rows)
                .map(|row| sparse(row).then_some(row as i128 * 12_345))
                .collect::<Decimal128Array>()
                .with_precision_and_scale(15, 2)
                .unwrap(),
        ),
        Arc::new((0..rows).map(|row| (row as i128) << 90).collect::<Decimal128Array>().with_precision_and_scale(38, 10).unwrap()),
        Arc::clone(&texts),
        Arc::clone(&flags),
        of(&texts, LargeUtf8),
        of(&texts, Utf8View),
        of(&flags, Utf8View),
        of(&texts, Binary),
        of(&texts, LargeBinary),
        of(&texts, BinaryView),
        of(&of(&numbers, Int32), Date32),
        of(&of(&numbers, Int32), Date64),
        of(&of(&numbers, Int32), Time32(TimeUnit::Second)),
        of(&numbers, Time64(TimeUnit::Microsecond)),
        of(&sorted, Timestamp(TimeUnit::Nanosecond, None)),
        of(&sorted, Timestamp(TimeUnit::Microsecond, Some("UTC".into()))),
        of(&sorted, Timestamp(TimeUnit::Millisecond, Some("+02:00".into()))),
        Arc::clone(&sorted),
    ];
    arrays.extend([Int8, Int16, Int32, Int64, UInt8, UInt16, UInt32, UInt64].map(|data_type| of(&numbers, data_type)));
    arrays
}

/// Asserts that two arrays are equal bit for bit, including NaNs and the signs of zeros.
fn assert_same(a: &ArrayRef, b: &ArrayRef, what: &str) {
    assert_eq!(a.data_type(), b.data_type(), "{what}");
    match a.data_type() {
        DataType::Float64 => {
            let bits = |array: &ArrayRef| {
                array.as_primitive::<arrow::datatypes::Float64Type>().iter().map(|v| v.map(f64::to_bits)).collect::<Vec<_>>()
            };
            assert_eq!(bits(a), bits(b), "{what}");
        }
        _ => assert_eq!(a, b, "{what}"),
    }
}

#[test]
fn every_type_comes_back_as_it_was() {
    for array in arrays(20_011) {
        let data_type = array.data_type();
        let what = data_type.to_string();
        let Some(encoded) = EncodedArray::encode(&array) else {
            assert!(what.contains("Float64") || what == "Boolean" || what == "Decimal128(38, 10)", "{what} is not encoded");
            continue;
        };
        let again = EncodedArray::from_bytes(encoded.try_bytes().unwrap(), array.len(), data_type, 1).unwrap();
        // Bytes at an unaligned address must be readable too.
        let moved = Buffer::from([&[0; 3][..], &encoded.try_bytes().unwrap()].concat()).slice(3);
        let moved = EncodedArray::from_bytes(moved, array.len(), data_type, 1).unwrap();
        let mask = (0..9_000).map(|row| row % 3 == 0 || row > 8_000).collect::<BooleanBuffer>();
        for encoded in [&encoded, &again, &moved] {
            assert_same(&encoded.read(0..array.len(), None, data_type).unwrap(), &array, &what);
            assert_same(&encoded.read(1_000..10_000, None, data_type).unwrap(), &array.slice(1_000, 9_000), &what);
            let some = filter(&array.slice(1_000, 9_000), &BooleanArray::new(mask.clone(), None)).unwrap();
            assert_same(&encoded.read(1_000..10_000, Some(&mask), data_type).unwrap(), &some, &what);
            let rows = UInt32Array::from(vec![20_010, 3, 3, 0, 14, 9_999]);
            assert_same(
                &encoded.decode(&Rows::Listed(rows.values().to_vec()), data_type).unwrap(),
                &take(&array, &rows, None).unwrap(),
                &what,
            );
        }
    }
}

/// The wire format is that of the Vortex library, so Vortex must be able to read every encoding that this crate produces.
#[test]
fn vortex_reads_the_encodings_that_we_choose() {
    let rows = 20_000;
    let path = |row: usize| format!("/items/{}", row * 7_919 % 3_001);
    let paths: ArrayRef = Arc::new(StringArray::from_iter_values((0..rows).map(path)));
    let some_paths: ArrayRef = Arc::new((0..rows).map(|row| (row % 9 != 0).then(|| path(row))).collect::<StringArray>());
    let time = |row: usize| (!row.is_multiple_of(9)).then_some(1_700_000_000_000_000 + row as i64 * 9_000);
    let times: ArrayRef = Arc::new((0..rows).map(time).collect::<TimestampMicrosecondArray>());
    let views = cast(&some_paths, &DataType::Utf8View).unwrap();
    // Random ids and cycles of strings get a dictionary too.
    let id = |row: usize| (!row.is_multiple_of(9)).then(|| (row as i64 % 301).wrapping_mul(0x5851_F42D_4C95_7F2D));
    let ids: ArrayRef = Arc::new((0..24_000).map(id).collect::<Int64Array>());
    let names: ArrayRef = Arc::new(StringArray::from_iter_values((0..24_000).map(|row| format!("sensor-{}", row % 5_000))));
    for (array, is_dictionary) in [(paths, true), (some_paths, true), (views, true), (times, false), (ids, true), (names, true)] {
        let encoded = EncodedArray::encode(&array).unwrap();
        assert_eq!(encoded.is_dictionary(), is_dictionary, "{encoded:?}");
        let field = Field::new("", array.data_type().clone(), true);
        let read = SESSION.arrow().execute_arrow(
            encoded.decoder().unwrap().array.clone(),
            Some(&field),
            &mut SESSION.create_execution_ctx(),
        );
        assert_same(&read.unwrap(), &array, "by Vortex");
        assert_same(&encoded.read(0..array.len(), None, array.data_type()).unwrap(), &array, "by our kernels");
    }
}

#[test]
fn long_strings_are_encoded_whatever_their_layout() {
    let rows = 1_000;
    let texts: ArrayRef = Arc::new(StringArray::from_iter_values((0..rows).map(|row| format!("{row}{}", "text ".repeat(200)))));
    for data_type in [DataType::Utf8, DataType::Utf8View] {
        let encoded = EncodedArray::encode(&cast(&texts, &data_type).unwrap()).unwrap();
        let bytes = encoded.plain_bytes() / rows;
        assert!((1_000..1_030).contains(&bytes), "{bytes} bytes a row as {data_type}");
    }
}

fn matching(encoded: &EncodedArray, comparison: Comparison, value: &ArrayRef) -> Result<BooleanBuffer> {
    crate::PieceList::from_iter([crate::Piece::Encoded(encoded.clone())]).rows_comparing(comparison, value, None)
}

type Compare = fn(&dyn Datum, &dyn Datum) -> std::result::Result<BooleanArray, arrow::error::ArrowError>;

#[test]
fn comparisons_are_those_of_arrays() {
    let comparisons: [(Comparison, Compare); 6] = [
        (Comparison::Eq, cmp::eq),
        (Comparison::NotEq, cmp::neq),
        (Comparison::Lt, cmp::lt),
        (Comparison::LtEq, cmp::lt_eq),
        (Comparison::Gt, cmp::gt),
        (Comparison::GtEq, cmp::gt_eq),
    ];
    for array in arrays(9_001).into_iter().filter(|array| !array.data_type().is_floating()) {
        let Some(encoded) = EncodedArray::encode(&array) else { continue };
        for at in [0, 1, 4_500, 9_000] {
            let value = array.slice(at, 1);
            for (comparison, compare) in comparisons {
                let expected = compare(&array, &Scalar::new(Arc::clone(&value))).unwrap();
                let expected: BooleanBuffer = expected.iter().map(|value| value == Some(true)).collect();
                let found = matching(&encoded, comparison, &value).unwrap();
                assert_eq!(found, expected, "{} {comparison:?} row {at}", array.data_type());
            }
        }
    }
}

#[test]
fn patterns_match_as_those_of_arrays() {
    for array in arrays(9_001).into_iter().filter(|array| array.data_type().is_string()) {
        let Some(encoded) = EncodedArray::encode(&array) else { continue };
        let texts = cast(&array, &DataType::Utf8).unwrap();
        let some = texts.as_string::<i32>().iter().flatten().max_by_key(|text| text.chars().count()).unwrap();
        let part: String = some.chars().skip(1).take(4).collect();
        let start: String = some.chars().take(3).collect();
        for pattern in [format!("%{part}%"), format!("{start}%"), "%nowhere at all%".to_owned(), "%%".to_owned(), "%".to_owned()]
        {
            let value = cast(&StringArray::from(vec![&*pattern]), array.data_type()).unwrap();
            for (comparison, compare) in [(Comparison::Like, like as Compare), (Comparison::NotLike, nlike as Compare)] {
                let expected = compare(&array, &Scalar::new(Arc::clone(&value))).unwrap();
                let expected: BooleanBuffer = expected.iter().map(|value| value == Some(true)).collect();
                let found = matching(&encoded, comparison, &value).unwrap();
                assert_eq!(found, expected, "{} {comparison:?} {pattern:?}", array.data_type());
            }
        }
    }
}

#[test]
fn only_known_encodings_are_written() {
    // The context records each encoding that the compressor uses. All of them must appear in the allow list `ENCODINGS`.
    let context = ArrayContext::empty();
    for array in arrays(70_000) {
        let plain = SESSION.arrow().from_arrow_array(array.clone(), true).unwrap();
        let encoded = COMPRESSOR.compress(&plain, &mut SESSION.create_execution_ctx()).unwrap();
        encoded.serialize(&context, &SESSION, &SerializeOptions::default()).unwrap();
    }
    let unknown: Vec<String> =
        context.to_ids().iter().map(ToString::to_string).filter(|id| !ENCODINGS.contains(&id.as_str())).collect();
    assert!(unknown.is_empty(), "{unknown:?}");
}

/// An attacker who forges an encoded array can also forge its checksum. The decoded values are then arbitrary, but the process
/// must not abort. Panics are acceptable, because callers catch them.
#[test]
fn forged_bytes_of_any_encoding_end_no_process() {
    forge(&[0xff]);
}

#[test]
#[ignore = "`ci/test slow` runs it"]
fn forged_bits_of_any_encoding_end_no_process() {
    forge(&[0x01, 0x10]);
}

fn forge(flips: &[u8]) {
    let (rows, mut refused) = (5_003, 0);
    for array in arrays(rows) {
        let Some(encoded) = EncodedArray::encode(&array) else { continue };
        let (good, data_type) = (encoded.try_bytes().unwrap(), array.data_type());
        // Corrupt every byte of the metadata, which comes last, and a sample of the other bytes.
        let described_at = good.len().saturating_sub(600);
        for at in (0..described_at).step_by(described_at / 100 + 1).chain(described_at..good.len()) {
            for flipped in flips {
                let mut forged = good.to_vec();
                forged[at] ^= flipped;
                let used = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                    let forged = EncodedArray::from_bytes(forged.into(), rows, data_type, encoded.plain_bytes())?;
                    let taken = forged.decode(&Rows::Listed(vec![5_002, 0, 1_500]), data_type);
                    let compared = matching(&forged, Comparison::Lt, &array.slice(1, 1));
                    forged.read(0..rows, None, data_type).and(taken).and(compared)
                }));
                refused += usize::from(!matches!(used, Ok(Ok(_))));
            }
        }
    }
    assert!(refused > 300 * flips.len(), "{refused}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn any_numbers_come_back(values in proptest::collection::vec(any::<Option<i64>>(), 600..3_000), shift in 0_u32..64) {
        let array: ArrayRef = Arc::new(values.iter().map(|value| value.map(|value| value >> shift)).collect::<Int64Array>());
        if let Some(encoded) = EncodedArray::encode(&array) {
            prop_assert_eq!(&encoded.read(0..array.len(), None, array.data_type()).unwrap(), &array);
        }
    }

    #[test]
    fn any_floats_come_back(values in proptest::collection::vec(any::<Option<f64>>(), 600..3_000), is_decimal: bool) {
        let value = |value: f64| if is_decimal { (value % 1e6 * 100.0).round() / 100.0 } else { value };
        let array: ArrayRef = Arc::new(values.iter().map(|v| v.map(value)).collect::<Float64Array>());
        if let Some(encoded) = EncodedArray::encode(&array) {
            assert_same(&encoded.read(0..array.len(), None, array.data_type()).unwrap(), &array, "floats");
        }
    }

    #[test]
    fn any_texts_come_back(
        characters in r"\PC{1032}",
        spans in proptest::collection::vec(proptest::option::of((0..1_000_usize, 0..=32_usize)), 200..1_000),
    ) {
        // Each value is a span of one random text, because generating a character costs far more than encoding it.
        let starts: Vec<usize> = characters.char_indices().map(|(at, _)| at).collect();
        let values = spans.into_iter().map(|span| span.map(|(first, len)| &characters[starts[first]..starts[first + len]]));
        let array: ArrayRef = Arc::new(values.collect::<StringArray>());
        if let Some(encoded) = EncodedArray::encode(&array) {
            prop_assert_eq!(&encoded.read(0..array.len(), None, array.data_type()).unwrap(), &array);
        }
    }
}
