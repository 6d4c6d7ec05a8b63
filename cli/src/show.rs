//! Prints statistics, cluster state and object details in human-readable form.

use std::collections::BTreeMap;

use bytesize::ByteSize;
use flightcache::action::{ObjectInfo, StatementInfo, Stats};
use flightcache::health::SetAside;
use flightcache::text::printable;
use flightcache::{Result, SlotMap};
use flightcache_proto::zones::Zones;
use flightcache_proto::{Node, SLOT_COUNT};
use serde::Serialize;

use crate::table::table;
use crate::terminal::{count_with_noun, print_line};
use crate::{datasets, table_info};

/// Number of leading characters of a node's or statement's id that are shown where space is short.
const SHORT_ID_CHARS: usize = 8;

pub(crate) fn info(objects: &[ObjectInfo]) -> Result<()> {
    if let Some(summary) = objects.first().and_then(|object| object.table.as_deref()) {
        return print_line(&table_info::render(summary));
    }
    for object in objects {
        print_line(&format!(
            "{}\n{} in {} rows, {} row groups; {} resident; version {}",
            printable(&object.url),
            ByteSize(object.size_bytes),
            object.rows,
            object.row_groups.len(),
            ByteSize(object.resident_bytes),
            printable(object.version.as_deref().unwrap_or("none (never cached)"))
        ))?;
        let mut columns = table(&["column", "type", "compressed", "resident", "chunks"], 2);
        for column in &object.columns {
            let null = if column.nullable { "" } else { " not null" };
            columns.add_row(vec![
                printable(&column.name),
                format!("{}{null}", printable(&column.data_type)),
                ByteSize(column.compressed_bytes).to_string(),
                ByteSize(column.resident_bytes).to_string(),
                format!("{}/{}", column.resident_chunks, object.row_groups.len()),
            ]);
        }
        print_line(&columns.to_string())?;
        let mut groups = table(&["row group", "rows", "compressed", "uncompressed", "slot", "chunks"], 0);
        for (index, group) in object.row_groups.iter().enumerate() {
            groups.add_row(vec![
                index.to_string(),
                group.rows.to_string(),
                ByteSize(group.compressed_bytes).to_string(),
                ByteSize(group.uncompressed_bytes).to_string(),
                group.slot.to_string(),
                format!("{}/{}", group.resident_chunks, object.columns.len()),
            ]);
        }
        print_line(&format!("{groups}\n"))?;
    }
    for (reason, files) in objects.iter().flat_map(|object| &object.left_out) {
        print_line(&format!("left out: {files} ({})", printable(reason)))?;
    }
    Ok(())
}

pub(crate) fn statements(statements: &[StatementInfo], are_ended: bool) -> Result<()> {
    if statements.is_empty() {
        return print_line("no statement is under way");
    }
    let short = |id: &str| id.chars().take(SHORT_ID_CHARS).collect::<String>();
    let mut rows = table(&["id", if are_ended { "ended after" } else { "for" }, "caller", "node", "statement"], 5);
    for StatementInfo { id, node, caller, sql, running_ms } in statements {
        let running = format!("{:.1} s", *running_ms as f64 / 1e3);
        rows.add_row(vec![short(id), running, printable(caller), short(node), printable(sql)]);
    }
    print_line(&rows.to_string())
}

pub(crate) fn history(history: &flightcache_proto::action::History) -> Result<()> {
    let short = |id: &str| id.chars().take(SHORT_ID_CHARS).collect::<String>();
    let seconds = |us: u64| format!("{:.3} s", us as f64 / 1e6);
    let mut rows = table(&["id", "began, UTC", "took", "CPU", "from store", "user", "outcome", "request"], 8);
    for record in &history.requests {
        let began = chrono::DateTime::from_timestamp_millis(record.began_ms.cast_signed()).unwrap_or_default();
        let cost = |text: String| if record.is_concealed { "–".to_owned() } else { text };
        let costs = [cost(seconds(record.stats.cpu_us)), cost(ByteSize(record.stats.store_bytes).to_string())];
        let times = [short(&record.id), began.format("%F %T").to_string(), seconds(record.elapsed_us)];
        rows.add_row(
            times.into_iter().chain(costs).chain([&record.user, &record.outcome, &record.text].map(|text| printable(text))),
        );
    }
    print_line(&if history.requests.is_empty() { "no such request is on record".to_owned() } else { rows.to_string() })?;
    history
        .missing_nodes
        .iter()
        .try_for_each(|node| print_line(&printable(&format!("node {node} did not respond, so its requests are missing"))))
}

pub(crate) fn stats(stats: &Stats) -> Result<()> {
    let mut rows = table(&["figure", "value"], 1);
    for (name, value) in figures(stats) {
        rows.add_row(vec![name.to_owned(), value]);
    }
    print_line(&rows.to_string())?;
    datasets::print(stats.scratch.as_ref())
}

/// Prints the statistics of a cluster, with one column for each node and one for the totals.
pub(crate) fn cluster_stats(nodes: &[(Node, Result<Stats>)]) -> Result<()> {
    let answered = || nodes.iter().filter_map(|(node, stats)| Some((node, stats.as_ref().ok()?)));
    let all: Stats = answered().map(|(_, stats)| stats.clone()).sum();
    let short = |node: &Node| node.id.chars().take(SHORT_ID_CHARS).collect::<String>();
    let header: Vec<String> =
        std::iter::once("figure".to_owned()).chain(answered().map(|(node, _)| short(node))).chain(["all".to_owned()]).collect();
    let mut rows = table(&header.iter().map(String::as_str).collect::<Vec<_>>(), 1);
    let columns: Vec<_> = answered().map(|(_, stats)| figures(stats)).chain([figures(&all)]).collect();
    for (name, _) in figures(&all) {
        // Show a dash if a node lacks this statistic, for example because the node has no disk cache.
        let values = columns.iter().map(|column| column.iter().find(|(own, _)| *own == name).map_or("–", |(_, value)| value));
        rows.add_row(std::iter::once(name).chain(values));
    }
    print_line(&rows.to_string())?;
    datasets::print(answered().find_map(|(_, stats)| stats.scratch.as_ref()))?;
    for (node, error) in nodes.iter().filter_map(|(node, stats)| Some((node, stats.as_ref().err()?))) {
        print_line(&printable(&format!("{} at {}: {error}", node.id, location(node))))?;
    }
    Ok(())
}

/// A node's statistics, or the error that prevented fetching them.
#[derive(Serialize)]
pub(crate) struct NodeStats<'a> {
    node: &'a Node,
    stats: Option<&'a Stats>,
    error: Option<String>,
}

pub(crate) fn stats_by_node(nodes: &[(Node, Result<Stats>)]) -> Vec<NodeStats<'_>> {
    nodes
        .iter()
        .map(|(node, stats)| NodeStats { node, stats: stats.as_ref().ok(), error: stats.as_ref().err().map(ToString::to_string) })
        .collect()
}

pub(crate) fn percent(share: Option<f64>) -> String {
    share.map_or("–".to_owned(), |share| format!("{:.1} %", share * 100.0))
}

fn figures(stats: &Stats) -> Vec<(&'static str, String)> {
    let bytes = |bytes: u64| ByteSize(bytes).to_string();
    let bytes_in = |size_bytes: u64, count: u64, noun: &str| format!("{} in {}", bytes(size_bytes), count_with_noun(count, noun));
    let net = |requests: i64| format!("{requests} request{}", if requests.abs() == 1 { "" } else { "s" });
    let reused = [
        count_with_noun(stats.masks_reused, "mask"),
        count_with_noun(stats.states_reused, "state"),
        count_with_noun(stats.values_reused, "value"),
        count_with_noun(stats.answers_reused, "answer"),
    ];
    let index_uses = count_with_noun(stats.indexes_used, "time");
    let results = match stats.result_capacity_bytes {
        0 => "off".to_owned(),
        capacity => format!("{} of {}", bytes(stats.result_bytes), bytes(capacity)),
    };
    let listed = [
        stats.resident_encoded_bytes,
        stats.resident_parquet_bytes,
        stats.resident_arrow_bytes,
        stats.footer_bytes,
        stats.result_bytes,
    ];
    let mut figures = vec![
        ("server version", stats.version.clone()),
        ("instruction set", if stats.instruction_set.is_empty() { "–".to_owned() } else { stats.instruction_set.clone() }),
        ("uptime", format!("{} s", stats.uptime_s)),
        ("capacity", bytes(stats.capacity_bytes)),
        ("reserve", bytes(stats.reserve_bytes)),
        ("resident", bytes_in(stats.resident_bytes, stats.resident_chunks, "chunk")),
        ("encoded", bytes(stats.resident_encoded_bytes)),
        ("as Parquet", bytes(stats.resident_parquet_bytes)),
        ("as Arrow", bytes(stats.resident_arrow_bytes)),
        ("in flight", bytes(stats.in_flight_bytes)),
        ("evicted but streaming", bytes(stats.streaming_bytes)),
        ("footers", format!("{} in {}", bytes(stats.footer_bytes), stats.resident_footers)),
        ("metadata and plans", bytes(stats.resident_bytes.saturating_sub(listed.iter().sum()))),
        ("chunks hit", stats.chunks_hit.to_string()),
        ("chunks missed", format!("{} ({} joined a load)", stats.chunks_missed, stats.chunks_joined)),
        ("hit rate", percent(stats.savings.share(stats.store_bytes))),
        ("saved", format!("{}, and {} net", bytes(stats.savings.saved_bytes), net(stats.savings.net_saved_requests))),
        ("chunks encoded", stats.chunks_encoded.to_string()),
        ("evictions", stats.evictions.to_string()),
        ("store requests", stats.store_requests.to_string()),
        ("store bytes", bytes(stats.store_bytes)),
        ("from other servers", bytes_in(stats.pulled_bytes, stats.chunks_pulled, "chunk")),
        ("served", bytes_in(stats.served_bytes, stats.scans, "scan")),
        ("stale responses", stats.stale_responses.to_string()),
        ("results", results),
        ("reused", reused.join(", ")),
        ("indexes", format!("{}, used {index_uses}", bytes(stats.index_bytes))),
    ];
    if let Some(it) = stats.prefetch.filter(|it| it.scans + it.row_groups > 0) {
        let [scans, tables, checks] =
            [(it.scans, "scan"), (it.tables, "table"), (it.checks, "check")].map(|(count, noun)| count_with_noun(count, noun));
        figures.push(("remembered", format!("{scans} of {tables}, with {checks} for new files")));
        let read = bytes(it.store_bytes);
        let (row_groups, used) = (count_with_noun(it.row_groups, "row group"), it.used_row_groups);
        let verb = if used == 1 { "was" } else { "were" };
        figures.push(("prefetched", format!("{row_groups}, of which {used} {verb} used; {read} read")));
    }
    if stats.disk_capacity_bytes > 0 {
        let off = match stats.disk_directories_off {
            0 => String::new(),
            1 => ", 1 directory is off".to_owned(),
            count => format!(", {count} directories are off"),
        };
        let (used, capacity) = (bytes(stats.disk_bytes), bytes(stats.disk_capacity_bytes));
        figures.push(("on disk", format!("{used} of {capacity} in {}{off}", count_with_noun(stats.disk_records, "record"))));
        figures.push(("from disk", bytes_in(stats.disk_read_bytes, stats.chunks_from_disk, "chunk")));
        figures.push(("written to disk", bytes(stats.disk_written_bytes)));
    }
    if let Some(scratch) = &stats.scratch {
        figures.push(("scratch stored", format!("{} of {}", bytes(scratch.stored_bytes), bytes(scratch.capacity_bytes))));
        figures.push(("scratch data", bytes(scratch.data_bytes)));
        figures.push(("datasets", scratch.dataset_count.to_string()));
    }
    figures
}

pub(crate) fn slots(map: &SlotMap, has_ranges: bool) -> Result<()> {
    if !has_ranges {
        let ranges = count_with_noun(map.ranges().len() as u64, "range");
        let nodes = count_with_noun(map.nodes().len() as u64, "node");
        let text =
            format!("{SLOT_COUNT} slots in {ranges} on {nodes}, epoch {}; --ranges shows each, and its owners", map.epoch());
        print_line(&text)?;
        return nodes_table(&Zones::none(map.clone().into()), &BTreeMap::new(), &SetAside::new());
    }
    let mut rows = table(&["slots", "owner", "location"], 3);
    for range in map.ranges() {
        for &owner in &range.owners {
            let node = &map.nodes()[owner as usize];
            rows.add_row(vec![format!("{}–{}", range.start, range.end), node.id.clone(), location(node)]);
        }
    }
    print_line(&format!("epoch {}\n{rows}", map.epoch()))
}

pub(crate) fn nodes(zones: &Zones, left_to_move: &BTreeMap<String, u64>, set_aside: &SetAside) -> Result<()> {
    print_line(&format!("epoch {}", zones.all.epoch()))?;
    nodes_table(zones, left_to_move, set_aside)?;
    set_aside.iter().try_for_each(|(node, sickness)| print_line(&format!("node {node} {}", sickness.symptom())))
}

/// Prints a table of the nodes. The column "left to move" appears only while data is moving between nodes.
fn nodes_table(zones: &Zones, left_to_move: &BTreeMap<String, u64>, set_aside: &SetAside) -> Result<()> {
    let mut heads = vec!["node", "location", "state", "weight", "slots", "share"];
    heads.extend((!left_to_move.is_empty()).then_some("left to move"));
    let mut rows = table(&heads, 3);
    for (node, zone, owned) in zones.slots_owned() {
        let share = f64::from(owned.preferred) * 100.0 / f64::from(SLOT_COUNT);
        // If hash slots are replicated, show two counts as `preferred/total`: the slots for which the node is the primary
        // owner, and all slots that it owns.
        let slots =
            if owned.total == owned.preferred { owned.total.to_string() } else { format!("{}/{}", owned.preferred, owned.total) };
        let mut cells = vec![
            node.id.clone(),
            location(&node) + &zone.map_or_default(|zone| format!(" in {zone}")),
            if set_aside.contains_key(&node.id) { "set aside" } else { node.state.as_str() }.to_owned(),
            node.weight.to_string(),
            slots,
            format!("{share:.1} %"),
        ];
        cells.extend(left_to_move.get(&node.id).map(|&bytes| ByteSize(bytes).to_string()));
        rows.add_row(cells);
    }
    print_line(&rows.to_string())
}

/// A node, and how many slots it owns.
#[derive(Serialize)]
pub(crate) struct NodeSlots<'a> {
    #[serde(flatten)]
    node: Node,
    #[serde(skip_serializing_if = "Option::is_none")]
    zone: Option<&'a str>,
    slots_preferred: u32,
    slots_owned: u32,
    left_to_move_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    set_aside: Option<&'static str>,
}

pub(crate) fn slots_by_node<'a>(
    zones: &'a Zones,
    left_to_move: &BTreeMap<String, u64>,
    set_aside: &SetAside,
) -> Vec<NodeSlots<'a>> {
    let nodes = zones.slots_owned().into_iter();
    nodes
        .map(|(node, zone, owned)| {
            let left_to_move_bytes = left_to_move.get(&node.id).copied().unwrap_or(0);
            let set_aside = set_aside.get(&node.id).map(|sickness| sickness.as_str());
            NodeSlots { node, zone, slots_preferred: owned.preferred, slots_owned: owned.total, left_to_move_bytes, set_aside }
        })
        .collect()
}

fn location(node: &Node) -> String {
    node.uri.clone().unwrap_or_else(|| "this connection".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_count_of_one_takes_the_singular() {
        let names = ["resident", "served", "saved", "on disk"];
        for (count, endings) in [
            (1_u32, ["1 chunk", "1 scan", "1 request net", "1 record, 1 directory is off"]),
            (2, ["2 chunks", "2 scans", "2 requests net", "2 records, 2 directories are off"]),
        ] {
            let stats = Stats {
                resident_chunks: count.into(),
                scans: count.into(),
                disk_capacity_bytes: 1,
                disk_records: count.into(),
                disk_directories_off: count.into(),
                savings: flightcache::action::Savings::new(0, count.into(), 0.0),
                ..Stats::default()
            };
            let shown = BTreeMap::from_iter(figures(&stats));
            for (name, ending) in names.into_iter().zip(endings) {
                assert!(shown[name].ends_with(ending), "{name}: {}", shown[name]);
            }
        }
    }
}
