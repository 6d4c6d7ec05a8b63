//! Tests that a CSV file saved by a spreadsheet imports to the same trace as the plain file, or else fails with the line number
//! and the cause.

use std::io::BufReader;

use proptest::prelude::*;

use super::*;
use crate::lines::MAX_LINE_BYTES;

const PLAIN: &str = "time,object,size\n0.5,a,100\n1.25,é 😀,1048576\n1500.125,b,4096\n";

fn read(bytes: impl AsRef<[u8]>, params: &str) -> Result<Vec<(u64, String, u64)>> {
    let layout = params.parse().unwrap();
    let requests = |trace: Trace| trace.accesses.iter().map(|a| (a.at_us, a.url.to_string(), a.bytes[0])).collect::<Vec<_>>();
    let whole = lib_cache_sim(bytes.as_ref(), &layout).map(requests);
    let bytewise = lib_cache_sim(BufReader::with_capacity(1, bytes.as_ref()), &layout).map(requests);
    assert_eq!(format!("{whole:?}"), format!("{bytewise:?}"));
    whole
}

pub(super) fn problem<T: std::fmt::Debug>(result: Result<T>) -> (u64, Problem) {
    match result.unwrap_err() {
        Error::Line { line, problem } => (line, problem),
        other => panic!("{other}"),
    }
}

fn assert_plain(bytes: impl AsRef<[u8]>, params: &str) {
    let expected = [(0, "a.parquet", 100), (750_000, "é 😀.parquet", 1_048_576), (1_499_625_000, "b.parquet", 4096)];
    let expected = expected.map(|(at_us, url, bytes)| (at_us, url.to_owned(), bytes));
    let found = read(&bytes, params).map_err(|error| error.to_string());
    assert_eq!(found, Ok(expected.to_vec()), "{:?}", String::from_utf8_lossy(bytes.as_ref()));
}

fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    format!("\u{feff}{}", text.trim_start_matches('\u{feff}')).encode_utf16().flat_map(bytes).collect()
}

#[test]
fn encodings_line_ends_and_delimiters_change_nothing() {
    for delimiter in [",", ";", "\t", "|", ", ", " ; "] {
        for end in ["\n", "\r\n", "\r", "\r\r\n", "\n\n", "\n  \n"] {
            for mark in ["", "\u{feff}"] {
                let text = format!("{mark}{}", PLAIN.replace(',', delimiter).replace('\n', end));
                assert_plain(&text, "");
                assert_plain(text.trim_end(), "has-header=true");
                assert_plain(utf16(&text, u16::to_le_bytes), "");
                assert_plain(utf16(&text, u16::to_be_bytes), "");
            }
        }
    }
    assert_plain(PLAIN.replace(',', "§"), "delimiter=§");
}

#[test]
fn layouts_change_nothing() {
    let each_line = |change: fn(&str) -> String| PLAIN.lines().map(change).collect::<Vec<_>>().join("\n");
    for text in [
        each_line(|line| format!("\"{}\"", line.replace(',', "\",\""))),
        each_line(|line| format!(" \"{}\" ", line.replace(',', "\" , \""))),
        each_line(|line| format!("\"{line}\"")),
        each_line(|line| format!("{line},,")),
        each_line(|line| format!("{line},\"a \"\"note\"\",\n\nof lines\"")),
        each_line(|line| format!(",{line}")),
        each_line(|line| line.rsplit(',').collect::<Vec<_>>().join(",")),
        format!(",,\n\n{PLAIN},,\n\"\",\"\",\"\"\n"),
        format!("sep=;\n{}", PLAIN.replace(',', ";")),
        PLAIN.replace("time,object,size", "Time (s),Object ID,SIZE "),
        PLAIN.replace("time,object,size\n", ""),
        PLAIN.replace("4096", "4096,free text, with commas"),
    ] {
        assert_plain(text, "");
    }
    assert_plain(PLAIN.replace("time,object,size", "wann,was,wieviel"), "has-header=true");
    assert_plain(PLAIN.replace("time,object,size", ""), "has-header=true");
    assert_plain(PLAIN.replace("time,object,size", "0,1,2"), "has-header=true");
}

#[test]
fn spellings_of_numbers_change_nothing() {
    for text in [
        "0.5,a,100\n1.250,é 😀,\"1,048,576\"\n\"1,500.125\",b, \"4,096\"",
        "0.5,a,100.0\n1.25,é 😀,\"10,48,576\"\n+1500.125,b,4096.00",
        "0,5;a;100\n1,250;é 😀;1.048.576\n1.500,125;b;4.096",
        "\"0,5\",a,100\n\"1,250\",é 😀,1.048.576\n\"1500,125\",b,4.096",
        "0,5;a;100\n1,25;é 😀;1\u{a0}048\u{202f}576\n1 500,125;b;4 096",
        "0.5;a;100\n1.25;é 😀;1'048'576\n1\u{2019}500.125;b;4'096",
        "5E-01,a,1e+02\n1.25E+00,é 😀,1.048576E+06\n1.500125E+03,b,4.096e3",
        "5,00E-01;a;1,00E+02\n1,25E+00;é 😀;1,048576E+06\n1,500125E+03;b;4096",
    ] {
        assert_plain(text, "");
    }
}

#[test]
fn an_ambiguous_number_follows_the_rest_of_the_file() {
    let size = |text| read(text, "").unwrap()[0].2;
    assert_eq!(size("0,a,\"1,024\""), 1024);
    assert_eq!(size("0;a;1.000\n0,5;b;1"), 1000);
    assert_eq!(size("0;a;1.000\n0.5;b;1"), 1);
    assert_eq!(size("0,5;a;1,000"), 1);
    assert_eq!(read("1,a,1\n1.024,a,1", "").unwrap()[1].0, 24_000);
    assert_eq!(read("1;a;1\n1.024;a;1", "delimiter=;").unwrap()[1].0, 24_000);
    for (text, line, column) in [
        ("0,a,1\n1,a,1.000", 2, 3),
        ("0;a;1,024", 1, 3),
        ("1.024;a;1", 1, 1),
        ("\"1,024\",a,1", 1, 1),
        ("0.5;a;1.048.576\n1.024;a;1", 2, 1),
    ] {
        assert_eq!(problem(read(text, "")), (line, Problem::Ambiguous { column }), "{text}");
    }
}

#[test]
fn names_keep_their_text() {
    let name = |cell: &str| read(format!("0,{cell},1"), "").unwrap().remove(0).1;
    assert_eq!(name("s3://lake/a.parquet"), "s3://lake/a.parquet");
    assert_eq!(name("\"a, \"\"b\"\"\""), "a, \"b\".parquet");
    assert_eq!(name("a;b;c|d|e"), "a;b;c|d|e.parquet");
    assert_eq!(name("007"), "007.parquet");
    assert_eq!(name("5\" disk"), "5\" disk.parquet");
}

#[test]
fn errors_name_line_and_cause() {
    let bytes = Problem::Field { column: 3, expected: "a number of bytes" };
    let split = |cells| Problem::SplitCell { cells, expected: 3 };
    for (text, line, cause) in [
        ("", 1, Problem::NoRequests),
        ("\ntime,object,size\n,,\n", 2, Problem::NoRequests),
        ("wann,was,wieviel\n0,a,1", 1, Problem::NoNumbers),
        ("Accesses in May\n\ntime,object,size\n0,a,1", 1, Problem::NoNumbers),
        ("time,object,size\ns,,B\n0,a,1", 2, Problem::NoNumbers),
        ("0,a,1\nTotal,,1", 2, Problem::Field { column: 1, expected: "seconds" }),
        ("1633046400000000000,a,1", 1, Problem::Field { column: 1, expected: "seconds" }),
        ("0,a,1\r\r\r1,a,#N/A", 4, bytes.clone()),
        ("0,a,1,\"two\nlines\"\n\n1,a,4 KiB,", 4, bytes.clone()),
        ("0,a,\"1,04,8\"", 1, bytes.clone()),
        ("0.5,a,1.024", 1, bytes),
        ("0,a,1\n\n1,\"b,1\n2,c,1\n", 3, Problem::OpenQuote),
        ("0,\"a,1\n1,\"b,1\n", 1, Problem::OpenQuote),
        ("0,a,1,048,576", 1, split(5)),
        ("time,object,size\n0,a,1,500", 2, split(4)),
        ("0,a,1,500\n1,b,20", 1, split(4)),
        ("0,17,20\n0,5,17,20", 2, split(4)),
        ("1.63305E+12,a,1", 1, Problem::Rounded { column: 1 }),
        ("0,1.23457E+15,1", 1, Problem::Rounded { column: 2 }),
        ("0;a;1,05E+06", 1, Problem::Rounded { column: 3 }),
        ("PK\u{3}\u{4}", 1, Problem::Binary("a workbook or ZIP archive")),
    ] {
        assert_eq!(problem(read(text, "")), (line, cause), "{text}");
    }
    assert_eq!(problem(read("size,was,time\n1,a,0", "has-header=true")), (1, Problem::ColumnOrder));
    assert_eq!(problem(read(b"0,a,1\n1,\xe9,1\n", "")), (2, Problem::NotUtf8));
    assert_eq!(problem(read([&utf16("0,a,1\n1,b,1", u16::to_le_bytes)[..], b"0"].concat(), "")), (2, Problem::NotUtf8));
}

#[test]
fn an_open_quote_does_not_read_on_for_ever() {
    let line = format!("{}\n", "x".repeat(1023));
    let text = format!("0,a,1\n1,\"{}\",1\n", line.repeat(MAX_LINE_BYTES / 1024 + 2));
    assert_eq!(problem(lib_cache_sim(text.as_bytes(), &LibCacheSim::default())), (2, Problem::OpenQuote));
}

#[test]
fn two_columns_are_found_by_their_names() {
    let read = |text: &str| two_column(text.as_bytes(), |file| Some(ObjectSize { bytes: file, rows: 1 }));
    let expected = [Access::whole_object(0, 1, "1.parquet", 1, 1), Access::whole_object(2_000_000, 2, "10.parquet", 10, 1)];
    for text in [
        "\u{feff}timestamp,file_index\r\n0,1\r\n2000,10\r\n",
        "timestamp_ms,file_index\n0,1\n\"2,000\",10",
        "\"timestamp\", \"file_index\"\r0, 1\r2.000E+03, 10.0",
        "File Index;Note;Timestamp (ms)\n1;;0\n10;x;2 000\n;;",
    ] {
        assert_eq!(read(text).unwrap().accesses, expected, "{text}");
    }
    assert_eq!(problem(read("timestamp_s,file_index\n0,1")), (1, Problem::Header(TWO_COLUMN_HEADER)));
    assert_eq!(problem(read("timestamp,file_index\n2,000,1")), (2, Problem::SplitCell { cells: 3, expected: 2 }));
    assert_eq!(problem(read("timestamp;file_index\n2.000;1")), (2, Problem::Ambiguous { column: 1 }));
    assert_eq!(problem(read("timestamp,file_index\n")), (1, Problem::NoRequests));
}

#[test]
fn json_lines_share_the_encodings_and_refuse_csv() {
    let trace = Trace { accesses: vec![Access::whole_object(0, 1, "é.parquet", 1, 1)] };
    let text = format!("\u{feff}{}\r\n", trace.accesses[0].to_line().unwrap());
    assert_eq!(Trace::read(text.as_bytes()).unwrap(), trace);
    assert_eq!(Trace::read(&utf16(&text, u16::to_le_bytes)[..]).unwrap(), trace);
    for csv in [PLAIN.as_bytes(), b"0,1", &utf16(PLAIN, u16::to_le_bytes)] {
        assert_eq!(problem(Trace::read(csv)), (1, Problem::NotJsonLines));
    }
}

proptest! {
    #[test]
    fn any_text_gives_requests_or_names_a_line(text in "[0-9a,;.\" \t\r\nE+é\u{feff}]{0,40}") {
        match lib_cache_sim(text.as_bytes(), &LibCacheSim::default()) {
            Ok(trace) => prop_assert!(!trace.accesses.is_empty()),
            Err(error) => prop_assert!(error.to_string().starts_with("trace line "), "{}", error),
        }
    }
}
