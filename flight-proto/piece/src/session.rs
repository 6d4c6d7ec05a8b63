//! The Vortex session, and the encodings that it may read and write.

use std::sync::LazyLock;

use vortex_array::ArrayContext;
use vortex_edition::{EDITION_DECLARATIONS, EDITION_FAMILIES, EditionSessionExt as _};
use vortex_session::VortexSession;
use vortex_session::registry::{Id, ReadContext};

/// The encodings that cached arrays may use. Serialized arrays refer to an encoding by its index here, so add new encodings at
/// the end.
pub(crate) const ENCODINGS: &[&str] = &[
    "vortex.null",
    "vortex.bool",
    "vortex.primitive",
    "vortex.decimal",
    "vortex.varbin",
    "vortex.varbinview",
    "vortex.constant",
    "vortex.dict",
    "vortex.ext",
    "vortex.chunked",
    "vortex.datetimeparts",
    "vortex.decimal_byte_parts",
    "vortex.alp",
    "vortex.fsst",
    "vortex.runend",
    "vortex.zigzag",
    "fastlanes.bitpacked",
    "fastlanes.for",
];

pub(crate) static SESSION: LazyLock<VortexSession> = LazyLock::new(|| {
    let session = vortex_array::array_session().with::<vortex_btrblocks::CompressionSession>();
    vortex_arrow::initialize(&session);
    // Vortex compresses nothing unless an edition (a named set of allowed encodings) is enabled.
    let editions = session.editions();
    for family in EDITION_FAMILIES {
        editions.declare_family(family).expect("families are declared once");
    }
    for declaration in EDITION_DECLARATIONS {
        session.register_edition(declaration).expect("editions are registered once");
    }
    session.enable_edition(vortex_edition::declarations::core::CORE_2026_08_3).expect("the edition is registered above");
    vortex_fsst::initialize(&session);
    vortex_zigzag::initialize(&session);
    vortex_alp::initialize(&session);
    vortex_datetime_parts::initialize(&session);
    vortex_decimal_byte_parts::initialize(&session);
    vortex_fastlanes::initialize(&session);
    vortex_runend::initialize(&session);
    session
});

pub(crate) static READ_CONTEXT: LazyLock<ReadContext> = LazyLock::new(|| ReadContext::new(encodings()));
pub(crate) static WRITE_CONTEXT: LazyLock<ArrayContext> =
    LazyLock::new(|| ArrayContext::new(encodings()).with_allowed_ids(encodings().into_iter().collect()));

fn encodings() -> Vec<Id> {
    ENCODINGS.iter().map(|id| Id::from(*id)).collect()
}
