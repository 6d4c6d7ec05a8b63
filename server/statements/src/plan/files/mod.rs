//! Analyses a statement while opening only those files of its directories that the statement needs.
//!
//! A directory's schema comes from footers, and the filters that rule files out are known only once the statement is planned. So:
//!
//! 1. The statement is analysed with the columns of each directory's first and last file. A cached statement instead begins
//!    with the files that it needed last time, and is done unless its [`NeedsKey`] or a listing has changed.
//! 2. The plan is optimised. The filters and limits of its scans determine the needed files (`needs.rs`, `extremes.rs`).
//!    All files are needed if their types could change the statement's values (`types.rs`).
//! 3. The directories are opened with only the needed files. If these files have other columns, the statement is analysed
//!    again, and must then need the same files.
//!
//! If a step fails, for example on a column that the opened files lack, the statement is analysed with all files. The same
//! happens if a name resolves to an alias or an outer column only because the opened files lack such a column
//! ([`FileChoice::stand_ins`]).
//!
//! Before that fallback, the steps are repeated if the full listing of a large directory has other partition
//! columns than its sample. The sample's partition types change only if the statement fails with these types, or
//! reads a file that does not fit them.
//!
//! A directory with more files than a statement may open is never opened in full just for its columns.
//! If the plan does not determine the files, the first and the last file give the schema, and each scan describes its own files.
//!
//! Tests: `ci/tests/test_few_requests.py`.

mod extremes;
mod needs;
mod syntax;
mod types;

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::{Arc, LazyLock};

use arrow::datatypes::Field;
use chrono::{DateTime, Utc};
use datafusion::common::DataFusionError;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::parser::Statement as Parsed;
use flightcache_datafusion::schema::PADDED_KEY;
use flightcache_datafusion::to_datafusion;
use flightcache_dialect::Text;
use flightcache_engine::describe::{FileFilter, NeededFiles};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::FOLDER_TIME;

pub(super) use self::extremes::fold_undescribed;
use self::needs::{Directory, NeedCollector};
pub(super) use self::needs::{aliases, outer_names};
use self::syntax::{has_telling_word, repeated_words, where_clauses};
pub(super) use self::types::TypeUses;
use super::analysed::AnalysedStatement;
use super::cache::CachedStatement;
use super::key::identify_names;
use super::scope::StatementScope;
use super::sessions::Spilling;
use super::shapes::ShapedAnalysis;
use super::views::NameResolver;
use super::{Query, analyse};
use crate::parse::{Grammar, Statement};
use crate::request::{StatementRequest, from_datafusion};
use crate::resolve::{FileChoice, Need, Needs, OpenDirectory, OpenFiles, STAND_IN, Syntax};

/// Hashes of the inputs that determine which files an analysed statement needs, apart from the listings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct NeedsKey {
    /// The hash of the definitions that the statement's names refer to.
    names: u64,
    /// A hash of the statement's table and view definitions, together with the values of expressions that depend on the time or
    /// the user.
    ///
    /// `None` if no other request can have the same values.
    run: Option<u64>,
}

pub(super) struct FileSearch<'a> {
    pub(super) request: &'a StatementRequest,
    pub(super) query: &'a Query,
    pub(super) text: &'a Text,
    pub(super) context: String,
    pub(super) now: DateTime<Utc>,
    /// The statement's open tables, with the most recent selection of files.
    pub(super) scope: Arc<StatementScope>,
    /// Whether the optimizer has refused the statement's plan, as it does for text that is compared with a numeric key.
    pub(super) has_invalid_plan: bool,
}

/// Returns whether a statement might avoid this error with other files, or with newer files.
pub(crate) fn may_depend_on_files(error: &Error) -> bool {
    use ErrorKind::{Corrupt, Denied, InvalidRequest, NotFound, Unsupported};
    matches!(error.kind, InvalidRequest | NotFound | Unsupported | Corrupt | Denied)
}

impl FileSearch<'_> {
    /// Returns the analysed statement, and the scope that holds its tables.
    pub(super) async fn run(mut self, has_all_files: bool) -> Result<(Arc<AnalysedStatement>, Arc<StatementScope>)> {
        let mut found = self.search(has_all_files).await;
        let may_differ = found.as_ref().map_or_else(may_depend_on_files, |_| true);
        if may_differ && Box::pin(self.fit_key_types(found.as_deref().ok())).await? {
            found = Box::pin(self.search(has_all_files)).await;
        }
        Ok((found?, self.scope))
    }

    /// Corrects the partition column types of large directories, which are first inferred from a sample of paths. The types are
    /// inferred again from all paths if the statement failed to plan, orders a key, or reads a file whose partition values do
    /// not fit.
    ///
    /// Returns whether a type has changed.
    async fn fit_key_types(&self, analysed: Option<&AnalysedStatement>) -> Result<bool> {
        let mut has_changed = false;
        // The sample has all values of the outermost key. Numbers in another key have another order if any folder makes it text.
        for OpenDirectory { open, .. } in self.files().directories().into_values() {
            let keys = open
                .table()
                .partial_directory()
                .filter(flightcache_table::PartialDirectory::is_large)
                .map(|it| it.partitions().to_vec());
            let shows_type = |key: &Field, uses: &TypeUses| {
                if key.metadata().contains_key(PADDED_KEY) { &uses.by_spelling } else { &uses.by_order }.contains(key.name())
            };
            let mut numbers = keys.iter().flatten().skip(1).filter(|key| key.data_type().is_integer());
            if analysed.is_some_and(|it| numbers.any(|key| shows_type(key, &it.type_uses))) {
                has_changed |= self.scope.tables.cache.at_io(open.list_all_keys(true)).await?;
            }
        }
        let mut misfits = self.files().directories();
        misfits.retain(|_, it| it.open.table().partial_directory().is_some_and(|directory| directory.has_misfit_keys()));
        let read = match analysed.filter(|_| !misfits.is_empty()) {
            Some(analysed) => needs_for(Use::Rows, analysed, &self.scope, self.now).await.unwrap_or_default().0,
            None => Needs::new(),
        };
        for (id, OpenDirectory { open, .. }) in misfits {
            let files = if let Some(Need::Files(files)) = read.get(&id) { files } else { &NeededFiles::All };
            has_changed |= self.scope.tables.cache.fit_key_types(&open, files).await?;
        }
        Ok(has_changed)
    }

    async fn search(&mut self, has_all_files: bool) -> Result<Arc<AnalysedStatement>> {
        if !has_all_files {
            let mut found = self.with_needed_files().await;
            for with_types in [false, true] {
                let may_help = match &found {
                    Err(error) => may_depend_on_files(error) && (!with_types || error.kind == ErrorKind::InvalidRequest),
                    Ok(analysed) => analysed.is_none() && self.has_invalid_plan,
                };
                if may_help && self.list_all_keys(with_types).await? {
                    found = Box::pin(self.with_needed_files()).await;
                }
            }
            match found {
                Ok(Some(analysed)) => return Ok(analysed),
                Err(error) if !may_depend_on_files(&error) || self.files().has_all_files() => return Err(error),
                _ => {}
            }
        }
        let mut statement = self.analyse_with(FileChoice::default()).await?;
        if let Some(analysed) = Box::pin(self.with_columns_of_read_files(&statement)).await? {
            return Ok(analysed);
        }
        if has_all_files {
            return Ok(statement.analysed);
        }
        statement.files = FileChoice { needs: self.files().needs(None), ..self.undecided()? };
        Ok(statement.keep(self.request, &self.context, &self.scope))
    }

    /// Infers the partition columns of each large directory from all its paths, instead of from a sample. Returns whether any
    /// partition columns changed.
    async fn list_all_keys(&self, with_types: bool) -> Result<bool> {
        let mut is_corrected = false;
        for OpenDirectory { open, .. } in self.files().directories().into_values() {
            is_corrected |= self.scope.tables.cache.at_io(open.list_all_keys(with_types)).await?;
        }
        Ok(is_corrected)
    }

    /// Analyses a statement again with the columns and types of the files that it reads.
    ///
    /// This is needed for a directory that is too large to open in full, which otherwise has only the columns of a few sampled
    /// files. Returns `None` if the statement has no such directory, or if its plan does not determine the files.
    async fn with_columns_of_read_files(&mut self, statement: &CachedStatement) -> Result<Option<Arc<AnalysedStatement>>> {
        let mut sampled = BTreeSet::new();
        for (id, OpenDirectory { open, .. }) in self.files().directories() {
            sampled.extend(self.scope.tables.cache.at_io(open.has_sampled_schema()).await?.then_some(id));
        }
        if sampled.is_empty() {
            return Ok(None);
        }
        let choice = self.undecided()?;
        if choice.syntax.is_none() {
            return Ok(None);
        }
        let needs_in = async |statement: &CachedStatement, scope: &StatementScope| {
            let (mut needs, _) = needs_for(Use::RowsOrSchema, &statement.analysed, scope, self.now).await.ok()?;
            needs
                .iter_mut()
                .filter(|(id, need)| !sampled.contains(id) || **need == Need::PerScan)
                .for_each(|(_, need)| *need = Need::ALL);
            Some(needs)
        };
        let Some(mut needs) = needs_in(statement, &self.scope).await else { return Ok(None) };
        // The statement was planned with the columns of a few sampled files. If these files lack a column, its name may have
        // been mistaken for an alias, and the optimizer may have removed the scan as a result. The plan then does not show
        // which files are needed, so guess them from the text of the `WHERE` clauses.
        if sampled.iter().any(|id| needs.get(id) == Some(&Need::ALL))
            && let Some(guess) = where_clauses(&self.parsed()?).filter(|_| !statement.analysed.aliases.is_empty())
        {
            let guess = Need::Files(NeededFiles::Matching([FileFilter::Sql(guess)].into()));
            let guessed = needs.iter().map(|(id, need)| (id.clone(), if sampled.contains(id) { &guess } else { need }.clone()));
            let mut scope = self.scope.with_files(FileChoice { needs: guessed.collect(), ..choice.clone() });
            if let Ok(statement) = self.analyse(&mut scope).await {
                needs = needs_in(&statement, &scope).await.unwrap_or(needs);
            }
        }
        let mut scope = self.scope.with_files(FileChoice { needs: needs.clone(), ..choice });
        let statement = self.analyse(&mut scope).await?;
        if needs_in(&statement, &scope).await != Some(needs) {
            return Ok(None);
        }
        self.scope = scope;
        Ok(Some(statement.analysed))
    }

    /// Analyses the statement with only the files that it needs. Returns `None` if it needs all files of all its tables.
    async fn with_needed_files(&mut self) -> Result<Option<Arc<AnalysedStatement>>> {
        let (mut statement, is_new) = if let Query::Analysed(cached, _) = self.query
            && self.reopen(cached).await?
        {
            (cached.clone(), false)
        } else {
            (self.analyse_with_samples().await?, true)
        };
        if !is_new && self.is_current(&statement, false)? {
            return Ok(Some(statement.analysed));
        }
        if self.files().lacks_files() {
            return Ok(None);
        }
        if !self.files().has_all_files() {
            let Some(is_settled) = self.update_needs(&mut statement, is_new).await? else { return Ok(None) };
            if !is_settled {
                if !self.reopen(&statement).await? {
                    statement = self.analyse_with(statement.files).await?;
                }
                if !self.is_current(&statement, true)? && self.update_needs(&mut statement, false).await? != Some(true) {
                    return Ok(None);
                }
            }
        }
        Ok(Some(statement.keep(self.request, &self.context, &self.scope)))
    }

    /// Opens the files of an analysed statement. Returns whether the analysis is still valid for these files.
    async fn reopen(&mut self, statement: &CachedStatement) -> Result<bool> {
        self.scope = self.scope.with_files(statement.files.clone());
        statement.holds_for(&NameResolver::new(Arc::clone(&self.scope))).await
    }

    async fn analyse_with_samples(&mut self) -> Result<CachedStatement> {
        let undecided = self.undecided()?;
        match self.analyse_with(undecided.clone()).await {
            // The files that match the filters may have a column that the first and the last file lack.
            Err(error) if self.files().has_undecided() && may_depend_on_files(&error) => {
                let Some(guess) = where_clauses(&self.parsed()?) else { return Err(error) };
                let needs = self.files().needs(Some(&Need::Files(NeededFiles::Matching([FileFilter::Sql(guess)].into()))));
                self.analyse_with(FileChoice { needs, ..undecided }).await
            }
            statement => statement,
        }
    }

    /// Returns whether the open files are known to be those that the statement needs, without examining its plan.
    fn is_current(&self, statement: &CachedStatement, is_same_request: bool) -> Result<bool> {
        if self.files().has_all_files() || self.files().lacks_files() || self.files().has_undecided() {
            return Ok(self.files().has_all_files());
        }
        let key = self.needs_key(statement)?;
        Ok(statement.needs_key == Some(key) && (key.run.is_some() || is_same_request))
    }

    /// Derives the files that a statement needs, and returns whether exactly these files are open.
    /// Returns `None` if the plan does not determine the files.
    async fn update_needs(&mut self, statement: &mut CachedStatement, is_new: bool) -> Result<Option<bool>> {
        let mut texts: Vec<Text> = self.scope.view_queries().iter().map(|query| Text::new(query)).collect();
        texts.push(self.text.clone());
        if self.files().lacks_files() || texts.iter().any(has_telling_word) {
            return Ok(None);
        }
        let mut stand_ins = BTreeSet::new();
        // Add placeholder columns to find out whether the statement could use a column that exists only in unopened files. A
        // cached statement has passed this check already, and repeats it only if a directory listing has changed.
        if is_new || self.files().has_undecided() {
            stand_ins = statement.analysed.outer_names(&self.scope);
            stand_ins.extend(repeated_words(&statement.analysed.aliases, &texts));
            stand_ins.extend(
                statement.files.syntax.filter(|syntax| syntax.has_wildcard && !syntax.has_limit).map(|_| STAND_IN.to_owned()),
            );
        }
        // If the statement uses the hidden column `folder_time`, do not open more files just to discover their columns, not even
        // for `SELECT *`.
        if !self.scope.tables.dated_pairs().is_empty() {
            stand_ins.retain(|name| name != FOLDER_TIME && name != STAND_IN);
        }
        let needs = if stand_ins.is_empty() {
            needs_for(Use::RowsOrSchema, &statement.analysed, &self.scope, self.now).await
        } else {
            let mut scope = self.scope.with_files(FileChoice { stand_ins, ..statement.files.clone() });
            // This analysis may fail for a valid statement: the placeholders for columns of unopened files are integers, which
            // cannot be compared with every type.
            match self.analyse(&mut scope).await {
                Err(error) if matches!(error.kind, ErrorKind::InvalidRequest | ErrorKind::Internal) => return Ok(None),
                statement => needs_for(Use::RowsOrSchema, &statement?.analysed, &scope, self.now).await,
            }
        };
        let (mut needs, is_for_one_request) = match needs.map_err(|error| from_datafusion(&error)) {
            Err(error) if matches!(error.kind, ErrorKind::Changed | ErrorKind::Unavailable) => return Err(error),
            // An invalid plan is reported when the statement runs.
            Err(_) => {
                self.has_invalid_plan = true;
                return Ok(None);
            }
            Ok(needs) => needs,
        };
        let open = self.files().needs(None);
        // If a directory is already open with all its files, do not narrow the selection. An earlier analysis may have found
        // that the statement depends on the columns of every file.
        needs.extend(open.clone().into_iter().filter(|(_, need)| *need == Need::ALL));
        statement.files.needs = needs;
        statement.needs_key = (!is_for_one_request).then_some(self.needs_key(statement)?);
        Ok(Some(statement.files.needs == open))
    }

    fn needs_key(&self, statement: &CachedStatement) -> Result<NeedsKey> {
        // The hash key is secret, so no user can craft a statement that collides with another statement.
        static HASHES: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        let mut hasher = HASHES.build_hasher();
        identify_names(&self.scope, &mut hasher);
        let names = hasher.finish();
        // If parameters are unbound, the needed files depend only on the statement's structure, so no values have to be hashed.
        let is_known = statement.analysed.check_bound().is_err()
            || statement.analysed.identify(&self.scope, self.now, &self.scope.options()?, &mut hasher).is_some();
        Ok(NeedsKey { names, run: is_known.then(|| hasher.finish()) })
    }

    fn files(&self) -> &OpenFiles {
        self.scope.tables.cache.files()
    }

    fn undecided(&self) -> Result<FileChoice> {
        let syntax = match self.query {
            Query::Parsed(parsed, ..) => Syntax::of(parsed),
            _ => Syntax::of(&self.parsed()?),
        };
        Ok(FileChoice { syntax, ..FileChoice::default() })
    }

    fn parsed(&self) -> Result<Parsed> {
        match self.query {
            Query::Parsed(parsed, ..) => Ok(Parsed::clone(parsed)),
            _ => Statement::parse_query(self.text, Grammar::of(&self.request.caller)),
        }
    }

    async fn analyse_with(&mut self, files: FileChoice) -> Result<CachedStatement> {
        let mut scope = self.scope.with_files(files.clone());
        let statement = self.analyse(&mut scope).await;
        self.scope = scope;
        Ok(CachedStatement {
            files: FileChoice { expects_folder_time: self.files().expects_folder_time(), ..files },
            ..statement?
        })
    }

    async fn analyse(&self, scope: &mut Arc<StatementScope>) -> Result<CachedStatement> {
        let Self { request, text, now, .. } = *self;
        let shaped = match self.query {
            Query::Parsed(parsed, _, Some(shape)) => Syntax::of(parsed).map(|_| ShapedAnalysis { shape, request, text, now }),
            _ => None,
        };
        if let Some(shaped) = &shaped
            && let Some(statement) = Box::pin(shaped.reuse(scope)).await?
        {
            return Ok(statement);
        }
        let analysed = Box::pin(analyse(request, self.parsed()?, text, Grammar::of(&request.caller), scope, now)).await?;
        let statement = CachedStatement::new(analysed, request, text, scope)?;
        if let Some(shaped) = &shaped {
            shaped.learn(&statement, scope).await;
        }
        Ok(statement)
    }
}

/// What a statement uses a file for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    Rows,
    RowsOrSchema,
}

/// Returns the files that a statement needs of each directory in `scope`, and whether that result is valid for this request only.
async fn needs_for(
    used_for: Use,
    analysed: &AnalysedStatement,
    scope: &StatementScope,
    now: DateTime<Utc>,
) -> Result<(Needs, bool), DataFusionError> {
    let state = scope.state(Spilling::AsEstimated, now, 1).map_err(to_datafusion)?;
    let mut plan = analysed.bind(scope)?;
    if let LogicalPlan::Explain(explain) = plan {
        plan = state.analyzer().execute_and_check(LogicalPlan::clone(&explain.plan), state.config_options(), |_, _| {})?;
    }
    let files = scope.tables.cache.files();
    let resolved = scope.tables.resolved();
    let directories = files.directories().into_iter().map(|(id, open)| {
        let names = resolved.iter().filter(|(_, table)| open.texts.contains(&table.text)).map(|(name, _)| name.clone().into());
        Directory { id, names: names.collect(), partitions: open.partitions }
    });
    let directories: Vec<_> = directories.collect();
    let has_wildcard = files.choice.syntax.is_none_or(|syntax| syntax.has_wildcard);
    let mut collector = NeedCollector::new(&state, &analysed.type_uses, has_wildcard, &directories);
    collector.add_type_uses(&plan);
    // A table may be open twice, with and without the column `folder_time`, and the plan may scan just one of the copies. By
    // default, a table that is never scanned is opened with all its files. To avoid that, record that both copies need no files
    // so far.
    for name in scope.tables.dated_pairs().into_iter().map(Into::into) {
        let named = directories.iter().filter(|directory| directory.names.contains(&name));
        named.for_each(|directory| collector.add(directory, Need::NONE));
    }
    if analysed.check_bound().is_ok() {
        let plan = extremes::fold(plan, &scope.tables, &mut collector).await?;
        collector.add_scans(&state.optimizer().optimize(plan, &*state, |_, _| {})?);
    } else {
        collector.add_open_scans(&plan);
    }
    if used_for == Use::Rows {
        collector.wanted_whole.clear();
    }
    for (id, OpenDirectory { open, .. }) in files.directories() {
        if collector.wanted_whole.contains(&id)
            && scope.tables.cache.at_io(open.has_sampled_schema()).await.map_err(to_datafusion)?
        {
            collector.wanted_whole.remove(&id);
        }
    }
    let is_for_one_request = collector.is_for_one_request;
    Ok((collector.finish(), is_for_one_request))
}
