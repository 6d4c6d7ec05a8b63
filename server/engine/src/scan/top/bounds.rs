//! Lower bounds on the sort keys of a row group's rows.

use std::sync::Arc;

use arrow::array::{Array as _, Float64Array};
use arrow::compute::cast;
use flightcache_proto::Result;
use flightcache_table::ColumnSource;

use super::TopScan;
use crate::footers::Footer;
use crate::plan::Unit;

impl TopScan {
    /// Returns, for each row group, a lower bound on the encoded sort keys of its rows. The bound covers only the leading sort
    /// columns for which a bound is known.
    pub(super) async fn bounds(&self, units: &[Unit]) -> Result<Vec<Vec<u8>>> {
        let plan = &self.reader.plan;
        let mut files = Vec::new();
        for units in units.chunk_by(|a, b| a.object == b.object) {
            let object = &plan.objects[units[0].object];
            let footer = self.reader.scanner.footers.open(&object.footer, &self.reader.meter).await?;
            files.push((footer, &object.columns[..], units.iter().map(|unit| unit.row_group).collect::<Vec<u32>>()));
        }
        let mut bounds = vec![Vec::new(); units.len()];
        let mut bounded: Vec<usize> = (0..units.len()).collect();
        for key in &*self.keys {
            let values = (!bounded.is_empty()).then(|| crate::filter::first_values(&files, key.column, key.options)).flatten();
            let Some((Ok(encoded), values)) = values.map(|values| (key.encode(Arc::clone(&values)), values)) else { break };
            bounded.retain(|&at| values.is_valid(at));
            for &at in &bounded {
                bounds[at].extend_from_slice(encoded.row(at).data());
            }
        }
        let footers = files.iter().flat_map(|(footer, _, row_groups)| row_groups.iter().map(move |_| footer)).collect::<Vec<_>>();
        for ((bound, &unit), footer) in bounds.iter_mut().zip(units).zip(footers).filter(|((bound, _), _)| bound.is_empty()) {
            *bound = self.float_bound(unit, footer).await.unwrap_or_default();
        }
        Ok(bounds)
    }

    /// Computes a bound on the first sort column from cached data, if that column holds floats. Parquet statistics are rarely
    /// enough, because they seldom say whether the column contains NaN.
    async fn float_bound(&self, unit: Unit, footer: &Footer) -> Option<Vec<u8>> {
        let key = self.keys.first()?;
        let planned = self.reader.planned(unit);
        let ColumnSource::File(column) = planned.object.columns[key.column] else { return None };
        // Do not use cached data to skip rows if the filter can raise an error, as a division can. Skipping a row would hide
        // its error, so the query would fail or succeed depending on what is cached.
        if planned.conjuncts().any(|conjunct| !conjunct.is_hint() && conjunct.shape().can_fail()) {
            return None;
        }
        let bounds = self.reader.scanner.store.encoder.float_bounds(footer, unit.row_group, column, &self.reader.meter).await?;
        let first = if key.options.descending { bounds.greatest } else { bounds.least };
        let first = Float64Array::from(vec![(!bounds.has_nulls || !key.options.nulls_first).then_some(first)]);
        Some(key.encode(cast(&first, footer.field(column).data_type()).ok()?).ok()?.row(0).data().to_vec())
    }
}
