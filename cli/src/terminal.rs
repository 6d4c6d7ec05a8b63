//! Standard output and standard error. Text for people is always made printable; data stays exact unless a terminal gets it.

use std::io::{self, IsTerminal as _, Write};

use flightcache::text::{printable_lines, push_escaped};
use flightcache::{Error, Result};

/// Prints text for people. Of its control characters only line feeds stay, so a name or a value in it needs `printable` besides.
pub(crate) fn print_line(text: &str) -> Result<()> {
    print_exact(&printable_lines(text))
}

/// Prints text that this program made by itself.
pub(crate) fn print_exact(text: &str) -> Result<()> {
    finish(writeln!(Pipe(io::stdout()), "{text}"))
}

pub(crate) fn print_json(value: &impl serde::Serialize) -> Result<()> {
    let json = serde_json::to_string_pretty(value).map_err(|e| Error::internal(e.to_string()))?;
    let mut out = data_writer(io::stdout(), io::stdout().is_terminal());
    finish(writeln!(out, "{json}").and_then(|()| out.flush()))
}

pub(crate) fn print_error(error: &Error) {
    print_note(&format!("error: {}", error.message.trim_end()));
}

/// Prints to standard error, as [`print_line`] does to standard output.
pub(crate) fn print_note(text: &str) {
    eprintln!("{}", printable_lines(text));
}

/// `1 row`, `2 rows`.
pub(crate) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub(crate) fn finish(written: io::Result<()>) -> Result<()> {
    written.map_err(|e| Error::internal(format!("cannot write: {e}")))
}

/// A writer for data, to standard output or a device. It has to be flushed.
pub(crate) fn data_writer(out: impl Write + Send + 'static, is_terminal: bool) -> Box<dyn Write + Send> {
    let out = io::BufWriter::new(Pipe(out));
    if is_terminal { Box::new(Escaping { out, pending: Vec::new() }) } else { Box::new(out) }
}

/// A reader that has gone away, as `head` does, ends the program quietly.
struct Pipe<W>(W);

impl<W: Write> Write for Pipe<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        quietly(self.0.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        quietly(self.0.flush())
    }
}

fn quietly<T>(written: io::Result<T>) -> io::Result<T> {
    written.inspect_err(|e| {
        if e.kind() == io::ErrorKind::BrokenPipe {
            std::process::exit(0);
        }
    })
}

/// Spells out the unprintable characters of lines of text. JSON keeps its meaning, since the spelling is JSON's.
struct Escaping<W> {
    out: W,
    /// The line that is not complete yet. A write may end within a character.
    pending: Vec<u8>,
}

impl<W: Write> Escaping<W> {
    fn pass_on(&mut self, bytes: usize) -> io::Result<()> {
        let mut text = String::with_capacity(bytes);
        for character in String::from_utf8_lossy(&self.pending[..bytes]).chars() {
            if character == '\n' {
                text.push(character);
            } else {
                push_escaped(&mut text, character);
            }
        }
        self.pending.drain(..bytes);
        self.out.write_all(text.as_bytes())
    }
}

impl<W: Write> Write for Escaping<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let before = self.pending.len();
        self.pending.extend_from_slice(bytes);
        if let Some(last) = bytes.iter().rposition(|byte| *byte == b'\n') {
            self.pass_on(before + last + 1)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.pass_on(self.pending.len())?;
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_are_escaped_wherever_writes_end() {
        let text = "größe,\x1b[2J\n\u{9b}\u{202e}\x7f\r\nend";
        for size in 1..=text.len() {
            let mut escaping = Escaping { out: Vec::new(), pending: Vec::new() };
            for part in text.as_bytes().chunks(size) {
                escaping.write_all(part).unwrap();
            }
            escaping.flush().unwrap();
            assert_eq!(String::from_utf8(escaping.out).unwrap(), "größe,\\u001b[2J\n\\u009b\\u202e\\u007f\\u000d\nend");
        }
    }
}
