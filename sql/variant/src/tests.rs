//! Tests what `ci/tests/test_variant.py` cannot compare with `DuckDB`: the text form of extractions, pruned columns, and damaged
//! bytes.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BinaryArray, Decimal128Array, Int64Array, StringArray, StructArray};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field, Schema, TimeUnit};
use arrow::util::display::array_value_to_string;
use flightcache_proto::{ErrorKind, Result};
use parquet::arrow::ArrowSchemaConverter;
use parquet_variant_compute::{json_to_variant, shred_variant};

use super::*;

const DOCUMENTS: [Option<&str>; 7] = [
    Some(r#"{"a":{"b":1,"c":"x"},"l":[1,{"b":2},null],"n":null}"#),
    Some(r#"{"a":{"b":300}}"#),
    Some(r#"{"a":{"b":null}}"#),
    Some(r#"{"a":7}"#),
    Some("[5,6]"),
    Some("null"),
    None,
];

/// Encodes JSON documents as variants with the Parquet library. If `leaf` is given, the path `a.b` is shredded as that type.
fn variants(documents: &[Option<&str>], leaf: Option<DataType>) -> ArrayRef {
    let plain = json_to_variant(&(Arc::new(StringArray::from(documents.to_vec())) as ArrayRef)).unwrap();
    let object = |key, of| DataType::Struct(vec![Field::new(key, of, true)].into());
    leaf.map_or(plain.clone(), |leaf| shred_variant(&plain, &object("a", object("b", leaf))).unwrap()).into()
}

fn shown(array: &ArrayRef) -> String {
    let show = |row| if array.is_null(row) { "-".to_owned() } else { array_value_to_string(array, row).unwrap() };
    (0..array.len()).map(show).collect::<Vec<_>>().join("|")
}

fn extracted(text: &str, variants: &ArrayRef) -> Result<String> {
    let extraction = Extraction::parse(text).expect(text);
    let result = extraction.extract(variants)?;
    assert_eq!(result.data_type(), extraction.field("").data_type(), "{text}");
    Ok(shown(&if is_variant(&extraction.field("")) { json_texts(&result)? } else { result }))
}

/// Keeps only the columns that a scan reads for a shredded path that is `keys` levels deep.
fn pruned(group: &StructArray, keys: usize) -> ArrayRef {
    let within = |typed: &ArrayRef| {
        let objects = typed.as_struct();
        struct_of(objects, vec![(objects.fields()[0].name(), pruned(objects.column(0).as_struct(), keys - 1))])
    };
    let columns = group.fields().iter().zip(group.columns()).filter_map(|(field, column)| match field.name().as_str() {
        "value" if keys > 0 => None,
        "typed_value" if keys > 0 => Some((field.name(), within(column))),
        _ => Some((field.name(), Arc::clone(column))),
    });
    struct_of(group, columns.collect())
}

fn struct_of(like: &StructArray, columns: Vec<(&String, ArrayRef)>) -> ArrayRef {
    let fields = columns.iter().map(|(name, column)| Field::new(*name, column.data_type().clone(), true)).collect();
    Arc::new(StructArray::new(fields, columns.into_iter().map(|(_, column)| column).collect(), like.nulls().cloned()))
}

fn encoded(metadata: &[u8], value: &[u8]) -> ArrayRef {
    let parts = [metadata, value].map(|part| Arc::new(BinaryArray::from(vec![part])) as ArrayRef);
    Arc::new(StructArray::new(schema::UNSHREDDED.clone(), parts.into(), None))
}

#[test]
fn a_text_is_read_as_it_was_written() {
    for text in [
        ".user.id::BIGINT",
        "::VARIANT",
        ".\"\".\"a.b\".\"\"\"\".é.0[1][-2]",
        "[3]::TRY(DECIMAL(9,2)[])",
        ".a::STRUCT(\"x y\" JSON, z VARIANT[])[] AT TIME ZONE '+05:30'",
        ".a::TRY(TIMESTAMPTZ_NS) AT TIME ZONE '-03:00'",
        ".a::JSON",
        ".a::JSON_VALUE",
        "::SORT_KEY",
    ] {
        assert_eq!(Extraction::parse(text).expect(text).to_string(), text);
    }
    for (text, written) in [("['it''s']::int", ".\"it's\"::INTEGER"), (".a::array<struct<x: long>>", ".a::STRUCT(x BIGINT)[]")] {
        assert_eq!(Extraction::parse(text).expect(text).to_string(), written);
    }
    let deep = ["::INT".to_owned() + &"[]".repeat(16), "::".to_owned() + &"ARRAY<".repeat(400), ".a".repeat(129)];
    let bad = ["", "a", ".", ".a.", "[0]", "[1", ".\"a", "::", ".a::INT.b", "::DECIMAL(39,0)", "::DATE AT TIME ZONE 'x'"];
    for text in deep.iter().map(String::as_str).chain(bad) {
        assert_eq!(Extraction::parse(text), None, "{text}");
    }
    assert_eq!(Extraction::new(vec![Step::Key("k".repeat(4_000))], Target::VARIANT), None);
    assert_eq!(Extraction::parse(".a.b[1].c").unwrap().leading_keys(), ["a", "b"]);
}

#[test]
fn shredding_changes_no_result() {
    for leaf in [None, Some(DataType::Int64), Some(DataType::Int8), Some(DataType::Utf8)] {
        let variants = variants(&DOCUMENTS, leaf.clone());
        for (text, expected) in [
            (".a.b::BIGINT", "1|300|-|-|-|-|-"),
            (".a.b::TRY(TINYINT)", "1|-|-|-|-|-|-"),
            (".a.b::VARCHAR", "1|300|-|-|-|-|-"),
            (".a.b::JSON_VALUE", "1|300|null|-|-|-|-"),
            (".a.b::PRESENT", "true|true|-|-|-|-|-"),
            (".a.b", "1|300|-|-|-|-|-"),
        ] {
            assert_eq!(extracted(text, &variants).unwrap(), expected, "{text} of {leaf:?}");
            assert_eq!(extracted(text, &variants.slice(1, 6)).unwrap(), expected.split_once('|').unwrap().1);
            if leaf.is_some() {
                assert_eq!(extracted(text, &pruned(variants.as_struct(), 2)).unwrap(), expected, "{text} of pruned {leaf:?}");
            }
        }
        assert_eq!(extracted(".a.b::TINYINT", &variants).unwrap_err().kind, ErrorKind::InvalidRequest);
        assert_eq!(extracted(".l[-2].b::INT", &variants).unwrap(), "2|-|-|-|-|-|-");
        assert_eq!(extracted("::TRY(INT[])", &variants).unwrap(), "-|-|-|-|[5, 6]|-|-");
        assert_eq!(extracted(".a::TRY(STRUCT(B INT))", &variants).unwrap(), "{B: 1}|{B: 300}|{B: }|-|-|-|-");
        let whole = unshred(&variants).unwrap();
        assert_eq!(whole.null_count(), 1);
        let expected = DOCUMENTS.map(|document| document.filter(|text| *text != "null").unwrap_or("-")).join("|");
        assert_eq!(shown(&json_texts(&whole).unwrap()), expected);
    }
}

/// Checks that the fast path, an Arrow cast, agrees with row-by-row extraction. An array of primitives serves as the reference,
/// because it never takes the fast path.
#[test]
fn arrow_casts_only_where_it_gives_the_same() {
    let numbers: ArrayRef = Arc::new(Int64Array::from(vec![-100, -1, 0, 9, 10, 99]));
    let decimals: ArrayRef = Arc::new(Decimal128Array::from(vec![-250, 1, 15, 999]).with_data_type(DataType::Decimal128(3, 2)));
    let types = ["Int8", "Int64", "Float32", "Float64", "Utf8", "Timestamp(µs)", "Timestamp(ns, \"+00:00\")", "Time64(µs)"];
    let columns = types.map(|name| cast(&numbers, &name.parse().unwrap()).unwrap());
    let targets = "TINYINT UBIGINT BIGINT FLOAT DOUBLE DECIMAL(9,1) DECIMAL(9,4) VARCHAR JSON_TEXT TIMESTAMP TIMESTAMP_NS \
                   TIME_NS RANKED_NUMBER RANKED_TEXT BOOLEAN JSON";
    let mut casts = 0;
    for column in columns.iter().chain([&decimals]) {
        for target in targets.split(' ') {
            let extraction = Extraction::parse(&format!("::{target}")).unwrap();
            if let (true, Ok(ours)) = (extraction.is_cast_of(column.data_type()), extraction.extract(column)) {
                assert_eq!(&ours, &cast(column, ours.data_type()).unwrap(), "{} as {target}", column.data_type());
                casts += 1;
            }
        }
    }
    assert!(casts > 25, "{casts}");
    let is_cast = |text, of| Extraction::parse(text).unwrap().is_cast_of(&of);
    assert!(is_cast(".a::INTEGER", DataType::Int64) && is_cast(".a::TRY(BIGINT)", DataType::Int32));
    assert!(!is_cast(".a::TRY(INTEGER)", DataType::Int64) && !is_cast(".a[1]::BIGINT", DataType::Int64));
    assert!(!is_cast(".a::VARCHAR", DataType::Int64) && !is_cast(".a::BIGINT", DataType::Float64));
    assert!(!is_cast(".a::TIMESTAMP AT TIME ZONE '+01:00'", DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into()))));
}

#[test]
fn a_number_with_many_places_lies_between_two_constants() {
    let one = 10_i128.pow(30);
    let near = Decimal128Array::from(vec![-one - 1, -one, one - 1, one, one + 1]).with_data_type(DataType::Decimal128(38, 30));
    assert_eq!(
        extracted("::RANKED_NUMBER", &(Arc::new(near) as ArrayRef)).unwrap(),
        "-1.000000000000000005|-1.000000000000000000|0.999999999999999995|1.000000000000000000|1.000000000000000005"
    );
}

#[test]
fn no_change_of_a_byte_panics() {
    let whole = unshred(&variants(&DOCUMENTS[..1], None)).unwrap();
    let parts = [0, 1].map(|part| whole.as_struct().column(part).as_binary::<i32>().value(0).to_vec());
    let extractions = ["::VARIANT", "::VARCHAR", "::SORT_KEY", ".l[2].b::TRY(DATE)"].map(|text| Extraction::parse(text).unwrap());
    let mut refused = 0;
    for (part, at) in (0..2).flat_map(|part| (0..parts[part].len()).map(move |at| (part, at))) {
        for byte in (0..=80).chain([127, 128, 255]).map(Some).chain([None]) {
            let mut parts = parts.clone();
            match byte {
                Some(byte) => parts[part][at] = byte,
                None => parts[part].truncate(at),
            }
            for error in extractions.iter().filter_map(|extraction| extraction.extract(&encoded(&parts[0], &parts[1])).err()) {
                assert!(matches!(error.kind, ErrorKind::Corrupt | ErrorKind::Unsupported), "{error}");
                refused += 1;
            }
        }
    }
    assert!(refused > 3_000, "{refused}");
}

#[test]
fn work_is_bounded() {
    let kinds = |metadata: &[u8], value: &[u8]| {
        ["::VARIANT", "::JSON", "::VARCHAR", "::SORT_KEY"]
            .map(|text| extracted(text, &encoded(metadata, value)).err().map(|e| e.kind))
    };
    let array_of = |items: &[Vec<u8>]| {
        let ends = items.iter().scan(0, |end, item| Some(std::mem::replace(end, *end + item.len()) + item.len()));
        let numbers = [items.len(), 0].into_iter().chain(ends).flat_map(|number| (number as u32).to_le_bytes());
        std::iter::once(0b1_1111).chain(numbers).chain(items.concat()).collect::<Vec<u8>>()
    };
    let nested = |depth| (0..depth).fold(vec![0], |inner, _| array_of(&[inner]));
    assert_eq!(kinds(&[1, 0, 0], &nested(128)), [None; 4]);
    assert_eq!(kinds(&[1, 0, 0], &nested(5_000)), [Some(ErrorKind::Unsupported); 4]);

    // Build nested objects whose two members point to the same bytes. A naive reader would double its work at each level.
    let overlapping = (0..30).fold(vec![0], |inner, _| [&[2, 2, 0, 1, 0, 0, inner.len() as u8][..], &inner].concat());
    assert_eq!(kinds(&[1, 2, 0, 1, 2, b'a', b'b'], &overlapping), [Some(ErrorKind::Corrupt); 4]);

    let long_key = [&[0b1100_0001, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 64, 0][..], &vec![b'k'; 4 << 20]].concat();
    let repeated = encoded(&long_key, &array_of(&vec![vec![2, 1, 0, 0, 1, 0]; 10_000]));
    assert_eq!(extracted("::TRY(STRUCT(a INT)[])", &repeated).unwrap_err().kind, ErrorKind::ResourceExhausted);
}

#[test]
fn an_annotation_and_an_extension_stand_for_each_other() {
    let plain = Field::new("item", unshredded_type(), true);
    let column = |variant: &Field| {
        let members = vec![plain.clone().with_name("alike"), Field::new_list("list", variant.clone(), true)];
        Field::new_struct("s", members, true)
    };
    let marked = column(&as_variant(plain.clone()));
    let schema = ArrowSchemaConverter::new().convert(&Schema::new(vec![marked.clone()])).unwrap();
    let bare = &schema.root_schema().get_fields()[0];
    assert_eq!(mark_variants(&column(&plain), bare), column(&plain));
    assert_eq!(mark_variants(&column(&plain), &annotate_variants(bare, &marked).unwrap()), marked);
}
