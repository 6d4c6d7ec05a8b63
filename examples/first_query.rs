//! Runs a first scan and a first query on the tables that the quickstart serves.
//!
//! ```sh
//! cargo example first_query grpc://127.0.0.1:50051
//! ```

use flightcache::arrow::util::pretty::print_batches;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let server = std::env::args().nth(1).ok_or("which server?")?;
    let cache = flightcache::Client::connect(&server).await?;
    let parts = cache.scan("s3://lake/part.parquet").columns(["p_name"]).filter("p_partkey < 5").send().await?.collect().await?;
    let tax = cache.sql("SELECT avg(l_tax) FROM lineitem").await?.collect().await?;
    print_batches(&parts)?;
    print_batches(&tax)?;
    Ok(())
}
