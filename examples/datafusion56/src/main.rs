//! Queries a cached table from DataFusion 56, whose version of Arrow is not the client's. The table's name is `t`.
//!
//! ```sh
//! cargo run --manifest-path examples/datafusion56/Cargo.toml -- grpc://127.0.0.1:50051 s3://lake/trips/ "SELECT count(*) FROM t"
//! ```
//!
//! To use the table provider in your program, copy `table.rs` and `filter.rs`.

mod filter;
mod table;

use std::sync::Arc;

use datafusion::prelude::SessionContext;

use crate::table::CachedTable;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [location, url, statements @ ..] = &arguments[..] else {
        return Err("the arguments are SERVER TABLE STATEMENT...".into());
    };
    let cache = flightcache::Client::connect(location).await?;
    let ctx = SessionContext::new();
    ctx.register_table("t", Arc::new(CachedTable::open(&cache, url).await?))?;
    for statement in statements {
        ctx.sql(statement).await?.show().await?;
        println!();
    }
    Ok(())
}
