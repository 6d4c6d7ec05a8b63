//! Implements `flightcache warm`, which loads data into the cache once, or manages the rules that keep tables cached.

use std::time::Duration;

use bytesize::ByteSize;
use clap::Args;
use flightcache::action::{WarmRule, WarmRuleStatus};
use flightcache::text::printable;
use flightcache::{Client, Error, Result, ScanRequest};
use futures::StreamExt as _;
use indicatif::{ProgressBar, ProgressStyle};

use crate::ScanArgs;
use crate::table::table;
use crate::terminal::{print_json, print_line};

#[derive(Args)]
#[command(mut_arg("url", |url| url.required(false).default_value("").hide_default_value(true).required_unless_present("list")))]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
pub(crate) struct WarmArgs {
    #[command(flatten)]
    pub(crate) scan: ScanArgs,
    /// Create a rule that keeps the table cached as it changes. If a rule was already created under the same name, it is
    /// replaced.
    #[arg(long, conflicts_with = "limit", group = "rules")]
    follow: bool,
    /// Protect the data that the rule loads from eviction.
    #[arg(long, requires = "follow", conflicts_with_all = ["list", "unfollow"])]
    pin: bool,
    /// How often to check the table for changes [default: 30s].
    #[arg(long, requires = "follow", conflicts_with_all = ["list", "unfollow"], value_name = "DURATION", value_parser = WarmRule::parse_every)]
    every: Option<Duration>,
    /// The rule's name [default: the URL argument].
    #[arg(long, requires = "follow", conflicts_with_all = ["list", "unfollow"])]
    name: Option<String>,
    /// Remove a rule that --follow created, and unpin its data. Give the rule's name in place of the URL.
    #[arg(long, conflicts_with_all = ["columns", "filter", "limit"], group = "rules")]
    unfollow: bool,
    /// List the warm rules. For each rule, show how much of its table is cached, how far the cache lags behind the table, and any
    /// error.
    #[arg(long, conflicts_with_all = ["url", "columns", "filter", "limit", "version", "timestamp"], group = "rules")]
    list: bool,
    /// Print rules as JSON.
    #[arg(long, requires = "rules")]
    json: bool,
}

pub(crate) async fn run(client: &Client, args: WarmArgs) -> Result<()> {
    let request = args.scan.request();
    if args.list {
        let rules = client.warm_rules().await?;
        return if args.json { print_json(&rules) } else { print_rules(&rules) };
    }
    if args.unfollow {
        let rule = client.unfollow(&request.url).await?;
        return if args.json {
            print_json(&rule)
        } else {
            print_line(&format!("removed the warm rule {}", printable(&rule.name)))
        };
    }
    if !args.follow {
        return load_once(client, request).await;
    }
    let mut rule = WarmRule { columns: request.columns, filter: request.filter, pin: args.pin, ..WarmRule::new(request.url) };
    rule.name = args.name.unwrap_or_default();
    rule.every = args.every.unwrap_or(rule.every);
    let status = client.follow(rule).await?;
    if args.json {
        return print_json(&status);
    }
    print_line(&format!("created the warm rule {}; `flightcache warm --list` shows its progress", printable(&status.rule.name)))
}

fn print_rules(rules: &[WarmRuleStatus]) -> Result<()> {
    if rules.is_empty() {
        return print_line("no warm rules");
    }
    let mut rows = table(&["rule", "state", "behind", "wanted", "in memory", "pinned", "on disk", "to load", "no room"], 2);
    for WarmRuleStatus { rule, state, figures: of, .. } in rules {
        let behind = of.behind_ms.map_or_else(|| "-".to_owned(), |ms| format!("{:.1} s", ms as f64 / 1e3));
        let sizes = [of.wanted_bytes, of.resident_bytes, of.pinned_bytes, of.disk_bytes, of.pending_bytes, of.unfit_bytes];
        let sizes = sizes.map(|bytes| ByteSize(bytes).to_string());
        rows.add_row([printable(&rule.name), printable(state), behind].into_iter().chain(sizes).collect::<Vec<_>>());
    }
    print_line(&rows.to_string())?;
    for WarmRuleStatus { rule, figures, .. } in rules {
        if let Some(error) = &figures.error {
            print_line(&format!("{}: {}", printable(&rule.name), printable(error)))?;
        }
    }
    Ok(())
}

async fn load_once(client: &Client, request: ScanRequest) -> Result<()> {
    let bar = ProgressBar::new(0);
    if let Ok(style) = ProgressStyle::with_template("{bar:40} {pos}/{len} row groups  {msg}  {elapsed}") {
        bar.set_style(style);
    }
    let mut last = None;
    let mut progress = Box::pin(client.warm(&request).await?);
    while let Some(step) = progress.next().await {
        let step = step?;
        bar.set_length(step.row_groups_total);
        bar.set_position(step.row_groups_done);
        bar.set_message(ByteSize(step.store_bytes).to_string());
        last = Some(step);
    }
    bar.finish_and_clear();
    let done = last.ok_or_else(|| Error::internal("the server sent no response to the warm request"))?;
    print_line(&format!(
        "{} row groups: {} chunks were resident, {} loaded ({} read)",
        done.row_groups_done,
        done.chunks_hit,
        done.chunks_missed,
        ByteSize(done.store_bytes)
    ))
}
