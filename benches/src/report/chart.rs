//! Draws a dashboard run as an SVG file of its own, for a README. It has a group of bars for each phase, and a bar for each engine.
//!
//! Each group has its own scale, because the phases differ by orders of magnitude. So each bar is labelled with its time.

use maud::html;

use super::units::number;
use super::{DashboardPhase, DashboardSide};

/// Sizes in pixels.
const WIDTH: usize = 720;
const MARGIN: usize = 16;
const LINE: usize = 24;
const BAR_START: usize = 230;
const MAX_BAR: f64 = 390.0;
/// The colours of the first engine's bars, and of the others.
const COLOURS: [&str; 2] = ["#0072b2", "#a9b0b8"];

/// Returns the SVG document. Each phase comes with the title of its group.
pub(crate) fn svg(groups: &[(String, &DashboardPhase)]) -> String {
    let mut height = MARGIN;
    let mut drawn = Vec::new();
    for (title, phase) in groups {
        let longest_ms = phase.sides.iter().map(DashboardSide::mean_ms).fold(f64::MIN_POSITIVE, f64::max);
        drawn.push(html! {
            g transform=(format!("translate(0 {height})")) {
                text x=(MARGIN) y="16" font-weight="bold" { (title) }
                @for (at, side) in phase.sides.iter().enumerate() {
                    @let top = (at + 1) * LINE;
                    @let length = (side.mean_ms() / longest_ms * MAX_BAR).ceil() as usize;
                    text x=(BAR_START - 8) y=(top + 14) text-anchor="end" { (side.name) }
                    rect x=(BAR_START) y=(top) width=(length) height="18" fill=(COLOURS[at.min(1)]) {}
                    text x=(BAR_START + length + 8) y=(top + 14) { (number(side.mean_ms() / 1e3)) " s" }
                }
            }
        });
        height += (phase.sides.len() + 1) * LINE + MARGIN;
    }
    let document = html! {
        svg xmlns="http://www.w3.org/2000/svg" width=(WIDTH) height=(height) viewBox=(format!("0 0 {WIDTH} {height}"))
            font-family="sans-serif" font-size="14" fill="#1b1f24" {
            rect width="100%" height="100%" fill="#ffffff" {}
            @for group in drawn { (group) }
        }
    };
    document.into_string() + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_are_proportional_and_names_stay_text() {
        let side = |name: &str, refreshes_ms| DashboardSide { name: name.into(), refreshes_ms, ..DashboardSide::default() };
        let phase =
            DashboardPhase { name: String::new(), sides: vec![side("<a>", vec![400.0, 600.0]), side("b", vec![1_000.0])] };
        let drawn = svg(&[("one & two".into(), &phase)]);
        for part in ["one &amp; two", "&lt;a&gt;", "width=\"195\"", ">0.50 s<", "width=\"390\"", ">1.00 s<"] {
            assert!(drawn.contains(part), "{part} in {drawn}");
        }
    }
}
