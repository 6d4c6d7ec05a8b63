//! The log: lines that a thread writes to standard error, so that no request waits for whoever reads them.
//!
//! ```text
//!  events --tracing-subscriber--> LogWriter --> tracing-appender's queue, which drops lines when full --> standard error
//! ```
//!
//! Tests: `ci/tests/test_log.py`.

use regex::{Captures, Regex};
use std::borrow::Cow;
use std::io::{self, Write};
use std::sync::LazyLock;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::IntCounter;
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::fmt::MakeWriter;

/// Maximum number of lines that wait to be written.
const MAX_LINES: usize = 4_096;
/// Maximum number of characters of a statement, filter, URL or error that a log line shows.
const MAX_EXCERPT_CHARS: usize = 1_000;
/// How long the end of the program may wait for the last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A writer that queues log lines for a background thread. It never blocks.
#[derive(Clone, Debug)]
pub struct LogWriter {
    queue: NonBlocking,
    dropped: Arc<Mutex<Option<IntCounter>>>,
    /// Whether the output shows escape sequences as colours, in which case the escape character is written unchanged.
    has_colours: bool,
}

impl LogWriter {
    /// Starts a thread that writes log lines to `output`, until [`finish`] gets the returned guard.
    pub fn new(output: impl Write + Send + 'static, has_colours: bool) -> (Self, WorkerGuard) {
        let (queue, guard) = NonBlockingBuilder::default().buffered_lines_limit(MAX_LINES).thread_name("log").finish(output);
        (Self { queue, dropped: Arc::default(), has_colours }, guard)
    }

    /// Counts dropped lines in `metric`, including the lines that were dropped before this call.
    pub fn count_dropped(&self, metric: IntCounter) {
        *self.dropped.lock() = Some(metric);
        self.update_metric();
    }

    fn update_metric(&self) {
        if let Some(metric) = &*self.dropped.lock() {
            metric.inc_by((self.queue.error_counter().dropped_lines() as u64).saturating_sub(metric.get()));
        }
    }
}

/// Waits at most one second for the queued lines to be written.
pub fn finish(guard: WorkerGuard) {
    // If the queue is full, the guard prints to standard output, which may be the same blocked pipe.
    let (done, is_done) = mpsc::channel::<()>();
    std::thread::spawn(move || drop((guard, done)));
    let _ = is_done.recv_timeout(FLUSH_TIMEOUT);
}

/// Each call of `write` must pass one whole event, as `tracing-subscriber` does.
impl Write for LogWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        self.queue.write_all(&on_one_line(event, self.has_colours))?;
        self.update_metric();
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogWriter {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        self.clone()
    }
}

/// Returns `event` as a single line, with all control characters escaped except the final newline.
fn on_one_line(event: &[u8], has_colours: bool) -> Vec<u8> {
    let text = event.strip_suffix(b"\n").unwrap_or(event);
    let mut line = Vec::with_capacity(event.len() + 1);
    for &byte in text {
        if byte.is_ascii_control() && !(has_colours && byte == 0x1b) {
            line.extend(byte.escape_ascii());
        } else {
            line.push(byte);
        }
    }
    line.push(b'\n');
    line
}

/// Truncates `text` to a length that suits a log line. Use this for text that comes from clients or files.
pub fn excerpt(text: &str) -> &str {
    text.char_indices().nth(MAX_EXCERPT_CHARS).map_or(text, |(end, _)| &text[..end])
}

/// Returns the beginning of a statement or a filter, with `?` for each constant and comment unless the log's level is `debug`.
/// Logs and spans have other readers than the data.
pub fn without_constants(sql: &str) -> Cow<'_, str> {
    // The first group is a name or a placeholder. An excerpt may end within a constant.
    static TOKENS: LazyLock<Regex> = LazyLock::new(|| {
        let constants = r"'[^']*'?|\$\w*\$.*|--[^\n]*|/\*.*?(?:\*/|$)|\.?[0-9][\w.]*";
        Regex::new(&format!(r#"(?s)[eE]'(?:\\.|''|[^'\\])*'?|("[^"]*"|\$[0-9]+|[^\W0-9]\w*)|{constants}"#)).expect("it is valid")
    });
    if tracing::enabled!(tracing::Level::DEBUG) {
        return excerpt(sql).into();
    }
    TOKENS.replace_all(excerpt(sql), |found: &Captures<'_>| found.get(1).map_or("?", |name| name.as_str()).to_owned())
}

/// Returns a statement or a URL with `***` for what looks like a token, a key, a signature or a password.
pub(super) fn without_secrets(text: &str) -> Cow<'_, str> {
    // Each alternative has one group, which is the text before the secret. An excerpt may end within a secret.
    static SECRETS: LazyLock<Regex> = LazyLock::new(|| {
        let name = r"(?:secret|password|token|credential|signature|(?:access|account|api|private)_?key)\w*|\bsig";
        let kinds = [
            &format!(r#"((?:{name})['"]?\s*(?:=>?|\s)\s*')(?:''|[^'])*"#),
            r"([?&][\w-]*(?:signature|sig|token|credential)=)[^&'\s]*",
            r"(\bpassword=)[^&;'\s]+",
            r"(//[^\s/:]*:)(?:[^\s/0-9][^\s']*|[^\s/]*)@",
            r"(\b)(?:fct_[\w-]{8,}|eyJ[\w-]{8,}\.[\w.-]*)",
        ];
        Regex::new(&format!("(?i){}", kinds.join("|")).replace(r"\b", r"(?-u:\b)")).expect("it is valid")
    });
    SECRETS.replace_all(text, |found: &Captures<'_>| {
        let before = found.iter().skip(1).flatten().next().map_or("", |before| before.as_str());
        format!("{before}***{}", if found[0].ends_with('@') { "@" } else { "" })
    })
}

/// Like [`without_constants`], for an error's message, which may also show a value in double quotes.
pub fn without_values(message: &str) -> String {
    if tracing::enabled!(tracing::Level::DEBUG) {
        return excerpt(message).to_owned();
    }
    // A value may contain quotes that are not escaped. Further lines repeat the input, as the error of a regular expression does.
    let line = message.lines().next().unwrap_or_default();
    let message = match (line.find(['"', '\'']), line.rfind(['"', '\''])) {
        (Some(first), Some(last)) if first < last && line.len() == message.len() => {
            [&line[..first], "?", &line[last + 1..]].concat()
        }
        (Some(first), _) => [&line[..first], "?"].concat(),
        _ => line.to_owned(),
    };
    without_constants(&message).into_owned()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    /// An output that accepts a line only when the test allows it.
    struct StalledOutput {
        go_on: Receiver<()>,
        written: Sender<Vec<u8>>,
    }

    impl Write for StalledOutput {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.go_on.recv().map_err(io::Error::other)?;
            self.written.send(bytes.to_vec()).map_err(io::Error::other)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn lines_that_nobody_takes_are_dropped_and_counted() {
        let ((go, go_on), (written, lines)) = (channel(), channel());
        let (mut log, _guard) = LogWriter::new(StalledOutput { go_on, written }, false);
        let sent = MAX_LINES + 100;
        for _ in 0..sent {
            log.write_all(b"a line\n").unwrap();
        }
        let metric = IntCounter::new("dropped", "lines").unwrap();
        log.count_dropped(metric.clone());
        // The writer thread may already have taken one line from the queue.
        assert!((99..=100).contains(&metric.get()), "{}", metric.get());
        log.write_all(b"one more\n").unwrap();
        for _ in 0..sent - 100 {
            go.send(()).unwrap();
            assert_eq!(lines.recv().unwrap(), b"a line\n");
        }
    }

    #[test]
    fn an_event_is_one_line() {
        assert_eq!(on_one_line(b"a\nb\r\x1b[2J\tc\n", false), b"a\\nb\\r\\x1b[2J\\tc\n");
        assert_eq!(on_one_line("\x1b[32mINFO\x1b[0m é\n".as_bytes(), true), "\x1b[32mINFO\x1b[0m é\n".as_bytes());
        assert_eq!(on_one_line(b"", false), b"\n");
        assert_eq!(excerpt(&"é".repeat(2_000)).chars().count(), 1_000);
        assert_eq!(excerpt("short"), "short");
    }

    #[test]
    fn only_secrets_are_redacted() {
        for (text, expected) in [
            ("OPTIONS ('aws.secret_access_key' 'it''s', a 'b')", "OPTIONS ('aws.secret_access_key' '***', a 'b')"),
            ("WHERE password = 'cut off", "WHERE password = '***"),
            ("FROM 's3://b/a?X-Amz-Signature=12&x=1'", "FROM 's3://b/a?X-Amz-Signature=***&x=1'"),
            ("'postgres://ann:p@s/s@host/db' 'host=a password=b'", "'postgres://ann:***@host/db' 'host=a password=***'"),
            ("SELECT 'fct_0123456789', 'eyJhbGciOiJI.e30.x'", "SELECT '***', '***'"),
        ] {
            assert_eq!(without_secrets(text), expected);
        }
        let harmless = "WHERE dept = 'Design' AND kind IN ('token', 'signal') AND design = 'a'";
        assert_eq!(without_secrets(harmless), harmless);
    }

    #[test]
    fn constants_are_left_out() {
        for (sql, expected) in [
            (
                r#"SELECT c1, "a 2" FROM t WHERE s = 'it''s' AND x > -1.5e3 OR y = $1"#,
                r#"SELECT c1, "a 2" FROM t WHERE s = ?? AND x > -? OR y = $1"#,
            ),
            (r"SELECT E'a\'b', /* it's */ 0x1F -- secret", "SELECT ?, ? ? ?"),
            ("SELECT $a$ it's $a$", "SELECT ?"),
            ("SELECT 'cut off", "SELECT ?"),
        ] {
            assert_eq!(without_constants(sql), expected);
        }
    }
}
