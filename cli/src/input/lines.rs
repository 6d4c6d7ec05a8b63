//! Opens text input in the encoding that the flags give, and turns its problems into errors that name the flag to add.

use std::io::{BufReader, Read};

use encoding_rs::Encoding;
use flightcache::{Error, Result};
use flightcache_text::{Lines, Problem};

use super::{InputArgs, at_line};

/// Maximum size in bytes of a line, and of a row that spans several lines.
pub(super) const MAX_LINE_BYTES: usize = 16 << 20;

/// Looks up an encoding by its label in the WHATWG Encoding Standard, or by a name that Python or Windows uses for it.
pub(super) fn encoding(name: &str) -> Result<&'static Encoding, &'static str> {
    let name = name.trim().to_ascii_lowercase().replace('_', "-");
    let label = match name.as_str() {
        "utf-8-sig" => "utf-8",
        "utf-16-le" => "utf-16le",
        "utf-16-be" => "utf-16be",
        "latin-1" => "latin1",
        "latin9" | "latin-9" => "iso-8859-15",
        "mac-roman" | "macroman" => "macintosh",
        "cp874" => "windows-874",
        "cp932" => "shift-jis",
        "cp936" => "gbk",
        "cp949" => "euc-kr",
        "cp950" => "big5",
        label => label,
    };
    Encoding::for_label_no_replacement(label.as_bytes()).ok_or(
        "it is not an encoding such as utf-8, utf-16, windows-1250 to 1258, iso-8859-2, macintosh, shift_jis, gbk, big5 or euc-kr",
    )
}

pub(super) fn open(input: Box<dyn Read + Send>, args: &InputArgs) -> Result<Lines<'static>> {
    let mut lines = Lines::new(BufReader::with_capacity(64 << 10, input), args.encoding, MAX_LINE_BYTES);
    while lines.number < args.skip_lines && lines.read().map_err(failed)?.is_some() {}
    Ok(lines)
}

pub(super) fn failed((line, problem): (u64, Problem)) -> Error {
    match problem {
        Problem::Io(_) => Error::invalid(problem.to_string()),
        Problem::Encoding(_) => {
            at_line(line, format!("{problem}. Save it as UTF-8, or add --encoding if it has no byte order mark"))
        }
        Problem::TextAfterQuote(_) => at_line(line, format!("{problem}. Double the quotes within a cell, or add --no-quotes")),
        _ => at_line(line, problem),
    }
}
