//! Statistics of the chunks in memory. On a large node they may be older than the request: see [`Survey`].

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flightcache_piece::{Chunk, Piece};
use flightcache_proto::ObjectId;
use flightcache_tiers::memory::Survey;

use super::Store;

/// The number of chunks in memory, and their total bytes in each storage format.
#[derive(Clone, Copy, Default)]
pub(crate) struct ResidentForms {
    pub(crate) chunks: u64,
    pub(crate) encoded_bytes: u64,
    pub(crate) parquet_bytes: u64,
    pub(crate) arrow_bytes: u64,
}

/// For each object and file column, the number of uses of its resident chunks, and their size in bytes.
type Uses = HashMap<Arc<ObjectId>, HashMap<u32, (u64, u64)>>;

#[derive(Default)]
pub(super) struct Surveys {
    forms: Survey<ResidentForms>,
    uses: Survey<Arc<Uses>>,
}

impl Store {
    pub(crate) fn resident_forms(&self) -> ResidentForms {
        self.surveys.forms.get(&self.chunks, || {
            let mut forms = ResidentForms::default();
            self.for_each_resident(|_, chunk, weight_bytes| {
                forms.chunks += 1;
                *match chunk {
                    Chunk::Parquet(_) => &mut forms.parquet_bytes,
                    Chunk::Pieces(pieces) if pieces.as_slice().iter().any(|piece| matches!(piece, Piece::Encoded(_))) => {
                        &mut forms.encoded_bytes
                    }
                    Chunk::Pieces(_) => &mut forms.arrow_bytes,
                } += weight_bytes;
            });
            forms
        })
    }

    pub(crate) fn uses(&self) -> Arc<Uses> {
        self.surveys.uses.get(&self.chunks, || {
            let mut objects = Uses::new();
            self.chunks.for_each_resident(|key, entry| {
                if !key.is_preview {
                    let columns = objects.entry(Arc::clone(&key.object)).or_default();
                    let (uses, bytes) = columns.entry(key.file_column() as u32).or_default();
                    *uses += u64::from(entry.uses.load(Ordering::Relaxed));
                    *bytes += entry.weight_bytes();
                }
            });
            Arc::new(objects)
        })
    }
}
