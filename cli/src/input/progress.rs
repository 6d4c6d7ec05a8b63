//! The progress bar of a put. It is drawn on standard error, if that is a terminal.

use std::fs::File;
use std::io::{Read, Seek as _};
use std::time::Duration;

use flightcache::Result;
use indicatif::{ProgressBar, ProgressStyle};

use super::unreadable;
use crate::terminal::print_note;

/// The progress bar of `flightcache put`. Clones share the same bar.
#[derive(Clone)]
pub(crate) struct Progress(ProgressBar);

impl Progress {
    pub(crate) fn new() -> Self {
        Self(ProgressBar::no_length())
    }

    pub(crate) fn finish(&self) {
        self.0.finish_and_clear();
    }

    /// Resets the bar for a new step with `total` units of work. If `total` is `None`, it shows a spinner and a byte count.
    pub(super) fn step(&self, name: &'static str, total: Option<u64>) -> ProgressBar {
        let template =
            if total.is_some() { "{bar:40} {percent} %  {msg}  {elapsed}" } else { "{spinner} {bytes}  {msg}  {elapsed}" };
        if let Ok(style) = ProgressStyle::with_template(template) {
            self.0.set_style(style);
        }
        self.0.set_length(total.unwrap_or(0));
        self.0.set_position(0);
        self.0.set_message(name);
        self.0.enable_steady_tick(Duration::from_millis(200));
        self.0.clone()
    }

    /// Rewinds `file`, and returns a reader that reports its progress as a new step. All such readers share the file's position,
    /// so only the latest one may be used.
    pub(super) fn pass(&self, name: &'static str, mut file: &File) -> Result<Box<dyn Read + Send>> {
        file.rewind().map_err(unreadable)?;
        let bar = self.step(name, Some(file.metadata().map_err(unreadable)?.len()));
        Ok(Box::new(bar.wrap_read(file.try_clone().map_err(unreadable)?)))
    }

    pub(super) fn warn(&self, text: &str) {
        self.0.suspend(|| print_note(&format!("warning: {text}")));
    }
}
