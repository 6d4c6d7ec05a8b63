//! Implements `flightcache ls`.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, StringArray, TimestampMillisecondArray, UInt64Array};
use arrow::compute::cast;
use arrow::datatypes::DataType;
use arrow::temporal_conversions::timestamp_ms_to_datetime;
use bytesize::ByteSize;
use flightcache::listing::ListEntry;
use flightcache::text::printable;
use flightcache::write::{DatasetInfo, SCRATCH_ROOT};
use flightcache::{Client, Result};
use futures::{StreamExt as _, TryStreamExt as _};

use crate::formats::failed;
use crate::output::{self, Format, Presentation, Target};
use crate::rows::Rows;
use crate::terminal::{print_json, print_line};

pub(crate) async fn run(client: &Client, url: Option<&str>, target: &Target) -> Result<()> {
    let mut pages = client.ls(url).await?;
    if !target.is_shown() {
        let first = pages.try_next().await?.unwrap_or_default();
        let has_datasets =
            url.is_some_and(|url| url.starts_with(SCRATCH_ROOT) || first.iter().any(|entry| entry.dataset.is_some()));
        // JSON has an unsigned 64-bit integer as a string, and a signed one as a number.
        let is_signed = target.format == Format::Json;
        let batches =
            futures::stream::iter([Ok(first)]).chain(pages).map(move |page| batch(&page?, has_datasets, is_signed)).boxed();
        return output::put(Rows::Listed(batch(&[], has_datasets, is_signed)?.schema(), batches), target, Presentation::AllRows)
            .await;
    }
    // Print plain lines. A table would have to wait for the last page, and would wrap URLs that users want to copy.
    while let Some(page) = pages.try_next().await? {
        page.iter().try_for_each(|entry| print_line(&line(entry)))?;
    }
    Ok(())
}

pub(crate) async fn as_json(client: &Client, url: Option<&str>) -> Result<()> {
    print_json(&client.ls(url).await?.try_concat().await?)
}

/// Formats milliseconds since the Unix epoch as a readable UTC time.
pub(crate) fn time(at_ms: i64) -> String {
    timestamp_ms_to_datetime(at_ms).map_or_default(|at| at.format("%Y-%m-%d %H:%M:%SZ").to_string())
}

fn line(entry: &ListEntry) -> String {
    let size = entry.size_bytes.map_or_default(|bytes| ByteSize(bytes).to_string());
    let modified = entry.modified_ms.map_or_default(time);
    let location = entry.location.as_ref().map_or_default(|location| format!(" -> {location}"));
    let dataset = entry.dataset.as_ref().map(|DatasetInfo { owner, redundancy, expires_ms, health, .. }| {
        format!("  {}, redundancy {redundancy}, expires {}, owner {owner}", health.as_str(), time(*expires_ms as i64))
    });
    let dataset = dataset.unwrap_or_default();
    printable(&format!("{:<7} {size:>10}  {modified:<20}  {}{location}{dataset}", entry.kind.as_str(), entry.name))
}

fn batch(entries: &[ListEntry], has_datasets: bool, is_signed: bool) -> Result<RecordBatch> {
    let modified: TimestampMillisecondArray = entries.iter().map(|entry| entry.modified_ms).collect();
    let columns: [(&str, ArrayRef, bool); 5] = [
        ("kind", Arc::new(StringArray::from_iter_values(entries.iter().map(|entry| entry.kind.as_str()))), false),
        ("name", Arc::new(StringArray::from_iter_values(entries.iter().map(|entry| &entry.name))), false),
        ("size_bytes", Arc::new(entries.iter().map(|entry| entry.size_bytes).collect::<UInt64Array>()), true),
        ("modified", Arc::new(modified.with_timezone_utc()), true),
        ("location", Arc::new(entries.iter().map(|entry| entry.location.as_deref()).collect::<StringArray>()), true),
    ];
    let of_datasets = has_datasets.then(|| dataset_columns(entries)).into_iter().flatten();
    let mut columns: Vec<_> = columns.into_iter().chain(of_datasets).collect();
    for (_, array, _) in columns.iter_mut().filter(|(_, array, _)| is_signed && array.data_type().is_unsigned_integer()) {
        *array = cast(array, &DataType::Int64).map_err(failed)?;
    }
    RecordBatch::try_from_iter_with_nullable(columns).map_err(failed)
}

fn dataset_columns(entries: &[ListEntry]) -> [(&'static str, ArrayRef, bool); 6] {
    let datasets = || entries.iter().map(|entry| entry.dataset.as_ref());
    let texts = |of: fn(&DatasetInfo) -> String| datasets().map(|dataset| dataset.map(of)).collect::<StringArray>();
    let numbers = |of: fn(&DatasetInfo) -> u64| datasets().map(|dataset| dataset.map(of)).collect::<UInt64Array>();
    let expires: TimestampMillisecondArray = datasets().map(|dataset| Some(dataset?.expires_ms as i64)).collect();
    [
        ("owner", Arc::new(texts(|dataset| dataset.owner.clone())), true),
        ("rows", Arc::new(numbers(|dataset| dataset.rows)), true),
        ("stored_bytes", Arc::new(numbers(|dataset| dataset.stored_bytes)), true),
        ("redundancy", Arc::new(texts(|dataset| dataset.redundancy.to_string())), true),
        ("expires", Arc::new(expires.with_timezone_utc()), true),
        ("health", Arc::new(texts(|dataset| dataset.health.as_str().to_owned())), true),
    ]
}
