//! Writes the report of a run, as JSON and as an HTML page.

use std::fs::OpenOptions;
use std::path::PathBuf;

use clap::Args;
use comfy_table::{CellAlignment, Row, Table};

use crate::report::Report;

/// The files to which a benchmark writes its report, in addition to printing it.
#[derive(Args, Clone, Debug, Default)]
pub struct Output {
    /// Write the results to this file, as JSON.
    #[arg(long)]
    pub json: Option<PathBuf>,
    /// Write a page with tables and plots to this file.
    #[arg(long)]
    pub html: Option<PathBuf>,
}

impl Output {
    /// Creates the output files if they do not exist, so that an unwritable path fails the run before anything is measured.
    /// Existing files keep their content until the new report is written.
    pub fn create(&self) -> Result<(), Box<dyn std::error::Error>> {
        for path in [&self.json, &self.html].into_iter().flatten() {
            let created = OpenOptions::new().create(true).append(true).open(path);
            created.map_err(|error| format!("cannot write to {}: {error}", path.display()))?;
        }
        Ok(())
    }

    /// Writes the report to the requested JSON and HTML files, without printing anything.
    pub fn write_quietly(&self, report: &Report) -> Result<(), Box<dyn std::error::Error>> {
        if let Some(path) = &self.json {
            std::fs::write(path, serde_json::to_vec_pretty(report)?)?;
        }
        if let Some(path) = &self.html {
            std::fs::write(path, report.to_html()?)?;
        }
        Ok(())
    }

    /// Writes the report to the requested JSON and HTML files, and prints their paths.
    pub fn write(&self, report: &Report) -> Result<(), Box<dyn std::error::Error>> {
        self.write_quietly(report)?;
        if let Some(path) = &self.json {
            println!("figures: {}", path.display());
        }
        if let Some(path) = &self.html {
            println!("report: {}", std::path::absolute(path)?.display());
        }
        Ok(())
    }
}

/// Returns a report that has this run's time, command line and machine, but no measurements yet.
pub fn report(title: &str) -> Report {
    Report {
        title: title.to_owned(),
        generated_at: humantime::format_rfc3339_seconds(std::time::SystemTime::now()).to_string(),
        command: command(),
        machine: machine(),
        ..Report::default()
    }
}

/// Returns a note that lists the version of each compared engine. An engine without a version is built into this program.
pub(crate) fn versions<'a>(sides: impl Iterator<Item = (&'a str, Option<&'a str>)>) -> String {
    let own = format!("This program: Flightcache {}, DataFusion {}.", env!("CARGO_PKG_VERSION"), datafusion::DATAFUSION_VERSION);
    let others = sides.filter_map(|(name, version)| Some(format!("{name}: {}.", version?)));
    std::iter::once(own).chain(others).collect::<Vec<_>>().join(" ")
}

/// Returns an empty, right-aligned table for the terminal, with the given column headings.
pub(crate) fn table(header: impl Iterator<Item = String>) -> Table {
    labelled_table(header, 0)
}

/// Like [`table`], but the first `labels` columns are left-aligned.
pub(crate) fn labelled_table(header: impl Into<Row>, labels: usize) -> Table {
    let mut table = Table::new();
    table.load_style(comfy_table::presets::UTF8_HORIZONTAL_ONLY);
    table.set_header(header);
    table.column_iter_mut().skip(labels).for_each(|column| column.set_cell_alignment(CellAlignment::Right));
    table
}

/// Like [`labelled_table`], but with a frame, and without lines between the rows.
pub(crate) fn framed_table(header: impl Into<Row>, labels: usize) -> Table {
    let mut table = labelled_table(header, labels);
    table.load_style(comfy_table::presets::UTF8_BORDERS_ONLY);
    table
}

fn command() -> String {
    let words = std::env::args().skip(1).map(|word| if word.contains([' ', '\'', '*']) { format!("'{word}'") } else { word });
    format!("flightcache-bench {}", words.collect::<Vec<_>>().join(" "))
}

fn machine() -> String {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let line = |path: &str, key: &str| {
        let text = std::fs::read_to_string(path).ok()?;
        let line = text.lines().find(|line| line.starts_with(key))?;
        Some(line.split_once(':')?.1.trim().to_owned())
    };
    let model = line("/proc/cpuinfo", "model name").unwrap_or_else(|| std::env::consts::ARCH.to_owned());
    let memory = line("/proc/meminfo", "MemTotal")
        .and_then(|text| text.trim_end_matches(" kB").parse::<u64>().ok())
        .map_or(String::new(), |kib| format!(", {} of memory", bytesize::ByteSize::kib(kib)));
    format!("{cores} cores ({model}){memory}, {}", std::env::consts::OS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_that_cannot_be_written_is_told_before_anything_is() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| Some(directory.path().join(name));
        std::fs::write(directory.path().join("old.json"), "old").unwrap();
        Output { json: path("old.json"), html: path("new.html") }.create().unwrap();
        assert_eq!(std::fs::read(directory.path().join("old.json")).unwrap(), b"old");
        assert!(directory.path().join("new.html").is_file());
        let error = Output { json: None, html: path("none/new.html") }.create().unwrap_err().to_string();
        assert!(error.starts_with("cannot write to ") && error.contains("none/new.html"), "{error}");
    }
}
