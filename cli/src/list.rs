//! `flightcache ls`.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, StringArray, TimestampMillisecondArray, UInt64Array};
use arrow::temporal_conversions::timestamp_ms_to_datetime;
use bytesize::ByteSize;
use flightcache::listing::ListEntry;
use flightcache::text::printable;
use flightcache::{Client, Result};
use futures::{StreamExt as _, TryStreamExt as _};

use crate::formats::failed;
use crate::output::{self, Target};
use crate::rows::Rows;
use crate::terminal::{print_json, print_line};

pub(crate) async fn run(client: &Client, url: Option<&str>, target: &Target) -> Result<()> {
    let mut pages = client.ls(url).await?;
    if !target.is_shown() {
        let batches = pages.map(|page| batch(&page?)).boxed();
        return output::put(Rows::Listed(batch(&[])?.schema(), batches), target, false).await;
    }
    // Lines, as a table would wait for the last page, and wrap the URLs that are to be copied.
    while let Some(page) = pages.try_next().await? {
        page.iter().try_for_each(|entry| print_line(&line(entry)))?;
    }
    Ok(())
}

pub(crate) async fn as_json(client: &Client, url: Option<&str>) -> Result<()> {
    print_json(&client.ls(url).await?.try_concat().await?)
}

fn line(entry: &ListEntry) -> String {
    let size = entry.size_bytes.map(|bytes| ByteSize(bytes).to_string()).unwrap_or_default();
    let modified = entry.modified_ms.and_then(timestamp_ms_to_datetime);
    let modified = modified.map(|at| at.format("%Y-%m-%d %H:%M:%SZ").to_string()).unwrap_or_default();
    let location = entry.location.as_ref().map(|location| format!(" -> {location}")).unwrap_or_default();
    printable(&format!("{:<6}  {size:>10}  {modified:<20}  {}{location}", entry.kind.as_str(), entry.name))
}

fn batch(entries: &[ListEntry]) -> Result<RecordBatch> {
    let modified: TimestampMillisecondArray = entries.iter().map(|entry| entry.modified_ms).collect();
    let columns: [(&str, ArrayRef, bool); 5] = [
        ("kind", Arc::new(StringArray::from_iter_values(entries.iter().map(|entry| entry.kind.as_str()))), false),
        ("name", Arc::new(StringArray::from_iter_values(entries.iter().map(|entry| &entry.name))), false),
        ("size_bytes", Arc::new(entries.iter().map(|entry| entry.size_bytes).collect::<UInt64Array>()), true),
        ("modified", Arc::new(modified.with_timezone_utc()), true),
        ("location", Arc::new(entries.iter().map(|entry| entry.location.as_deref()).collect::<StringArray>()), true),
    ];
    RecordBatch::try_from_iter_with_nullable(columns).map_err(failed)
}
