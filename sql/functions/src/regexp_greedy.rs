//! Matches a pattern without alternatives, such as `^https://[^/]+/([a-z]+)/`, in one pass over ASCII text.
//!
//! Each repetition consumes as much as it can, without backtracking. A regular expression engine tries that first, so a success
//! is the correct match. After a failure that backtracking might fix, the caller falls back to the `regex` crate.

use std::ops::{Range, RangeInclusive};
use std::sync::OnceLock;

use regex::Regex;

const MAX_PATTERN_BYTES: usize = 256;

/// Returns the regular expression that tokenises a pattern. A token is a parenthesis, or a character or character class with an
/// optional quantifier.
fn token() -> &'static Regex {
    // Use `OnceLock` instead of `LazyLock`. A statement that exceeds its limits may unwind during the initialisation, which
    // would poison a `LazyLock` permanently.
    static TOKEN: OnceLock<Regex> = OnceLock::new();
    TOKEN.get_or_init(|| {
        let class = r"\[\^?(?:[^\[\]\\^]|\\[[:punct:]tnfr]|\[[[:word:]-]+\])+\]";
        Regex::new(&format!(r"^(?:[()]|({class}|\\[[:punct:]&&[^<>]]|[ -~&&[^\[\]\\^$|?*+(){{}}]])([?*+]|\{{[0-9]{{1,2}}\}})?)"))
            .expect("the pattern is constant")
    })
}

/// One element of a pattern: a lookup table of the bytes that it matches, and the allowed number of repetitions.
type PatternElement = ([bool; 256], RangeInclusive<usize>);

pub(crate) struct GreedyPattern {
    steps: Vec<PatternElement>,
    /// The indexes in `steps` that make up the capture group to extract.
    group: Range<usize>,
    is_at_start: bool,
    is_at_end: bool,
}

impl GreedyPattern {
    /// Compiles a valid regular expression to extract the capture group `wanted`. Returns `None` if that group does not exist, or
    /// if the pattern has anything but characters and classes with their quantifiers, groups and anchors.
    pub(crate) fn new(pattern: &str, wanted: usize) -> Option<Self> {
        let mut rest = Some(pattern.strip_prefix('^').unwrap_or(pattern)).filter(|rest| rest.len() <= MAX_PATTERN_BYTES)?;
        let mut steps = Vec::new();
        let mut groups = Vec::new();
        let mut open = Vec::new();
        while !matches!(rest, "" | "$") {
            let token = token().captures(rest)?;
            rest = &rest[token[0].len()..];
            match &token[0] {
                "(" => {
                    open.push(groups.len());
                    groups.push(steps.len()..0);
                }
                ")" => groups[open.pop()?].end = steps.len(),
                _ => steps.push(step(&token[1], token.get(2).map_or("{1}", |count| count.as_str()))?),
            }
        }
        let group = wanted.checked_sub(1).map_or(Some(0..steps.len()), |at| groups.get(at).cloned())?;
        Some(Self { steps, group, is_at_start: pattern.starts_with('^'), is_at_end: rest == "$" })
    }

    /// Returns the capture group of the first match, or an empty string if nothing matches. Returns `None` if the text is not
    /// ASCII, or if the result would need backtracking.
    pub(crate) fn extract<'a>(&self, text: &'a str) -> Option<&'a str> {
        let bytes = text.is_ascii().then_some(text.as_bytes())?;
        let first = self.steps.first().filter(|(_, counts)| *counts.start() > 0).map(|(takes, _)| takes);
        let may_begin = |at: &usize| first.is_none_or(|takes| bytes.get(*at).is_some_and(|&byte| takes[usize::from(byte)]));
        for mut at in (0..if self.is_at_start { 1 } else { bytes.len() + 1 }).filter(may_begin) {
            let mut found = at..at;
            let mut has_choice = false;
            let is_match = self.steps.iter().zip(1..).all(|((takes, counts), done)| {
                let count = bytes[at..].iter().take(*counts.end()).take_while(|&&byte| takes[usize::from(byte)]).count();
                at += count;
                has_choice |= count > *counts.start();
                found.start = if done == self.group.start { at } else { found.start };
                found.end = if done == self.group.end { at } else { found.end };
                count >= *counts.start()
            });
            if is_match && (!self.is_at_end || at == bytes.len()) {
                return text.get(found);
            } else if has_choice {
                return None;
            }
        }
        Some("")
    }
}

fn step(class: &str, repetition: &str) -> Option<PatternElement> {
    let counts = match repetition {
        "?" => 0..=1,
        "*" => 0..=usize::MAX,
        "+" => 1..=usize::MAX,
        exact => exact.trim_matches(['{', '}']).parse().map(|count| count..=count).ok()?,
    };
    let regex = (class == "." || class.starts_with('[')).then(|| Regex::new(class)).transpose().ok()?;
    let takes =
        |letter: char| regex.as_ref().map_or(class.ends_with(letter), |regex| regex.is_match(letter.encode_utf8(&mut [0; 4])));
    Some((std::array::from_fn(|byte| byte < 128 && takes(char::from(byte as u8))), counts))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_pass_agrees_with_the_crate_or_leaves_the_text_to_it() {
        let parts = ["", "a", "a?", "[^/]+", "([ab]*)", "(/(.{2}))", r"\.", "[[0-9]b]+", "a+?", "(a|b)", "(b)?", "$"];
        let texts = ["", "a", "aab/a.", "b/7b/", "/é/ab", "a\n/.a7"];
        for (start, first, second) in ["", "^"].iter().flat_map(|start| parts.map(|a| parts.map(|b| (start, a, b))).concat()) {
            let pattern = format!("{start}{first}{second}");
            let regex = Regex::new(&pattern).unwrap();
            for (group, greedy) in (0..3).filter_map(|group| Some((group, GreedyPattern::new(&pattern, group)?))) {
                for text in texts {
                    let right = regex.captures(text).map_or("", |found| found.get(group).unwrap().as_str());
                    assert_eq!(greedy.extract(text).unwrap_or(right), right, "{pattern} {group} {text}");
                }
            }
        }
        assert_eq!(GreedyPattern::new("^https?://[^/]+/([a-z]+)/", 1).unwrap().extract("http://a.org/news/7"), Some("news"));
    }
}
