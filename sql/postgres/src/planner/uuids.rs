//! Handles the type `uuid`, which is a 16-byte binary value with an Arrow extension type. Without the extension type, the same
//! value is a `bytea`.
//!
//! Tests: `sql/pipeline/cases/postgres/uuids.slt`.

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::logical_expr::expr::Cast;
use datafusion::logical_expr::{Expr, cast};

use super::Place;
use crate::types::{Scalar, Type};

const BYTES: DataType = DataType::FixedSizeBinary(16);

impl Place<'_> {
    /// Returns the type of an expression that is a `uuid` or a `uuid[]`.
    pub(super) fn uuid_type(&self, expr: &Expr) -> Option<Type> {
        self.field(expr).map(|field| Type::of_field(&field)).filter(|found| found.scalar == Scalar::Uuid)
    }

    /// Marks 16 bytes as a `uuid`, and a list of them as a `uuid[]`. Leaves any other expression as it is.
    pub(super) fn as_uuid(&self, expr: Expr) -> Expr {
        let field = |is_array| Type { scalar: Scalar::Uuid, is_array }.field(self.zone);
        match self.data_type(&expr) {
            _ if self.uuid_type(&expr).is_some() => expr,
            BYTES => Expr::Cast(Cast::new_from_field(Box::new(expr), Arc::new(field(false)))),
            DataType::List(item) | DataType::LargeList(item) if *item.data_type() == BYTES => {
                cast(expr, field(true).data_type().clone())
            }
            _ => expr,
        }
    }
}
