//! Reproduces the library bugs that this project works around. Each test fails once its bug is fixed upstream, and names the code
//! to delete.
//!
//! Sessions here are plain `DataFusion`, without any of our rules. Each workaround names its upstream issues in its module's
//! documentation.

mod expressions;
mod operators;
mod other_crates;
mod subqueries;

use std::sync::Arc;

use arrow::util::display::{ArrayFormatter, FormatOptions};
use datafusion::common::Result;
use datafusion::prelude::{SessionConfig, SessionContext};

use crate::Profile;

/// Runs a statement and returns its rows as sorted text, such as `1,NULL; 2,a`.
async fn rows(session: &SessionContext, sql: &str) -> Result<String> {
    let options = FormatOptions::new().with_null("NULL");
    let mut rows = Vec::new();
    for batch in session.sql(sql).await?.collect().await? {
        let columns = batch.columns().iter().map(|column| ArrayFormatter::try_new(column, &options));
        let columns = columns.collect::<Result<Vec<_>, _>>()?;
        let text = |row| columns.iter().map(|column| column.value(row).to_string()).collect::<Vec<_>>().join(",");
        rows.extend((0..batch.num_rows()).map(text));
    }
    rows.sort();
    Ok(rows.join("; "))
}

/// Asserts that corrections are still needed. Each case has a correction's name, a statement, and the expected [`rows`]. Plain
/// `DataFusion` must return different rows, fail or panic, and a corrected session must return the expected rows.
async fn assert_needed(tables: &[&str], cases: &[(&str, &'static str, &str)]) {
    let plain = SessionContext::new();
    for table in tables {
        rows(&plain, table).await.unwrap();
    }
    let mut corrected = crate::session(Profile::Filter, SessionConfig::new(), plain.runtime_env()).unwrap();
    corrected.register_catalog_list(Arc::clone(plain.state().catalog_list()));
    let corrected = SessionContext::from(corrected);
    let mut findings = Vec::new();
    for &(correction, sql, right) in cases {
        let plain = plain.clone();
        if matches!(datafusion::common::runtime::SpawnedTask::spawn(async move { rows(&plain, sql).await }).await, Ok(Ok(found)) if found == right)
        {
            findings.push(format!("DataFusion gets `{sql}` right. Delete {correction}."));
        }
        let found = rows(&corrected, sql).await.unwrap_or_else(|error| error.strip_backtrace());
        if found != right {
            findings.push(format!("`{sql}` gives `{found}`, not `{right}`."));
        }
    }
    assert!(findings.is_empty(), "{}", findings.join("\n"));
}
