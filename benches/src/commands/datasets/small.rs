//! Measures how many small datasets can be written, read and deleted per second.

use std::time::Instant;

use flightcache::Client;
use futures::{StreamExt as _, TryStreamExt as _};

use super::cluster::{Cluster, Node};
use super::rows::{Rows, get};
use super::section::Section;
use super::{Options, Result};

const ROWS: u32 = 100;
/// The numbers of requests in flight at which the rates are measured.
const CONCURRENCY: [usize; 2] = [1, 8];

pub(super) async fn measure(options: &Options) -> Result<Section> {
    let rows = Rows::typical(ROWS)?;
    let alone = Node::start(options, &[]).await?;
    let cluster = Cluster::start(options, 3, &[]).await?;
    let mut sides: Vec<_> = options.destinations("small-#").into_iter().map(|(name, url)| (name, url, &alone.client)).collect();
    sides.push(("scratch on 3 nodes", "scratch://small-#".to_owned(), cluster.client()));
    let columns = [("puts/s", 0), ("first gets/s", 0), ("second gets/s", 0), ("deletes/s", 0)];
    let mut section = Section::new(format!("{} datasets of {ROWS} rows", options.small_datasets), &columns);
    for _ in 0..options.rounds {
        for (name, template, client) in &sides {
            let urls: Vec<String> =
                (0..options.small_datasets).map(|number| template.replace('#', &number.to_string())).collect();
            for concurrency in CONCURRENCY {
                section.record(&format!("{name}, {concurrency} in flight"), &round(client, &rows, &urls, concurrency).await?);
            }
        }
    }
    Ok(section)
}

async fn round(client: &Client, rows: &Rows, urls: &[String], concurrency: usize) -> Result<[f64; 4]> {
    let (puts, _) = rate(urls.iter().map(|url| rows.put(client, url, None)), concurrency).await?;
    let (first_gets, first) = rate(urls.iter().map(|url| get(client, url)), concurrency).await?;
    let (second_gets, second) = rate(urls.iter().map(|url| get(client, url)), concurrency).await?;
    let (deletes, _) = rate(urls.iter().map(|url| client.delete(url.as_str())), concurrency).await?;
    for batches in first.into_iter().chain(second) {
        rows.check(batches).await?;
    }
    Ok([puts, first_gets, second_gets, deletes])
}

/// Runs `requests`, `concurrency` at a time, and returns the requests per second and their results.
async fn rate<T, E>(
    requests: impl Iterator<Item = impl Future<Output = std::result::Result<T, E>>>,
    concurrency: usize,
) -> std::result::Result<(f64, Vec<T>), E> {
    let started = Instant::now();
    let results: Vec<T> = futures::stream::iter(requests).buffer_unordered(concurrency).try_collect().await?;
    Ok((results.len() as f64 / started.elapsed().as_secs_f64(), results))
}
