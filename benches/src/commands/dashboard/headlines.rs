//! Builds the summary sentences of a run, which give the speed ratios between the compared engines (*sides*).

use super::clicks::{SERIES, STAGES};
use super::panels::PanelKind;
use super::phases::{NOTHING_REPEATS, ONE_VIEWER};
use super::side::{Side, SideKind};
use crate::report::{Dashboard, DashboardPhase, DashboardSide};

fn figures<'a>(phase: &'a DashboardPhase, side: &Side) -> Option<&'a DashboardSide> {
    phase.sides.iter().find(|figures| figures.name == side.name)
}

/// Returns the report's summary sentences for dashboard refreshes. They compare each server with the other engines for a single
/// viewer, and state the overhead of result caching.
pub(super) fn of_refreshes(dashboard: &Dashboard, sides: &[Side]) -> Vec<String> {
    let phase = |name: &str| dashboard.phases.iter().find(|phase| phase.name == name);
    let against_peer = |ours: &Side, peer: &Side| {
        let kind = PanelKind::Aggregates.name();
        let sum_ms = |side, kind| dashboard.sum_ms(figures(phase(ONE_VIEWER)?, side)?, kind);
        Some(format!(
            "1 viewer, {}: {kind} refresh {:.2} times as fast as with {}, and all panels {:.2} times.",
            ours.name,
            sum_ms(peer, Some(kind))? / sum_ms(ours, Some(kind))?,
            peer.name,
            sum_ms(peer, None)? / sum_ms(ours, None)?,
        ))
    };
    let cost = |on: &Side| {
        let off =
            sides.iter().find(|side| side.kind == SideKind::ReuseOff && side.program == on.program && side.nodes == on.nodes)?;
        let with = figures(phase(NOTHING_REPEATS)?, on)?;
        let without = figures(phase(NOTHING_REPEATS)?, off)?;
        Some(format!(
            "When nothing repeats, {} takes {:+.1} % of the time and {:+.1} % of the CPU time of reuse off.",
            on.name,
            (dashboard.sum_ms(with, None)? / dashboard.sum_ms(without, None)? - 1.0) * 100.0,
            (with.cpu_ms / without.cpu_ms - 1.0) * 100.0,
        ))
    };
    let mut lines = Vec::new();
    for ours in sides.iter().filter(|side| side.is_server()) {
        lines.extend(sides.iter().filter(|side| side.is_peer()).filter_map(|peer| against_peer(ours, peer)));
    }
    lines.extend(sides.iter().filter(|side| side.kind == SideKind::ReuseOn).filter_map(cost));
    lines
}

/// Returns the report's summary sentences for each sequence of dashboard clicks. The first server binary, with result caching
/// on, is compared with the other engines, with itself without result caching, and with the other server binaries.
pub(super) fn of_clicks(clicks: &Dashboard, sides: &[Side]) -> Vec<String> {
    let Some(first) = sides.iter().find(|side| side.is_server()) else { return Vec::new() };
    let reuses = |side: &&Side| side.program == first.program && matches!(side.kind, SideKind::ReuseOn | SideKind::WarmRule);
    let mut lines = Vec::new();
    for ((series, _), stages) in SERIES.iter().zip(clicks.phases.chunks(STAGES.len())) {
        let against = |ours: &Side, other: &Side| {
            let ratio =
                |stage: usize| Some(figures(&stages[stage], ours)?.median_ms() / figures(&stages[stage], other)?.median_ms());
            Some(format!(
                "Clicks on {series}, {}: from the third, {:.2} times as fast as with {}. The first takes {:.2} times \
                 as long, and the second {:.2} times.",
                ours.name,
                ratio(2)?.recip(),
                other.name,
                ratio(0)?,
                ratio(1)?,
            ))
        };
        for ours in sides.iter().filter(reuses) {
            let is_compared = |other: &&Side| match (other.is_server(), other.program == ours.program) {
                (false, _) => other.is_peer(),
                (true, true) => other.kind == SideKind::ReuseOff,
                (true, false) => other.kind == ours.kind,
            };
            lines.extend(sides.iter().filter(is_compared).filter_map(|other| against(ours, other)));
        }
    }
    lines
}
