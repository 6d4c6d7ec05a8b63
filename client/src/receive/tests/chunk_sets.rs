//! Tests of rows that are sent as column chunks, both well-formed and malformed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arrow::array::{ArrayRef, Int64Array, ListArray, RecordBatch, StringArray};
use arrow::buffer::{Buffer, OffsetBuffer};
use arrow::datatypes::{DataType, Field};
use arrow_flight::FlightData;
use bytes::Bytes;
use flightcache_piece::{ByteSegments, Chunk, PIECE_ROWS, ParquetChunk, Piece, write_chunks};
use flightcache_proto::chunks::{ALIGNMENT_BYTES, ChunkSetHead, ChunkSetPart, MAX_SET_BYTES, PieceFormat};
use flightcache_proto::{Error, ErrorKind, Result, ScanStats};
use http::{HeaderMap, StatusCode};
use parquet::arrow::ArrowWriter;
use parquet::basic::{Compression, Encoding, ZstdLevel};
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};
use parquet::file::properties::WriterProperties;

use super::super::{AnswerStream, HeldBytes, Payload, ReceiveMemory, Transfer, get_with};
use super::answers::{Canned, OK, canned, piece, read_to_end, trailers};
use super::{data, numbers, wire};

const FORMS: [PieceFormat; 3] = [PieceFormat::Encoded, PieceFormat::Parquet, PieceFormat::Arrow];

/// Writes the batches as one Parquet row group, and returns its column chunks.
fn parquet_chunks(batches: &[RecordBatch], properties: WriterProperties, states_sizes: bool) -> Vec<Chunk> {
    let mut writer = ArrowWriter::try_new(Vec::new(), batches[0].schema(), Some(properties)).unwrap();
    for batch in batches {
        writer.write(batch).unwrap();
    }
    let file = Bytes::from(writer.into_inner().unwrap());
    let mut metadata = ParquetMetaDataReader::new().parse_and_finish(&file).unwrap();
    if !states_sizes {
        metadata = without_sizes(metadata);
    }
    let schema = metadata.file_metadata().schema_descr_ptr();
    let chunk = |column| {
        let leaves: Vec<usize> = (0..schema.num_columns()).filter(|&leaf| schema.get_column_root_idx(leaf) == column).collect();
        let range = |&leaf: &usize| {
            let (start, length) = metadata.row_group(0).column(leaf).byte_range();
            start..start + length
        };
        let pages = ByteSegments::whole(file.clone()).copy_of(&leaves.iter().map(range).collect::<Vec<_>>()).unwrap();
        let leaves = leaves[0]..leaves[leaves.len() - 1] + 1;
        Chunk::Parquet(ParquetChunk::new(&metadata, 0, column, leaves, pages).unwrap())
    };
    (0..batches[0].num_columns()).map(chunk).collect()
}

/// Returns the metadata without the unencoded sizes of byte arrays.
fn without_sizes(metadata: ParquetMetaData) -> ParquetMetaData {
    let mut metadata = metadata.into_builder();
    for group in metadata.take_row_groups() {
        let columns = group.columns().iter().cloned();
        let columns = columns.map(|chunk| chunk.into_builder().set_unencoded_byte_array_data_bytes(None).build().unwrap());
        metadata = metadata.add_row_group(group.clone().into_builder().set_column_metadata(columns.collect()).build().unwrap());
    }
    metadata.build()
}

/// Returns the columns of a batch as chunks in the format `form`.
fn chunks(rows: &RecordBatch, form: PieceFormat) -> Vec<Chunk> {
    let in_pieces = |new: fn(ArrayRef) -> Piece| {
        let piece = |array: &ArrayRef, at| new(array.slice(at, PIECE_ROWS.min(array.len() - at)));
        let chunk = |array: &ArrayRef| (0..array.len()).step_by(PIECE_ROWS).map(|at| piece(array, at)).collect();
        rows.columns().iter().map(|array| Chunk::Pieces(chunk(array))).collect()
    };
    match form {
        PieceFormat::Encoded => in_pieces(Piece::new),
        PieceFormat::Parquet => parquet_chunks(std::slice::from_ref(rows), WriterProperties::default(), true),
        PieceFormat::Arrow => in_pieces(Piece::Arrow),
    }
}

/// Serializes column chunks in their wire format.
fn set(chunks: &[Chunk]) -> Vec<u8> {
    write_chunks(chunks).unwrap().iter().map(Buffer::as_slice).collect::<Vec<_>>().concat()
}

fn announced(set: &[u8], rows: u64) -> ChunkSetPart {
    let url = "s3://lake/t.parquet".into();
    ChunkSetPart { total_bytes: set.len() as u64, offset: 0, rows, url, row_group: 3, skipped_rows: 0, is_abandoned: false }
}

fn frame(part: &ChunkSetPart, body: &[u8]) -> FlightData {
    FlightData {
        data_header: part.to_header().into(),
        data_body: Bytes::copy_from_slice(body),
        app_metadata: format!(r#"{{"bytes": {}}}"#, part.offset + body.len() as u64).into(),
        ..FlightData::default()
    }
}

/// Splits a serialized set of column chunks into messages of `part_bytes` bytes.
fn parts(set: &[u8], rows: u64, part_bytes: usize) -> Vec<FlightData> {
    let whole = announced(set, rows);
    let part = |(at, body): (usize, &[u8])| {
        let offset = (at * part_bytes) as u64;
        frame(&ChunkSetPart { offset, ..whole.clone() }, body)
    };
    set.chunks(part_bytes).enumerate().map(part).collect()
}

/// Returns the messages in `sent`, followed by a message that aborts the transfer of their column chunks.
fn abandoned(sent: &[FlightData]) -> Vec<FlightData> {
    let last = &sent[sent.len() - 1];
    let part = ChunkSetPart::parse(&last.data_header).unwrap().unwrap();
    let offset = part.offset + last.data_body.len() as u64;
    [sent, &[frame(&ChunkSetPart { offset, is_abandoned: true, ..part }, &[])]].concat()
}

fn answering(frames: &[FlightData]) -> Canned {
    canned(StatusCode::OK, HeaderMap::new(), vec![Ok(piece(wire(frames))), Ok(trailers([OK]))])
}

async fn ask(frames: &[FlightData], transfer: Transfer) -> AnswerStream {
    get_with(answering(frames), Bytes::new(), None, transfer, None).await.unwrap()
}

async fn read(frames: &[FlightData]) -> (Vec<RecordBatch>, Result<ScanStats>) {
    read_to_end(&mut ask(frames, Transfer::Chunks).await).await
}

async fn refused(frames: &[FlightData]) -> Error {
    let (batches, ended) = read(frames).await;
    assert_eq!(batches, [], "nothing of it was delivered");
    ended.unwrap_err()
}

fn all(batches: &[RecordBatch]) -> RecordBatch {
    arrow::compute::concat_batches(batches[0].schema_ref(), batches).unwrap()
}

/// Returns the schema's frame, and a frame with the batch as Arrow.
fn arrow(batch: &RecordBatch) -> [FlightData; 2] {
    data(std::slice::from_ref(batch)).try_into().unwrap()
}

#[tokio::test]
async fn chunks_that_were_not_asked_for_are_refused() {
    let [schema, _] = arrow(&numbers([]));
    let frames = [&[schema][..], &parts(&set(&chunks(&numbers([1]), PieceFormat::Arrow)), 1, 10_000)].concat();
    let mut answer = ask(&frames, Transfer::Arrow).await;
    answer.next().await.unwrap();
    assert_eq!(answer.next().await.unwrap_err().kind, ErrorKind::Internal, "they were not asked for");
}

#[tokio::test]
async fn chunk_sets_and_batches_come_in_order_however_they_are_cut() {
    let (first, second) = (numbers(0..20_000), numbers(20_000..150_000));
    let [schema, between] = arrow(&numbers([-1, -2]));
    for form in FORMS {
        let (one, other) = (set(&chunks(&first, form)), set(&chunks(&second, form)));
        for part_bytes in [1_000, 65_536, usize::MAX / 2] {
            let frames = [
                &[schema.clone()][..],
                &parts(&one, 20_000, part_bytes),
                &parts(&other, 130_000, part_bytes),
                std::slice::from_ref(&between),
                &parts(&one, 20_000, part_bytes),
            ]
            .concat();
            let (batches, ended) = read(&frames).await;
            ended.unwrap();
            assert!(batches.iter().all(|batch| batch.num_rows() <= 65_536));
            assert_eq!(all(&batches), all(&[first.clone(), second.clone(), numbers([-1, -2]), first.clone()]), "{form:?}");
        }
    }
}

#[tokio::test]
async fn rows_of_an_abandoned_set_come_as_batches() {
    let (first, second) = (numbers(0..20_000), numbers(20_000..150_000));
    let [schema, _] = arrow(&first);
    let rest = data(&[second.slice(0, 50_000), second.slice(50_000, 80_000)]);
    for form in FORMS {
        let (one, other) = (set(&chunks(&first, form)), set(&chunks(&second, form)));
        let sent = parts(&other, 130_000, other.len() / 3 + 1);
        for count in 1..=2 {
            let frames = [
                std::slice::from_ref(&schema),
                &parts(&one, 20_000, 65_536),
                &abandoned(&sent[..count]),
                &rest[1..],
                &parts(&one, 20_000, 65_536),
            ]
            .concat();
            let (batches, ended) = read(&frames).await;
            ended.unwrap();
            assert_eq!(all(&batches), all(&[first.clone(), second.clone(), first.clone()]), "{form:?}, {count}");
        }
    }
}

#[tokio::test]
async fn figures_come_with_the_rows() {
    let [schema, _] = arrow(&numbers([]));
    let set = set(&chunks(&numbers(0..1_000), PieceFormat::Encoded));
    let mut answer = ask(&[&[schema][..], &parts(&set, 1_000, 100)].concat(), Transfer::Chunks).await;
    answer.next().await.unwrap();
    let frame = answer.next().await.unwrap().unwrap();
    assert_eq!(frame.stats.map(|stats| stats.bytes), Some(set.len() as u64));
}

#[tokio::test]
async fn what_does_not_fit_together_is_refused() {
    let rows = numbers((0..2_000).map(|row| row * 7 % 1_009));
    let encoded = set(&chunks(&rows, PieceFormat::Encoded));
    let [schema, batch] = arrow(&rows);
    let good = parts(&encoded, 2_000, 600);
    assert!(good.len() > 3);
    let after_schema = |frames: &[FlightData]| [std::slice::from_ref(&schema), frames].concat();
    let begun = abandoned(&good[..1]);
    let change_in = |mut frames: Vec<FlightData>, at: usize, change: &dyn Fn(&mut ChunkSetPart)| {
        let mut part = ChunkSetPart::parse(&frames[at].data_header).unwrap().unwrap();
        change(&mut part);
        frames[at].data_header = part.to_header().into();
        after_schema(&frames)
    };
    let changed = |at: usize, change: &dyn Fn(&mut ChunkSetPart)| change_in(good.clone(), at, change);
    let of = |chunks: &[Chunk]| after_schema(&parts(&set(chunks), 2_000, 600));
    let whole = announced(&encoded, 2_000);
    let cases = [
        ("cut off at its end", after_schema(&good[..good.len() - 1])),
        ("cut off by a batch", after_schema(&[&good[..1], &[batch]].concat())),
        ("cut off by a schema", after_schema(&[&good[..1], std::slice::from_ref(&schema)].concat())),
        ("a part is missing", after_schema(&[&good[..1], &good[2..]].concat())),
        ("a part comes twice", after_schema(&[&good[..2], &good[1..]].concat())),
        ("no schema before it", good.clone()),
        ("it begins later", changed(0, &|part| part.offset = 1)),
        ("another length", changed(1, &|part| part.total_bytes += 1)),
        ("other rows", changed(1, &|part| part.rows += 1)),
        ("another row group", changed(1, &|part| part.row_group += 1)),
        ("longer than announced", after_schema(&[frame(&ChunkSetPart { total_bytes: 10, ..whole.clone() }, &encoded)])),
        ("too large", after_schema(&[frame(&ChunkSetPart { total_bytes: MAX_SET_BYTES + 1, ..whole.clone() }, &encoded)])),
        ("far too large", after_schema(&[frame(&ChunkSetPart { total_bytes: u64::MAX, ..whole.clone() }, &encoded)])),
        ("empty", after_schema(&[frame(&ChunkSetPart { total_bytes: 0, ..whole.clone() }, &[])])),
        ("no chunks", after_schema(&parts(&[7; 5_000], 2_000, 600))),
        ("fewer rows than announced", after_schema(&parts(&encoded, 2_001, 600))),
        ("more rows than announced", after_schema(&parts(&encoded, 1_999, 600))),
        ("an announcement that is cut off", {
            let mut frames = good.clone();
            frames[0].data_header = frames[0].data_header.slice(..9);
            after_schema(&frames)
        }),
        ("no column", of(&[])),
        ("two columns", of(&[chunks(&rows, PieceFormat::Encoded), chunks(&rows, PieceFormat::Parquet)].concat())),
        ("a column of other rows", of(&chunks(&rows.slice(0, 1_999), PieceFormat::Arrow))),
        ("abandoned, and nothing follows", after_schema(&begun)),
        ("abandoned, and begun again", after_schema(&[&begun[..], &good].concat())),
        ("abandoned before it began", after_schema(&begun[1..])),
        ("abandoned elsewhere", after_schema(&[&good[..2], &begun[1..]].concat())),
        ("abandoned with other rows", change_in(begun.clone(), 1, &|part| part.rows -= 1)),
    ];
    for (what, frames) in cases {
        let error = refused(&frames).await;
        assert_eq!(error.kind, ErrorKind::Internal, "{what}: {error}");
    }
    let error = refused(&after_schema(&[&good[..1], &good[2..3], &good[1..2], &good[3..]].concat())).await;
    assert!(error.message.contains("do not follow each other"), "{error}");
    let texts: ArrayRef = Arc::new(StringArray::from(vec!["no number"; 2_000]));
    let texts = RecordBatch::try_from_iter([("n", texts)]).unwrap();
    for form in FORMS {
        let error = refused(&of(&chunks(&texts, form))).await;
        assert!(error.message.contains("s3://lake/t.parquet row group 3"), "{form:?}: {error}");
    }
    read(&after_schema(&good)).await.1.unwrap();
    let [_, fewer] = arrow(&rows.slice(0, 1_999));
    let (batches, ended) = read(&after_schema(&[&begun[..], &[fewer]].concat())).await;
    assert_eq!((batches.len(), ended.unwrap_err().kind), (1, ErrorKind::Internal), "a row of an abandoned set is missing");
}

/// Counts the bytes that responses hold, and their peak.
#[derive(Debug, Default)]
struct CountedMemory {
    held_bytes: Arc<AtomicU64>,
    most_bytes: AtomicU64,
}

struct CountedBytes(Arc<AtomicU64>, u64);

impl Drop for CountedBytes {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::SeqCst);
    }
}

impl ReceiveMemory for CountedMemory {
    fn max_set_bytes(&self) -> u64 {
        7_000_000
    }

    fn hold(&self, bytes: u64) -> HeldBytes {
        let held = self.held_bytes.fetch_add(bytes, Ordering::SeqCst) + bytes;
        self.most_bytes.fetch_max(held, Ordering::SeqCst);
        Box::new(CountedBytes(Arc::clone(&self.held_bytes), bytes))
    }
}

#[tokio::test]
async fn what_an_answer_holds_is_accounted() {
    let [schema, _] = arrow(&numbers([]));
    let set = set(&chunks(&numbers(0..500_000), PieceFormat::Encoded));
    let sent = parts(&set, 500_000, 100_000);
    let memory = Arc::new(CountedMemory::default());
    let (account, held_bytes) = (|| Arc::clone(&memory) as Arc<dyn ReceiveMemory>, || memory.held_bytes.load(Ordering::SeqCst));
    let service = answering(&[std::slice::from_ref(&schema), &sent].concat());
    let asked = Arc::clone(&service.asked);
    let mut answer = get_with(service, Bytes::new(), None, Transfer::Chunks, Some(account())).await.unwrap();
    let headers = asked.lock().unwrap().take().unwrap().into_parts().0.headers;
    assert_eq!(headers["flightcache-max-set-bytes"], "7000000");
    answer.next().await.unwrap();
    assert_eq!(held_bytes(), 0);
    answer.next().await.unwrap();
    assert!(held_bytes() >= set.len() as u64, "the set is being decoded: {}", held_bytes());
    while answer.next().await.unwrap().is_some() {}
    assert_eq!(held_bytes(), 0);
    let most_bytes = memory.most_bytes.load(Ordering::SeqCst);
    assert!(most_bytes >= (set.len() + 65_536 * 8) as u64, "decoded rows wait for their reader: {most_bytes}");

    // If the response ends in the middle of a set of column chunks, the set's memory is released.
    let service = answering(&[std::slice::from_ref(&schema), &sent[..2]].concat());
    let mut answer = get_with(service, Bytes::new(), None, Transfer::Chunks, Some(account())).await.unwrap();
    answer.next().await.unwrap();
    assert!(answer.next().await.is_err());
    assert_eq!(held_bytes(), 0);
}

/// Returns the serialized set of column chunks with a recomputed checksum, or `None` if its header cannot be parsed.
fn with_checksum(set: &[u8]) -> Option<Vec<u8>> {
    let head_bytes = u32::from_le_bytes(*set.first_chunk()?) as usize;
    let head = ChunkSetHead::parse(set.get(4..head_bytes.checked_add(4)?)?).ok()?;
    let body = set.get((4 + head_bytes).next_multiple_of(ALIGNMENT_BYTES)..)?;
    let head = ChunkSetHead { checksum: head.checksum_with([body]), ..head }.to_vec();
    let mut changed = (head.len() as u32).to_le_bytes().to_vec();
    changed.extend(head);
    changed.resize(changed.len().next_multiple_of(ALIGNMENT_BYTES), 0);
    changed.extend(body);
    Some(changed)
}

/// Decodes a serialized set of column chunks into batches, or returns `None` if the client rejects it. Asserts that an error
/// names the object and the row group.
async fn read_set(schema: &FlightData, set: &[u8], rows: &RecordBatch) -> Option<Vec<RecordBatch>> {
    let frames = [std::slice::from_ref(schema), &parts(set, rows.num_rows() as u64, 1 << 20)].concat();
    let (batches, ended) = read(&frames).await;
    match ended {
        Ok(_) => Some(batches),
        Err(error) => {
            assert!(error.message.contains("s3://lake/t.parquet row group 3"), "{error}");
            None
        }
    }
}

#[tokio::test]
async fn any_byte_may_be_wrong() {
    let texts = (0..1_000).map(|row| (row % 5 != 2).then(|| format!("a text of no. {}", row * row % 1_013)));
    let rows = RecordBatch::try_from_iter_with_nullable([
        ("n", Arc::new((0..1_000).map(|row| row * 7 % 1_009).collect::<Int64Array>()) as ArrayRef, false),
        ("t", Arc::new(texts.collect::<StringArray>()), true),
    ]);
    let rows = rows.unwrap();
    let [schema, _] = arrow(&rows);
    for form in FORMS {
        let chunks = chunks(&rows, form);
        let is_encoded =
            |chunk: &Chunk| matches!(chunk, Chunk::Pieces(pieces) if matches!(pieces.as_slice(), [Piece::Encoded(_)]));
        assert_eq!(chunks.iter().all(is_encoded), form == PieceFormat::Encoded);
        let good = set(&chunks);
        assert_eq!(with_checksum(&good).as_ref(), Some(&good));
        let head_bytes = 4 + u32::from_le_bytes(*good.first_chunk().unwrap()) as usize;
        let (mut refused, mut refused_by_readers) = (0, 0);
        // Corrupts every byte of the header, and a sample of the other bytes.
        for at in (0..head_bytes).chain((head_bytes..good.len()).step_by(good.len() / 300)) {
            for value in [0, 0x7f, 0xff] {
                let mut changed = good.clone();
                changed[at] = value;
                match read_set(&schema, &changed, &rows).await {
                    Some(batches) => assert_eq!(all(&batches), rows, "{form:?}: {value} at byte {at}"),
                    None => refused += 1,
                }
                // Recompute the checksum, as a malicious sender would. Decoding must still terminate, either with an error or
                // with the announced number of rows.
                let Some(changed) = with_checksum(&changed) else { continue };
                match read_set(&schema, &changed, &rows).await {
                    Some(batches) => assert_eq!(batches.iter().map(RecordBatch::num_rows).sum::<usize>(), 1_000),
                    None => refused_by_readers += 1,
                }
            }
        }
        assert!(refused > 800 && refused_by_readers > 10, "{form:?}: {refused}, {refused_by_readers}");
    }
}

#[tokio::test]
async fn long_values_make_short_batches() {
    // A small encoded chunk expands to 400 rows of 200 KB each.
    let value = "x".repeat(200_000);
    let column: ArrayRef = Arc::new(StringArray::from_iter_values((0..400).map(|_| &value)));
    let rows = RecordBatch::try_from_iter_with_nullable([("s", column, false)]).unwrap();
    let [schema, _] = arrow(&rows.slice(0, 1));
    for form in [PieceFormat::Encoded, PieceFormat::Parquet] {
        let set = set(&chunks(&rows, form));
        assert!(set.len() < 1_000_000, "{form:?}: {}", set.len());
        let frames = [std::slice::from_ref(&schema), &parts(&set, 400, 100_000)].concat();
        let mut answer = ask(&frames, Transfer::Chunks).await;
        answer.next().await.unwrap();
        let Payload::Batch(first) = answer.next().await.unwrap().unwrap().payload else { panic!("rows") };
        assert!(first.num_rows() * 200_000 <= 64 << 20, "{form:?}: {}", first.num_rows());
        assert_eq!(first, rows.slice(0, first.num_rows()));
    }

    // A single row that exceeds the maximum size of a batch.
    let column: ArrayRef = Arc::new(StringArray::from(vec!["x".repeat(70 << 20)]));
    let row = RecordBatch::try_from_iter_with_nullable([("s", column, false)]).unwrap();
    let zstd = WriterProperties::builder().set_compression(Compression::ZSTD(ZstdLevel::default())).build();
    let error = refused(&[&[schema][..], &parts(&set(&parquet_chunks(&[row], zstd, true)), 1, 100_000)].concat()).await;
    assert_eq!(error.kind, ErrorKind::ResourceExhausted, "{error}");
}

#[tokio::test]
async fn one_long_value_of_a_dictionary_keeps_no_row_from_being_read() {
    // Each row is a list of 700 tags. Without size statistics, the reader must assume that every tag could be as long as the
    // longest value.
    let long = "x".repeat(100 << 10);
    let tag = |at: usize| if at == 5_000 { long.clone() } else { format!("tag-{}", at % 40) };
    let tags: ArrayRef = Arc::new(StringArray::from_iter_values((0..700 * 300).map(tag)));
    let item = Arc::new(Field::new("item", DataType::Utf8, true));
    let list: ArrayRef = Arc::new(ListArray::new(item, OffsetBuffer::from_lengths([700; 300]), tags, None));
    let rows = RecordBatch::try_from_iter_with_nullable([("tags", list, false)]).unwrap();
    let [schema, _] = arrow(&rows.slice(0, 1));
    let set = set(&parquet_chunks(std::slice::from_ref(&rows), WriterProperties::default(), false));
    let (batches, ended) = read(&[&[schema][..], &parts(&set, 300, 100_000)].concat()).await;
    ended.unwrap();
    assert_eq!(all(&batches), rows);
    assert!(batches.len() < 10, "{} batches of few rows", batches.len());
}

#[tokio::test]
async fn values_that_share_their_beginnings_make_short_batches() {
    // The values share a long prefix, so 80 MB of rows are encoded in a few KB.
    let prefix = "x".repeat(40_000);
    let column: ArrayRef = Arc::new(StringArray::from_iter_values((0..2_000).map(|row| format!("{prefix}{row:05}"))));
    let rows = RecordBatch::try_from_iter_with_nullable([("s", column, false)]).unwrap();
    let delta = WriterProperties::builder().set_dictionary_enabled(false).set_encoding(Encoding::DELTA_BYTE_ARRAY).build();
    let set = set(&parquet_chunks(std::slice::from_ref(&rows), delta, true));
    assert!(set.len() < 1_000_000, "{}", set.len());
    let [schema, _] = arrow(&rows.slice(0, 1));
    let (batches, ended) = read(&[&[schema][..], &parts(&set, 2_000, 100_000)].concat()).await;
    ended.unwrap();
    assert!(batches.iter().all(|batch| batch.num_rows() * 40_000 <= 64 << 20));
    assert_eq!(all(&batches), rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn sets_are_received_ahead_of_the_reader_but_not_far() {
    const SETS: usize = 8;
    /// Number of sets of column chunks that the client buffers for one response, including the set that is being read.
    const SETS_HELD: usize = 4;
    let [schema, _] = arrow(&numbers([]));
    let set = set(&chunks(&numbers(0..500_000), PieceFormat::Encoded));
    let mut frames = vec![Bytes::from(wire(&[schema]))];
    frames.extend((0..SETS).flat_map(|_| parts(&set, 500_000, 100_000)).map(|frame| Bytes::from(wire(&[frame]))));
    let of_one = (frames.len() - 1) / SETS;
    assert!(of_one > 5, "{of_one}");
    let taken = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&taken);
    let frames = frames.into_iter().map(piece).chain([trailers([OK])]).map(Ok).inspect(move |_| {
        counted.fetch_add(1, Ordering::SeqCst);
    });
    let service = canned(StatusCode::OK, HeaderMap::new(), frames);
    let mut answer = get_with(service, Bytes::new(), None, Transfer::Chunks, None).await.unwrap();
    answer.next().await.unwrap();
    let mut rows = 0;
    while let Some(frame) = answer.next().await.unwrap() {
        if let Payload::Batch(batch) = frame.payload {
            assert!(rows > 0 || batch.num_rows() == 65_536, "{}", batch.num_rows());
            rows += batch.num_rows();
            let (set, taken) = (rows.div_ceil(500_000), taken.load(Ordering::SeqCst));
            // The client must have received the set of column chunks that it is reading, and may have prefetched up to
            // `SETS_HELD - 1` more sets. Each set takes `of_one` frames. The schema and the trailers take one frame each.
            let held = 1 + set * of_one..=1 + (set + SETS_HELD - 1) * of_one + 1;
            assert!(held.contains(&taken), "{taken}, {of_one} a set, while set {set} was read");
        }
    }
    assert_eq!(rows, SETS * 500_000);
}

#[test]
fn no_reader_keeps_a_decoder_from_others() {
    // Allow only two blocking threads, fewer than the responses that this test reads in turn. If a paused response held on to a
    // thread, the test would hang.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).max_blocking_threads(2).enable_all().build();
    let reading = async {
        let [schema, _] = arrow(&numbers([]));
        let set = set(&chunks(&numbers(0..600_000), PieceFormat::Encoded));
        let frames = [&[schema][..], &parts(&set, 600_000, 100_000)].concat();
        let mut answers = Vec::new();
        for _ in 0..4 {
            let mut answer = ask(&frames, Transfer::Chunks).await;
            answer.next().await.unwrap();
            answers.push((answer, 0));
        }
        while answers.iter().any(|(_, rows)| *rows < 600_000) {
            for (answer, rows) in &mut answers {
                let Payload::Batch(batch) = answer.next().await.unwrap().unwrap().payload else { panic!("rows") };
                *rows += batch.num_rows();
            }
        }
    };
    let runtime = runtime.unwrap();
    let ended = runtime.block_on(async { tokio::time::timeout(Duration::from_mins(1), reading).await });
    runtime.shutdown_background();
    ended.expect("all of them are read");
}
