//! Analyses a statement with the files of its directories that it needs.
//!
//! A directory's schema comes from footers, and the filters that rule files out are known only once the statement is planned. So:
//!
//! 1. The statement is analysed with the columns of each directory's first and last file. A cached one begins with the files
//!    that it needed last instead, and is done unless its [`NeedsKey`] or a listing has changed.
//! 2. Its plan is optimised. The filters and limits of its scans tell which files it needs (`needs.rs`, `extremes.rs`).
//!    It needs all if their types could change its values (`types.rs`).
//! 3. The directories are opened with those files alone. If they bring other columns, the statement is analysed again, and must
//!    then need the same files.
//!
//! A statement that fails on the way, as for a name that these files lack, is analysed with all files. So is one with a name that
//! finds an alias or an outer column only because these files lack it ([`FileChoice::stand_ins`]). Before that,
//! the steps are repeated if the whole listing of a large directory has other partition columns than its sample. The sample's
//! types change only for a statement that fails with them, or that reads a file which does not fit them.
//!
//! A directory of more files than a statement may open is never needed whole for its columns. Where its plan does not tell the
//! files, its first and last file give the schema, and each scan describes its own files.
//!
//! Tests: `ci/tests/test_few_requests.py`.

mod extremes;
mod mixed_types;
mod needs;
mod syntax;
mod types;

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::{Arc, LazyLock};

use chrono::{DateTime, Utc};
use datafusion::common::DataFusionError;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::parser::Statement as Parsed;
use flightcache_datafusion::to_datafusion;
use flightcache_dialect::Text;
use flightcache_engine::plan::{FileFilter, NeededFiles};
use flightcache_proto::cause::Result;
use flightcache_proto::{Error, ErrorKind};
use flightcache_table::FOLDER_TIME;

pub(super) use self::extremes::fold_undescribed;
pub(super) use self::mixed_types::warn_of_types;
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

/// Hashes of what the needs of an analysed statement depend on, besides its listings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct NeedsKey {
    /// What its names stand for.
    names: u64,
    /// The same, and the values of its constants of time and its questions about the caller. `None` if no other request can have
    /// those.
    run: Option<u64>,
}

pub(super) struct FileSearch<'a> {
    pub(super) request: &'a StatementRequest,
    pub(super) query: &'a Query,
    pub(super) text: &'a Text,
    pub(super) context: String,
    pub(super) now: DateTime<Utc>,
    /// The scope with the files that were opened last.
    pub(super) scope: Arc<StatementScope>,
    /// Whether the optimizer has refused the statement's plan, as it does for text that is compared with a numeric key.
    pub(super) has_invalid_plan: bool,
}

/// Whether a statement might not fail so with other files, or with newer ones.
pub(crate) fn may_depend_on_files(error: &Error) -> bool {
    use ErrorKind::{Corrupt, Denied, InvalidRequest, NotFound, Unsupported};
    matches!(error.kind, InvalidRequest | NotFound | Unsupported | Corrupt | Denied)
}

impl FileSearch<'_> {
    /// The analysed statement, and the scope that holds its tables.
    pub(super) async fn run(mut self, has_all_files: bool) -> Result<(Arc<AnalysedStatement>, Arc<StatementScope>)> {
        let mut found = self.search(has_all_files).await;
        let may_differ = found.as_ref().map_or_else(|error| may_depend_on_files(error), |_| true);
        if may_differ && Box::pin(self.fit_key_types(found.as_deref().ok())).await? {
            found = Box::pin(self.search(has_all_files)).await;
        }
        Ok((found?, self.scope))
    }

    /// Gives a large directory the key types of its whole listing, if the statement reads a file that does not fit the sample's
    /// types, or cannot be planned with those. Returns whether a type has changed.
    async fn fit_key_types(&self, analysed: Option<&AnalysedStatement>) -> Result<bool> {
        let mut misfits = self.files().directories();
        misfits.retain(|_, it| it.open.table().partial_directory().is_some_and(|directory| directory.has_misfit_keys()));
        let read = match analysed.filter(|_| !misfits.is_empty()) {
            Some(analysed) => needs_for(Use::Rows, analysed, &self.scope, self.now).await.unwrap_or_default().0,
            None => Needs::new(),
        };
        let mut has_changed = false;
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

    /// Gives the large directories the keys of their whole listings. Returns whether a sample had other partition columns.
    async fn list_all_keys(&self, with_types: bool) -> Result<bool> {
        let mut is_corrected = false;
        for OpenDirectory { open, .. } in self.files().directories().into_values() {
            is_corrected |= self.scope.tables.cache.at_io(open.list_all_keys(with_types)).await?;
        }
        Ok(is_corrected)
    }

    /// A statement on all files has only the sample's columns of a directory that is too large to open. This adds the columns and
    /// types of the files that it reads. `None` if it has no such directory, or if its plan does not tell the files.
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
        // An alias in the place of such a column may have made the plan drop its scan.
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

    /// `None` if the statement needs all files of all its tables.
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

    /// Opens the files of an analysed statement. Returns whether its analysis holds for them.
    async fn reopen(&mut self, statement: &CachedStatement) -> Result<bool> {
        self.scope = self.scope.with_files(statement.files.clone());
        statement.holds_for(&NameResolver::new(Arc::clone(&self.scope))).await
    }

    async fn analyse_with_samples(&mut self) -> Result<CachedStatement> {
        let undecided = self.undecided()?;
        match self.analyse_with(undecided.clone()).await {
            // The files that match may have a name that the first and the last lack.
            Err(error) if self.files().has_undecided() && may_depend_on_files(&error) => {
                let Some(guess) = where_clauses(&self.parsed()?) else { return Err(error) };
                let needs = self.files().needs(Some(&Need::Files(NeededFiles::Matching([FileFilter::Sql(guess)].into()))));
                self.analyse_with(FileChoice { needs, ..undecided }).await
            }
            statement => statement,
        }
    }

    /// Whether the open files are known to be those that a statement needs, without a look at its plan.
    fn is_current(&self, statement: &CachedStatement, is_same_request: bool) -> Result<bool> {
        if self.files().has_all_files() || self.files().lacks_files() || self.files().has_undecided() {
            return Ok(self.files().has_all_files());
        }
        let key = self.needs_key(statement)?;
        Ok(statement.needs_key == Some(key) && (key.run.is_some() || is_same_request))
    }

    /// Derives what a statement needs, and returns whether the open files are just those. `None` if its plan cannot tell.
    async fn update_needs(&mut self, statement: &mut CachedStatement, is_new: bool) -> Result<Option<bool>> {
        let mut texts: Vec<Text> = self.scope.view_queries().iter().map(|query| Text::new(query)).collect();
        texts.push(self.text.clone());
        if self.files().lacks_files() || texts.iter().any(has_telling_word) {
            return Ok(None);
        }
        let mut stand_ins = BTreeSet::new();
        // Only a new analysis or a new listing calls for stand-ins.
        if is_new || self.files().has_undecided() {
            stand_ins = statement.analysed.outer_names(&self.scope);
            stand_ins.extend(repeated_words(&statement.analysed.aliases, &texts));
            stand_ins.extend(
                statement.files.syntax.filter(|syntax| syntax.has_wildcard && !syntax.has_limit).map(|_| STAND_IN.to_owned()),
            );
        }
        // A statement that names the hidden `folder_time` opens no further files for their columns, not even for `*`.
        if !self.scope.tables.dated_pairs().is_empty() {
            stand_ins.retain(|name| name != FOLDER_TIME && name != STAND_IN);
        }
        let needs = if stand_ins.is_empty() {
            needs_for(Use::RowsOrSchema, &statement.analysed, &self.scope, self.now).await
        } else {
            let mut scope = self.scope.with_files(FileChoice { stand_ins, ..statement.files.clone() });
            // A stand-in is an integer, which not every column can be compared with.
            match self.analyse(&mut scope).await {
                Err(error) if matches!(error.kind, ErrorKind::InvalidRequest | ErrorKind::Internal) => return Ok(None),
                statement => needs_for(Use::RowsOrSchema, &statement?.analysed, &scope, self.now).await,
            }
        };
        let (mut needs, is_for_one_request) = match needs.map_err(|error| from_datafusion(&error)) {
            Err(error) if matches!(error.kind, ErrorKind::Changed | ErrorKind::Unavailable) => return Err(error),
            // What is wrong with the plan is for its run to report.
            Err(_) => {
                self.has_invalid_plan = true;
                return Ok(None);
            }
            Ok(needs) => needs,
        };
        let open = self.files().needs(None);
        // A stand-in may be why a directory has all its files.
        needs.extend(open.clone().into_iter().filter(|(_, need)| *need == Need::ALL));
        statement.files.needs = needs;
        statement.needs_key = Some(self.needs_key(statement)?).filter(|_| !is_for_one_request);
        Ok(Some(statement.files.needs == open))
    }

    fn needs_key(&self, statement: &CachedStatement) -> Result<NeedsKey> {
        // Its key is secret, so no user can make a statement that is taken for another.
        static HASHES: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        let mut hasher = HASHES.build_hasher();
        identify_names(&self.scope, &mut hasher);
        let names = hasher.finish();
        // Without values, a statement's needs follow from its shape.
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
            Query::Shaped(syntax, ..) => Some(*syntax),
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
            Query::Parsed(.., Some(shape)) | Query::Shaped(.., shape) => {
                self.undecided()?.syntax.map(|syntax| ShapedAnalysis { shape, syntax, request, text, now })
            }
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

/// What a statement needs of each directory that its scope has opened, and whether that holds for this request alone.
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
    // Of a table that is open twice, one may have no scan.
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
