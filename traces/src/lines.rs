//! Opens the text of a trace, and converts its problems to this crate's errors.

use std::io::{BufRead, Cursor, Read as _};

use flightcache_text::{Lines, Problem as TextProblem};

use crate::error::{Error, Problem, Result};

/// Maximum length of a line in bytes. A longer line is an error.
pub(crate) const MAX_LINE_BYTES: usize = 1 << 20;

/// Returns the lines of `input`. Fails on workbooks and compressed files.
pub(crate) fn open<'a>(mut input: impl BufRead + Send + 'a) -> Result<Lines<'a>> {
    let mut start = Vec::new();
    input.by_ref().take(4).read_to_end(&mut start)?;
    let format = match start[..] {
        [b'P', b'K', 3, 4] => "a workbook or ZIP archive",
        [0xD0, 0xCF, 0x11, 0xE0] => "a workbook",
        [0x1F, 0x8B, ..] | [0x28, 0xB5, 0x2F, 0xFD] => "a compressed file",
        _ => return Ok(Lines::new(Cursor::new(start).chain(input), None, MAX_LINE_BYTES)),
    };
    Err(Problem::Binary(format).at(1))
}

impl From<(u64, TextProblem)> for Error {
    fn from((line, problem): (u64, TextProblem)) -> Self {
        match problem {
            TextProblem::Io(error) => Self::Io(error),
            TextProblem::Encoding(_) => Problem::NotUtf8.at(line),
            TextProblem::TooLong(_) | TextProblem::TooWide => Problem::TooLong.at(line),
            TextProblem::OpenQuote | TextProblem::LongQuote(_) | TextProblem::TextAfterQuote(_) => Problem::OpenQuote.at(line),
        }
    }
}

/// Calls `each` with the number, starting at 1, and the text of every line. Stops at the first problem that `each` returns,
/// and reports it with the line number.
pub(crate) fn for_each_line(input: impl BufRead + Send, mut each: impl FnMut(u64, &str) -> Result<(), Problem>) -> Result<()> {
    let mut lines = open(input)?;
    for number in 1.. {
        let Some(text) = lines.read()? else { break };
        each(number, text.trim_end_matches(['\r', '\n'])).map_err(|problem| problem.at(number))?;
    }
    Ok(())
}
