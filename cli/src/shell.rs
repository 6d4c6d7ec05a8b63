//! `flightcache sql` without a statement: a shell at a terminal, a script otherwise.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::{IsTerminal as _, Read as _};
use std::ops::ControlFlow;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use arrow::array::{AsArray as _, RecordBatch};
use arrow::compute::cast;
use arrow::datatypes::DataType;
use flightcache::text::is_unprintable;
use flightcache::{Client, Error, ErrorKind, Result};
use reedline::{
    ColumnarMenu, Completer, DefaultPrompt, DefaultPromptSegment, EditCommand, Emacs, FileBackedHistory, HISTORY_SIZE, KeyCode,
    KeyModifiers, Menu as _, Reedline, ReedlineEvent, ReedlineMenu, Signal, Span, Suggestion, ValidationResult, Validator,
    default_emacs_keybindings,
};

use crate::commands::ShellCommand;
use crate::output::{self, Target};
use crate::statements::{Step, has_words, split};
use crate::terminal::{print_error, print_exact, print_line, print_note};

/// Words that stand for commands at a terminal, if nothing else is typed.
const COMMAND_WORDS: [(&str, &str); 3] = [("help", "\\?"), ("exit", "\\q"), ("quit", "\\q")];
/// Words that complete, beside names.
const WORDS: &str = "ANALYZE|AND|AS|ASC|BETWEEN|BY|CASE|COPY|COUNT|CREATE EXTERNAL TABLE|CREATE TABLE|DESC|DESCRIBE|DISTINCT|\
                     DROP TABLE|EXPLAIN|FROM|GROUP BY|HAVING|IN|INNER JOIN|INSERT INTO|IS NULL|JOIN|LEFT JOIN|LIKE|LIMIT|\
                     LOCATION|NOT|OR|ORDER BY|SELECT|SHOW TABLES|STORED AS PARQUET|TIMESTAMP AS OF|UNION ALL|\
                     VERSION AS OF|WHERE|WITH";
/// The server's own tables and their columns, which no catalog delays.
const OWN_NAMES: &str = "SELECT table_name FROM information_schema.tables WHERE table_catalog = 'flightcache' \
                         UNION SELECT column_name FROM information_schema.columns WHERE table_catalog = 'flightcache'";
/// Catalogs, namespaces and their tables. Columns are left out: the server would open every table.
const CATALOG_NAMES: &str = "SELECT DISTINCT table_catalog, table_schema, table_name FROM information_schema.tables \
                             WHERE table_catalog <> 'flightcache' AND table_schema <> 'information_schema'";

/// Whether someone sits at a terminal. The line editor reads standard input, asks on standard output where the cursor is, and draws on
/// standard error.
pub(crate) fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stdout().is_terminal() && std::io::stderr().is_terminal()
}

/// Runs the statements of a file, of standard input, or of whoever sits at the terminal.
pub(crate) async fn run(client: &Client, file: Option<&Path>, target: Target) -> Result<()> {
    let text = match file {
        Some(path) => {
            std::fs::read_to_string(path).map_err(|e| Error::invalid(format!("cannot read {}: {e}", path.display())))?
        }
        None if is_interactive() => return converse(client, target).await,
        None => {
            let mut text = String::new();
            let read = std::io::stdin().read_to_string(&mut text);
            read.map_err(|e| Error::invalid(format!("cannot read standard input: {e}")))?;
            text
        }
    };
    script(client, &text, target).await
}

/// Runs the statements and commands of a text one by one, up to the first error. The last statement needs no semicolon.
pub(crate) async fn script(client: &Client, text: &str, mut target: Target) -> Result<()> {
    let (mut steps, rest) = split(text);
    steps.extend(has_words(&rest).then_some(Step::Statement(rest)));
    let has_answer = |step: &&Step| match step {
        Step::Statement(_) => true,
        Step::Command(text) => matches!(ShellCommand::parse(text), Ok(ShellCommand::Ask(_))),
    };
    if target.is_file() && steps.iter().filter(has_answer).count() > 1 {
        return Err(Error::invalid("--output takes the answer of one statement, and here are several"));
    }
    for step in &steps {
        if take(client, step, &mut target).await?.is_break() {
            break;
        }
    }
    Ok(())
}

/// Prints the script that restores the created definitions. Only a terminal gets its control characters escaped.
pub(crate) async fn dump(client: &Client) -> Result<()> {
    let print = if std::io::stdout().is_terminal() { print_line } else { print_exact };
    for part in client.dump().await? {
        if let Some(warning) = &part.warning {
            print_note(&format!("warning: {warning}"));
        }
        print(&part.text)?;
    }
    Ok(())
}

/// Runs one step. Breaks at `\q`.
async fn take(client: &Client, step: &Step, target: &mut Target) -> Result<ControlFlow<()>> {
    match step {
        Step::Statement(statement) => output::sql(client, statement, target).await?,
        Step::Command(text) => match ShellCommand::parse(text)? {
            ShellCommand::Quit => return Ok(ControlFlow::Break(())),
            command => command.run(client, target).await?,
        },
    }
    Ok(ControlFlow::Continue(()))
}

/// The steps of what was typed, and the statement that has no semicolon yet.
fn typed_steps(text: &str) -> (Vec<Step>, String) {
    let word = text.trim().trim_end_matches(';');
    split(COMMAND_WORDS.iter().find(|(known, _)| *known == word).map_or(text, |(_, command)| command))
}

async fn converse(client: &Client, mut target: Target) -> Result<()> {
    let names = Names::default();
    // It may take the server a while.
    tokio::spawn(learn_names(client.clone(), names.clone()));
    let mut editor = line_editor(names.clone());
    let prompt = DefaultPrompt::new(DefaultPromptSegment::Basic("flightcache".to_owned()), DefaultPromptSegment::Empty);
    eprintln!("Statements end with a semicolon; \\? helps, \\q ends.");
    loop {
        let text = match tokio::task::block_in_place(|| editor.read_line(&prompt)) {
            Ok(Signal::Success(text)) => text,
            Ok(Signal::CtrlD) => return Ok(()),
            // Ctrl-C has cleared what was typed.
            Ok(_) => continue,
            Err(e) => return Err(Error::internal(format!("the terminal: {e}"))),
        };
        // At once, as a terminal may be closed at any time. A history that cannot be kept ends no shell.
        drop(editor.sync_history());
        let (steps, rest) = typed_steps(&text);
        for step in &steps {
            let started = Instant::now();
            // Dropping an answer cancels its statement.
            let ended = tokio::select! {
                ended = take(client, step, &mut target) => ended,
                Ok(()) = tokio::signal::ctrl_c() => Err(Error::new(ErrorKind::Cancelled, "cancelled")),
            };
            match ended {
                Ok(ControlFlow::Continue(())) => {}
                Ok(ControlFlow::Break(())) => return Ok(()),
                Err(error) => {
                    print_error(&error);
                    break;
                }
            }
            let Step::Statement(statement) = step else { continue };
            eprintln!("{:.1?}", started.elapsed());
            if ["create", "drop"].iter().any(|word| statement.to_ascii_lowercase().starts_with(word)) {
                tokio::spawn(learn_names(client.clone(), names.clone()));
            }
        }
        if has_words(&rest) {
            // A command interrupted this statement, which can be finished at the next prompt.
            editor.run_edit_commands(&[EditCommand::InsertString(rest.trim_start().to_owned())]);
        }
    }
}

fn line_editor(names: Names) -> Reedline {
    let menu = ColumnarMenu::default();
    let mut keys = default_emacs_keybindings();
    keys.add_binding(KeyModifiers::NONE, KeyCode::Tab, ReedlineEvent::Menu(menu.name().to_owned()));
    Reedline::create()
        .with_history(Box::new(open_history().unwrap_or_default()))
        .with_validator(Box::new(UntilSemicolon))
        .with_completer(Box::new(names))
        .with_quick_completions(true)
        .with_menu(ReedlineMenu::EngineCompleter(Box::new(menu)))
        .with_edit_mode(Box::new(Emacs::new(keys)))
        .with_ansi_colors(false)
        // Tabs in what is pasted are no requests to complete.
        .use_bracketed_paste(true)
}

/// What was typed, in a file that nobody else reads.
fn open_history() -> Option<FileBackedHistory> {
    let path = std::env::home_dir()?.join(".flightcache_history");
    OpenOptions::new().create(true).append(true).mode(0o600).open(&path).ok()?;
    FileBackedHistory::with_file(HISTORY_SIZE, path).ok()
}

/// Has Enter begin another line until the last statement has its semicolon, or a command is typed.
struct UntilSemicolon;

impl Validator for UntilSemicolon {
    fn validate(&self, text: &str) -> ValidationResult {
        let (steps, rest) = typed_steps(text);
        let ends_in_command = matches!(steps.last(), Some(Step::Command(command)) if text.trim_end().trim_end_matches(';').ends_with(command.as_str()));
        if ends_in_command || !has_words(&rest) { ValidationResult::Complete } else { ValidationResult::Incomplete }
    }
}

/// Tables and columns, for completion.
async fn learn_names(client: Client, names: Names) {
    let mut learned = BTreeSet::new();
    for query in [OWN_NAMES, CATALOG_NAMES] {
        // Without them, words still complete.
        let Ok(batches) = async { client.sql(query).await?.collect().await }.await else { return };
        let columns = batches.iter().flat_map(RecordBatch::columns);
        for text in columns.filter_map(|column| cast(column, &DataType::Utf8).ok()) {
            // A completed name is written to the terminal.
            let printable = text.as_string::<i32>().iter().flatten().filter(|name| !name.contains(is_unprintable));
            learned.extend(printable.map(ToOwned::to_owned));
        }
        *names.0.lock().unwrap_or_else(PoisonError::into_inner) = learned.iter().cloned().collect();
    }
}

/// Completes what is typed.
#[derive(Clone, Default)]
struct Names(Arc<Mutex<Vec<String>>>);

impl Completer for Names {
    /// Always one suggestion, which the editor takes without a menu. A menu would stay while more is typed, and take the Enter that ends a
    /// statement.
    fn complete(&mut self, line: &str, end: usize) -> Vec<Suggestion> {
        let completed = complete(line, &self.0.lock().unwrap_or_else(PoisonError::into_inner));
        vec![Suggestion { value: completed.unwrap_or_else(|| line.to_owned()), span: Span::new(0, end), ..Suggestion::default() }]
    }
}

/// A line whose last word is as long as all names and words that it may become have in common.
fn complete(line: &str, names: &[String]) -> Option<String> {
    let is_part = |character: char| character.is_alphanumeric() || character == '_';
    let begin = line.char_indices().rev().take_while(|(_, character)| is_part(*character)).last()?.0;
    let typed = &line[begin..];
    let (word, is_upper) = (typed.to_lowercase(), typed.chars().any(char::is_uppercase));
    let words = WORDS.split('|').map(|known| if is_upper { known.to_owned() } else { known.to_lowercase() });
    let fitting: Vec<String> =
        names.iter().cloned().chain(words).filter(|known| known.to_lowercase().starts_with(&word)).collect();
    let common = fitting.iter().cloned().reduce(|common, next| {
        common.chars().zip(next.chars()).take_while(|(one, other)| one.eq_ignore_ascii_case(other)).map(|(one, _)| one).collect()
    })?;
    // SQL reads names in lower case, unless they are quoted.
    let needs_quotes = common.contains(|character: char| character.is_uppercase() || !is_part(character));
    if fitting.len() == 1 && names.contains(&common) && needs_quotes {
        let before = line[..begin].strip_suffix('"').unwrap_or(&line[..begin]);
        return Some(format!("{before}\"{}\"", common.replace('"', "\"\"")));
    }
    (common.len() > word.len()).then(|| format!("{}{common}", &line[..begin]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_words_complete() {
        let names = ["trips".to_owned(), "tripwires".to_owned(), "Fare".to_owned()];
        assert_eq!(complete("select tr", &names).as_deref(), Some("select trip"));
        assert_eq!(complete("select a.fa", &names).as_deref(), Some("select a.\"Fare\""));
        assert_eq!(complete("select \"fa", &names).as_deref(), Some("select \"Fare\""));
        assert_eq!(complete("from prod.sales.tripw", &names).as_deref(), Some("from prod.sales.tripwires"));
        assert_eq!(complete("SEL", &names).as_deref(), Some("SELECT"));
        assert_eq!(complete("sel", &names).as_deref(), Some("select"));
        assert_eq!([complete("select ", &names), complete("select trip", &names), complete("zzz", &names)], [None, None, None]);
    }
}
