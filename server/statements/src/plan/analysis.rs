//! Analyses a statement, and finds the files of its directories that it needs. `files/` describes the steps.
//!
//! A cached statement begins with the files that it needed last. That is the whole work unless its [`Basis`] has changed, or a
//! listing. Either way, it ends with the files that its plan needs now.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::{Arc, LazyLock};

use chrono::{DateTime, Utc};
use datafusion::sql::parser::Statement as Parsed;
use flightcache_engine::plan::{FileFilter, NeededFiles};
use flightcache_proto::cause::Result;
use flightcache_proto::{Error, ErrorKind};

use super::super::catalog::StatementSchema;
use super::super::error::from_datafusion;
use super::super::files::{FileChoice, Need, Needs, STAND_IN, Syntax, has_telling_word, needs_of, repeated_words, where_clauses};
use super::super::handle::Handle;
use super::super::statement::{Grammar, Statement};
use super::super::views::NameResolver;
use super::{AnalysedStatement, CachedStatement, Query, analyse};

/// Times that a statement's tables are opened before it does with all their files.
const MAX_ROUNDS: usize = 5;

/// Hashes of what the needs of an analysed statement depend on, besides its listings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Basis {
    /// What its names stand for.
    names: u64,
    /// The same, and the values of its constants of time and its questions about the caller. `None` if no other run can have
    /// those.
    run: Option<u64>,
}

pub(super) struct Analysis<'a> {
    pub(super) handle: &'a Handle,
    pub(super) query: &'a Query,
    pub(super) context: String,
    pub(super) now: DateTime<Utc>,
    /// The names of the current round.
    pub(super) names: Arc<StatementSchema>,
}

/// Whether a statement might not fail so with other files, or with newer ones.
pub(crate) fn may_depend_on_files(error: &Error) -> bool {
    use ErrorKind::{Corrupt, Denied, InvalidRequest, NotFound, Unsupported};
    matches!(error.kind, InvalidRequest | NotFound | Unsupported | Corrupt | Denied)
}

impl Analysis<'_> {
    /// The analysed statement, and the names that hold its tables.
    pub(super) async fn run(mut self, has_all_files: bool) -> Result<(Arc<AnalysedStatement>, Arc<StatementSchema>)> {
        if !has_all_files {
            match self.with_needed_files().await {
                Ok(Some(analysed)) => return Ok((analysed, self.names)),
                Err(error) if !may_depend_on_files(&error) || self.names.cache().files().has_all_files() => return Err(error),
                _ => {}
            }
        }
        self.open(FileChoice::default());
        let mut statement = self.analyse(&self.names).await?;
        if has_all_files {
            return Ok((statement.analysed, self.names));
        }
        statement.files = FileChoice { needs: self.names.cache().files().needs(None), ..self.undecided()? };
        Ok((statement.keep(self.handle, &self.context, &self.names), self.names))
    }

    /// `None` if the statement needs all files of all its tables.
    async fn with_needed_files(&mut self) -> Result<Option<Arc<AnalysedStatement>>> {
        let mut known = if let Query::Analysed(cached) = self.query { Some(cached.clone()) } else { None };
        let mut choice = known.as_ref().map_or_else(|| self.undecided(), |cached| Ok(cached.files.clone()))?;
        // Whether `choice` has been tried with stand-ins, which only a new listing or a new analysis calls for.
        let mut has_tried_stand_ins = known.is_some();
        for round in 0..MAX_ROUNDS {
            self.open(choice.clone());
            let names = Arc::clone(&self.names);
            let files = names.cache().files();
            let mut is_cached = round == 0 && known.is_some();
            let mut statement = match known.take() {
                Some(known) if known.holds_for(&NameResolver::new(Arc::clone(&names))).await? => known,
                Some(_) if is_cached => {
                    choice = self.undecided()?;
                    has_tried_stand_ins = false;
                    continue;
                }
                _ => match self.analyse(&names).await {
                    // The files that match may have a name that the first and the last lack.
                    Err(error) if files.has_undecided() && may_depend_on_files(&error) => {
                        let Some(guess) = where_clauses(&self.parsed()?) else { return Err(error) };
                        choice.needs = files.needs(Some(&Need::Files(NeededFiles::Matching([FileFilter::Sql(guess)].into()))));
                        continue;
                    }
                    statement => statement?,
                },
            };
            if files.lacks_files() {
                return Ok(None);
            }
            if !files.has_all_files() {
                let basis = self.basis(&statement)?;
                let is_current = !files.has_undecided() && statement.basis == Some(basis) && (basis.run.is_some() || !is_cached);
                if !is_current {
                    let tries_stand_ins = !std::mem::replace(&mut has_tried_stand_ins, true) || files.has_undecided();
                    let Some(needs) = self.needs(&statement, &choice, tries_stand_ins).await? else { return Ok(None) };
                    let is_settled = needs == files.needs(None);
                    is_cached &= statement.basis == Some(basis) && needs == choice.needs;
                    choice.needs = needs;
                    statement.basis = Some(basis);
                    if !is_settled {
                        known = Some(statement);
                        continue;
                    }
                }
            }
            if is_cached {
                return Ok(Some(statement.analysed));
            }
            statement.files = choice;
            return Ok(Some(statement.keep(self.handle, &self.context, &names)));
        }
        Ok(None)
    }

    /// What a statement needs of the directories of this round. `None` if its plan cannot tell.
    async fn needs(&self, statement: &CachedStatement, choice: &FileChoice, tries_stand_ins: bool) -> Result<Option<Needs>> {
        let mut texts = self.names.view_queries();
        texts.push(self.handle.sql.clone());
        if texts.iter().any(|sql| has_telling_word(sql)) {
            return Ok(None);
        }
        let mut stand_ins = statement.analysed.outer_names(&self.names);
        if tries_stand_ins {
            stand_ins.extend(repeated_words(&statement.analysed.aliases, &texts));
        }
        stand_ins.extend(choice.syntax.filter(|syntax| syntax.has_wildcard && !syntax.has_limit).map(|_| STAND_IN.to_owned()));
        let needs = if tries_stand_ins && !stand_ins.is_empty() {
            let names = Arc::new(self.names.with_files(FileChoice { stand_ins, ..choice.clone() }));
            // A stand-in is an integer, which not every column can be compared with.
            match self.analyse(&names).await {
                Err(error) if matches!(error.kind, ErrorKind::InvalidRequest | ErrorKind::Internal) => return Ok(None),
                statement => needs_of(&statement?.analysed, &names, self.now).await,
            }
        } else {
            needs_of(&statement.analysed, &self.names, self.now).await
        };
        let mut needs = match needs.map_err(|error| from_datafusion(&error)) {
            Err(error) if matches!(error.kind, ErrorKind::Changed | ErrorKind::Unavailable) => return Err(error),
            // What is wrong with the plan is for its run to report.
            Err(_) => return Ok(None),
            Ok(needs) => needs,
        };
        // A stand-in may be why a directory has all its files.
        needs.extend(self.names.cache().files().needs(None).into_iter().filter(|(_, need)| *need == Need::ALL));
        Ok(Some(needs))
    }

    fn basis(&self, statement: &CachedStatement) -> Result<Basis> {
        // Its key is secret, so no user can make a statement that is taken for another.
        static HASHES: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        let mut hasher = HASHES.build_hasher();
        self.names.identify_names(&mut hasher);
        let names = hasher.finish();
        // Without values, a statement's needs follow from its shape.
        let is_known = statement.analysed.check_bound().is_err()
            || statement.analysed.identify(&self.names, self.now, &self.names.options()?, &mut hasher).is_some();
        Ok(Basis { names, run: is_known.then(|| hasher.finish()) })
    }

    fn undecided(&self) -> Result<FileChoice> {
        let syntax = if let Query::Parsed(parsed) = self.query { Syntax::of(parsed) } else { Syntax::of(&self.parsed()?) };
        Ok(FileChoice { syntax, ..FileChoice::default() })
    }

    fn open(&mut self, choice: FileChoice) {
        self.names = Arc::new(self.names.with_files(choice));
    }

    fn parsed(&self) -> Result<Parsed> {
        match self.query {
            Query::Parsed(parsed) => Ok(Parsed::clone(parsed)),
            _ => Statement::parse_query(&self.handle.sql, self.grammar()),
        }
    }

    fn grammar(&self) -> Grammar {
        Grammar::of(self.names.cache().caller())
    }

    async fn analyse(&self, names: &Arc<StatementSchema>) -> Result<CachedStatement> {
        let analysed = Box::pin(analyse(self.handle, self.parsed()?, self.grammar(), names, self.now)).await?;
        CachedStatement::new(analysed, self.handle, names)
    }
}
