//! Wraps plots in HTML figures, each with a title, an HTML legend, and a text description for screen readers.

use maud::{Html, html};

use super::ReportError;
use super::plot::{BarPlot, LinePlot, line_property, part_property};

/// A rendered fragment of the page, or the error from drawing one of its plots.
pub(super) type Rendered = Result<Html, ReportError>;

pub(super) fn lines(plot: &LinePlot) -> Rendered {
    let legend = html! {
        @for line in &plot.lines {
            li {
                svg.key viewBox="0 0 72 20" aria-hidden="true" {
                    line x1="0" y1="10" x2="72" y2="10" stroke-width="5" stroke=(line_property(line.style)) {}
                }
                (line.name)
            }
        }
    };
    Ok(figure(&plot.title, &legend, &plot.description(), plot.svg()?))
}

pub(super) fn bars(plot: &BarPlot) -> Rendered {
    let legend = html! {
        @for (index, part) in plot.parts.iter().enumerate() {
            li {
                svg.key viewBox="0 0 36 20" aria-hidden="true" {
                    rect x="2" y="2" width="32" height="16" fill=(part_property(index)) {}
                }
                (part)
            }
        }
    };
    Ok(figure(&plot.title, &legend, &plot.description(), plot.svg()?))
}

fn figure(title: &str, legend: &Html, description: &str, svg: Option<String>) -> Html {
    html! {
        figure {
            figcaption { (title) }
            @if let Some(svg) = svg {
                ul.legend { (legend) }
                div.plot role="img" aria-label=(description) { (Html::from_already_escaped(svg)) }
            } @else {
                p.muted { "Nothing to plot." }
            }
        }
    }
}
