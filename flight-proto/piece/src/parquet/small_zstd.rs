//! Reads small chunks of zstd pages with one decompression context for each thread.
//!
//! The Parquet library creates two zstd contexts for each chunk, which takes longer than decoding a few thousand values. This
//! module tells the library that the pages are not compressed, and decompresses each page before the library decodes it.

use std::cell::RefCell;
use std::io::Read as _;
use std::sync::Arc;

use bytes::Bytes;
use parquet::arrow::arrow_reader::{ArrowReaderMetadata, ParquetRecordBatchReader, RowGroups, RowSelection};
use parquet::arrow::{ProjectionMask, parquet_to_arrow_field_levels};
use parquet::basic::Compression;
use parquet::column::page::{Page, PageIterator, PageMetadata, PageReader};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::{ParquetMetaData, RowGroupMetaData};
use parquet::file::serialized_reader::SerializedPageReader;
use zstd::zstd_safe::{DCtx, ResetDirective, get_frame_content_size};

use super::Pages;

/// Maximum decompressed size of a small chunk's leaf.
const MAX_BYTES: i64 = 256 << 10;
/// Maximum decompressed size of a page, in case the footer understates it.
const MAX_PAGE_BYTES: u64 = 1 << 30;

thread_local! {
    static CONTEXT: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

pub(super) fn applies_to(group: &RowGroupMetaData) -> bool {
    group.columns().iter().all(|leaf| matches!(leaf.compression(), Compression::ZSTD(_)) && leaf.uncompressed_size() <= MAX_BYTES)
}

/// Opens a chunk that has all its pages.
pub(super) fn open(
    pages: &Pages,
    metadata: &ArrowReaderMetadata,
    batch_rows: usize,
    selection: Option<RowSelection>,
) -> Result<ParquetRecordBatchReader> {
    let levels =
        parquet_to_arrow_field_levels(metadata.parquet_schema(), ProjectionMask::all(), Some(metadata.schema().fields()))?;
    let chunk = SmallChunk { pages: Arc::new(pages.clone()), metadata: metadata.metadata() };
    ParquetRecordBatchReader::try_new_with_row_groups(&levels, &chunk, batch_rows.min(chunk.num_rows()), selection)
}

struct SmallChunk<'a> {
    pages: Arc<Pages>,
    metadata: &'a ParquetMetaData,
}

impl RowGroups for SmallChunk<'_> {
    fn num_rows(&self) -> usize {
        usize::try_from(self.metadata.row_group(0).num_rows()).unwrap_or(0)
    }

    fn column_chunks(&self, leaf: usize) -> Result<Box<dyn PageIterator>> {
        let stored = self.metadata.row_group(0).column(leaf).clone().into_builder().set_compression(Compression::UNCOMPRESSED);
        let pages = SerializedPageReader::new(Arc::clone(&self.pages), &stored.build()?, self.num_rows(), None)?;
        Ok(Box::new(OneLeaf(Some(Box::new(Decompressing(pages))))))
    }

    fn row_groups(&self) -> Box<dyn Iterator<Item = &RowGroupMetaData> + '_> {
        Box::new(self.metadata.row_groups().iter())
    }

    fn metadata(&self) -> &ParquetMetaData {
        self.metadata
    }
}

struct OneLeaf(Option<Box<dyn PageReader>>);

impl PageIterator for OneLeaf {}

impl Iterator for OneLeaf {
    type Item = Result<Box<dyn PageReader>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.take().map(Ok)
    }
}

struct Decompressing(SerializedPageReader<Pages>);

impl Iterator for Decompressing {
    type Item = Result<Page>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}

impl PageReader for Decompressing {
    fn get_next_page(&mut self) -> Result<Option<Page>> {
        let mut page = self.0.get_next_page()?;
        match &mut page {
            Some(Page::DictionaryPage { buf, .. } | Page::DataPage { buf, .. }) => *buf = decompressed(buf, 0)?,
            // The levels of such a page are not compressed.
            Some(Page::DataPageV2 { buf, is_compressed: true, def_levels_byte_len, rep_levels_byte_len, .. }) => {
                *buf = decompressed(buf, *def_levels_byte_len as usize + *rep_levels_byte_len as usize)?;
            }
            _ => {}
        }
        Ok(page)
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>> {
        self.0.peek_next_page()
    }

    fn skip_next_page(&mut self) -> Result<()> {
        self.0.skip_next_page()
    }

    fn at_record_boundary(&mut self) -> Result<bool> {
        self.0.at_record_boundary()
    }
}

/// Decompresses the bytes of a page that follow its first `plain_bytes`.
fn decompressed(page: &[u8], plain_bytes: usize) -> Result<Bytes> {
    let too_short = || ParquetError::General("a page is shorter than its levels".to_owned());
    let (plain, frames) = page.split_at_checked(plain_bytes).ok_or_else(too_short)?;
    let stated = get_frame_content_size(frames).ok().flatten().unwrap_or(0).min(MAX_BYTES.unsigned_abs());
    let mut bytes = Vec::with_capacity(plain.len() + stated as usize);
    bytes.extend_from_slice(plain);
    if !frames.is_empty() {
        CONTEXT.with_borrow_mut(|context| {
            // A corrupt page may have left the context in the middle of a frame.
            let _always_succeeds = context.reset(ResetDirective::SessionOnly);
            zstd::Decoder::with_context(frames, context).take(MAX_PAGE_BYTES).read_to_end(&mut bytes)
        })?;
    }
    Ok(bytes.into())
}
