//! The line on standard error that shows how long a statement or scan has run.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use crate::terminal::count_with_noun;

/// Delay before the progress line first appears, so that fast statements show none.
const FIRST_DRAW: Duration = Duration::from_millis(500);
const BETWEEN_DRAWS: Duration = Duration::from_millis(100);

/// The progress line of a running statement. Dropping it erases the line, also after an error or Ctrl-C.
///
/// An `indicatif` bar would be left on the screen: it fills the whole line, so the echo of Ctrl-C moves the cursor to the next
/// line.
pub(crate) struct Progress {
    started: Instant,
    /// When to redraw the progress line, or `None` if it is disabled.
    next_draw: Option<Instant>,
    is_drawn: bool,
    shares_terminal: bool,
    rows: u64,
}

impl Progress {
    pub(crate) fn start(is_wanted: bool, shares_terminal: bool) -> Self {
        let started = Instant::now();
        let is_shown = is_wanted && io::stderr().is_terminal() && std::env::var_os("TERM").is_none_or(|name| name != "dumb");
        Self { started, next_draw: is_shown.then_some(started + FIRST_DRAW), is_drawn: false, shares_terminal, rows: 0 }
    }

    /// Awaits `work`, and redraws the progress line periodically in the meantime.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        while let Some(next_draw) = self.next_draw {
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(next_draw.into()) => {}
                done = &mut work => return done,
            }
            let rows = if self.rows > 0 { format!(", {}", count_with_noun(self.rows, "row")) } else { String::new() };
            drop(write!(io::stderr(), "\rrunning for {:.1} s{rows}\x1b[K", self.started.elapsed().as_secs_f64()));
            self.is_drawn = true;
            self.next_draw = Some(Instant::now() + BETWEEN_DRAWS);
        }
        work.await
    }

    /// Adds a batch's rows to the count, where `None` means the end of the result. It erases the progress line if rows or final
    /// messages are about to be printed to the terminal.
    pub(crate) fn count(&mut self, rows: Option<usize>) {
        self.rows += rows.unwrap_or(0) as u64;
        if rows.is_none() || self.shares_terminal {
            self.erase();
        }
    }

    pub(crate) fn erase(&mut self) {
        if std::mem::take(&mut self.is_drawn) {
            drop(write!(io::stderr(), "\r\x1b[K"));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.erase();
    }
}
