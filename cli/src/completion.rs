//! Tab completion for the SQL shell. It extends a word to the common prefix of its candidates, and lists them below the line.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use datafusion::common::utils::quote_identifier as quote_if_needed;
use datafusion::sql::sqlparser::keywords::{ALL_KEYWORDS, ALL_KEYWORDS_INDEX, RESERVED_FOR_COLUMN_ALIAS};
use flightcache::text::{is_unprintable, quote_identifier};
use flightcache::{Client, Result};
use parking_lot::Mutex;
use reedline::{Completer, CompletionResult, Hinter, History, Span, Suggestion};

use crate::progress::Progress;
use crate::rows::Rows;
use crate::rows_text::each_row;
use crate::table::terminal_width;

const KEYWORDS: &str = "ANALYZE|AND|AS|ASC|BETWEEN|BY|CASE|COPY|COUNT|CREATE EXTERNAL TABLE|CREATE TABLE|DESC|DESCRIBE|DISTINCT|\
                        DROP TABLE|EXPLAIN|FROM|GROUP BY|HAVING|IN|INNER JOIN|INSERT INTO|IS NULL|JOIN|LEFT JOIN|LIKE|LIMIT|\
                        LOCATION|NOT|OR|ORDER BY|REFRESH TABLE|SELECT|SHOW TABLES|STORED AS PARQUET|TIMESTAMP AS OF|\
                        UNION ALL|VERSION AS OF|WHERE|WITH";
/// Words that SQL parses as a value or as the start of an expression. A column with such a name must be quoted.
const EXPRESSION_WORDS: &str = "all|case|current_catalog|current_date|current_role|current_schema|current_time|\
                                current_timestamp|current_user|distinct|false|interval|localtime|localtimestamp|not|null|\
                                session_user|true";
const BEFORE_TABLES: [&str; 7] = ["from", "join", "into", "table", "view", "describe", "\\d"];
const TABLES: &str =
    "SELECT table_catalog, table_schema, table_name FROM information_schema.tables WHERE table_schema <> 'information_schema'";
/// Maximum time that Tab waits for column names from the server. Names that arrive later are cached for the next Tab.
const COLUMNS_WAIT: Duration = Duration::from_secs(1);
const LISTED_LINES: usize = 8;

/// Completes table names, column names and keywords in the shell. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Completion {
    client: Client,
    /// The cached names, shared by the editor and the tasks that query the server. The lock is never held while waiting.
    known: Arc<Mutex<Known>>,
    /// Set to interrupt the line editor, so that the shell can show new warnings.
    pub(crate) has_warnings: Arc<AtomicBool>,
}

/// The names and warnings that completion has fetched from the server. Names are quoted as SQL needs them, such as
/// `shop."Orders"`.
#[derive(Default)]
struct Known {
    tables: BTreeSet<String>,
    /// The column names of each table. An empty entry is inserted when they are requested, so that they are requested only once.
    columns: HashMap<String, Vec<String>>,
    warnings: BTreeSet<String>,
    /// The input line after the last Tab, and the list of candidates to show below it.
    listed: (String, String),
}

impl Completion {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, known: Arc::default(), has_warnings: Arc::default() }
    }

    /// Drops the last line's list of candidates, and returns the warnings that were not shown yet.
    pub(crate) fn begin_prompt(&self) -> BTreeSet<String> {
        self.known.lock().listed.1.clear();
        std::mem::take(&mut self.known.lock().warnings)
    }

    /// Fetches the table names for completion, without opening any table. The server's own tables are fetched first, because
    /// external catalogs may be slow.
    pub(crate) async fn learn_tables(self, warns: bool) -> Result<()> {
        self.known.lock().columns.clear();
        let mut warnings = BTreeSet::new();
        for filter in [" AND table_catalog = 'flightcache'", ""] {
            let (names, warned) = self.names(&format!("{TABLES}{filter}"), 3).await?;
            let short = names.iter().map(|name| name.strip_prefix("flightcache.").unwrap_or(name));
            let tables = short.map(|name| name.strip_prefix("public.").unwrap_or(name).to_owned());
            let mut known = self.known.lock();
            if filter.is_empty() {
                known.tables.clear();
            }
            known.tables.extend(tables);
            known.warnings.extend(warned.into_iter().filter(|warning| warns && warnings.insert(warning.clone())));
            self.has_warnings.store(!known.warnings.is_empty(), Ordering::Relaxed);
        }
        Ok(())
    }

    /// Runs `query`, and joins the first `parts` columns of each row into a qualified name. Returns the names and the query's
    /// warnings.
    async fn names(&self, query: &str, parts: usize) -> Result<(Vec<String>, Vec<String>)> {
        let mut rows = Rows::served(self.client.sql(query), Progress::start(false, false)).await?;
        let mut names = Vec::new();
        let push = |values: Vec<String>| {
            names.push(values.iter().take(parts).map(|part| spelled(part)).collect::<Vec<_>>().join("."));
            Ok(())
        };
        each_row(&mut rows, u64::MAX, push).await?;
        // Drop names with control characters, because a completion is written to the terminal unescaped.
        names.retain(|name| !name.contains(is_unprintable));
        Ok((names, rows.warnings()))
    }

    /// Returns the columns of the tables that a line names. The server opens only these tables.
    fn columns(&self, line: &str) -> Vec<String> {
        let named: BTreeSet<String> = words(line).into_iter().map(|word| plain(&line[word])).collect();
        let is_named = |table: &str| {
            ["", "public.", "flightcache.", "flightcache.public."].iter().any(|start| named.contains(&format!("{start}{table}")))
        };
        let tables: Vec<String> = self.known.lock().tables.iter().filter(|table| is_named(&plain(table))).cloned().collect();
        let mut tasks = Vec::new();
        for table in tables.iter().filter(|table| !self.known.lock().columns.contains_key(*table)).cloned() {
            self.known.lock().columns.insert(table.clone(), Vec::new());
            let this = self.clone();
            tasks.push(tokio::spawn(async move {
                let (columns, _) = this.names(&format!("DESCRIBE {table}"), 1).await.unwrap_or_default();
                this.known.lock().columns.insert(table, columns);
            }));
        }
        // The editor runs inside `block_in_place`, so blocking is allowed here.
        drop(tokio::runtime::Handle::current().block_on(tokio::time::timeout(COLUMNS_WAIT, futures::future::join_all(tasks))));
        tables.iter().filter_map(|table| self.known.lock().columns.get(table).cloned()).flatten().collect()
    }

    /// Returns the completions for the byte range `word` of `line`: columns first, then tables, then keywords.
    fn candidates(&self, line: &str, word: Range<usize>) -> Vec<String> {
        let before = line[..word.start].split_whitespace().next_back().unwrap_or_default().to_lowercase();
        let typed = &line[word];
        let start = plain(typed);
        let fits = |name: &str| plain(name).starts_with(&start);
        let mut found = Vec::new();
        let wants_table = BEFORE_TABLES.contains(&before.as_str());
        if !wants_table {
            // Keep a qualifier such as `t.`, and offer all columns after it.
            let alias = typed.rfind('.').map_or("", |dot| &typed[..=dot]);
            let columns: BTreeSet<String> = self.columns(line).iter().map(|column| format!("{alias}{column}")).collect();
            found.extend(columns.into_iter().filter(|column| fits(column)));
        }
        let known = self.known.lock();
        found.extend(known.tables.iter().filter(|table| fits(table)).cloned());
        if found.is_empty() && wants_table {
            // `ord` finds `shop.orders`, and `public.tr` finds `trips`.
            let last = start.strip_prefix("public.").unwrap_or(&start);
            found.extend(known.tables.iter().filter(|table| plain(table).split('.').any(|part| part.starts_with(last))).cloned());
        }
        if !wants_table {
            let keywords = if typed.contains(char::is_uppercase) { KEYWORDS.to_owned() } else { KEYWORDS.to_lowercase() };
            found.extend(keywords.split('|').filter(|keyword| fits(keyword)).map(str::to_owned));
        }
        found
    }
}

impl Completer for Completion {
    /// Returns exactly one suggestion, which the editor applies without opening a menu. A menu would stay open during further
    /// typing, and would swallow the Enter that ends the statement.
    fn complete(&mut self, line: &str, end: usize) -> CompletionResult {
        let word = words(&line[..end]).pop().filter(|word| word.end == end).unwrap_or(end..end);
        let found = self.candidates(line, word.clone());
        let common = found.iter().cloned().reduce(|common, next| {
            common.chars().zip(next.chars()).take_while(|(one, other)| one == other).map(|(one, _)| one).collect()
        });
        let typed = &line[word.clone()];
        let is_longer = |common: &String| found.len() == 1 || plain(common).contains(&plain(typed));
        let value = common.filter(is_longer).unwrap_or_else(|| typed.to_owned());
        self.known.lock().listed = (format!("{}{value}{}", &line[..word.start], &line[end..]), list(&found));
        CompletionResult::fresh(vec![Suggestion { value, span: Span::new(word.start, end), ..Suggestion::default() }])
    }
}

/// Shows the list of candidates as a hint that cannot be accepted. The editor erases it when the line changes.
impl Hinter for Completion {
    fn handle(&mut self, line: &str, _: usize, _: &dyn History, _: bool, _: &str) -> String {
        let mut known = self.known.lock();
        if known.listed.0 != line {
            known.listed.1.clear();
        }
        known.listed.1.clone()
    }

    fn complete_hint(&self) -> String {
        String::new()
    }

    fn next_hint_token(&self) -> String {
        String::new()
    }
}

/// Quotes `name` if it is a reserved word, or is not a plain SQL identifier.
fn spelled(name: &str) -> String {
    let keyword = ALL_KEYWORDS.binary_search(&name.to_uppercase().as_str()).map(|at| ALL_KEYWORDS_INDEX[at]);
    let is_reserved = keyword.is_ok_and(|keyword| RESERVED_FOR_COLUMN_ALIAS.contains(&keyword))
        || EXPRESSION_WORDS.split('|').any(|word| word == name);
    if is_reserved { quote_identifier(name) } else { quote_if_needed(name).into_owned() }
}

/// Lays out several candidates in columns.
fn list(found: &[String]) -> String {
    let width = found.iter().map(|name| name.chars().count() + 2).max().unwrap_or(1);
    let across = (usize::from(terminal_width() - 1) / width).max(1);
    let line = |names: &[String]| {
        names.iter().fold("\n".to_owned(), |line, name| line + name + &" ".repeat(width - name.chars().count()))
    };
    let lines: String = found.chunks(across).take(LISTED_LINES).map(line).collect();
    match found.len().saturating_sub(across * LISTED_LINES) {
        0 if found.len() == 1 => String::new(),
        0 => lines,
        more => format!("{lines}\nand {more} more"),
    }
}

/// Returns the byte range of each name in `line`, including its dots and quotes.
fn words(line: &str) -> Vec<Range<usize>> {
    let mut words: Vec<Range<usize>> = Vec::new();
    let mut is_quoted = false;
    for (at, character) in line.char_indices() {
        is_quoted ^= character == '"';
        if is_quoted || character.is_alphanumeric() || "_.\"".contains(character) {
            let start = words.pop_if(|word| word.end == at).map_or(at, |word| word.start);
            words.push(start..at + character.len_utf8());
        }
    }
    words
}

/// Normalises a name for comparison, by converting it to lower case and removing its quotes.
fn plain(name: &str) -> String {
    name.to_lowercase().replace('"', "")
}
