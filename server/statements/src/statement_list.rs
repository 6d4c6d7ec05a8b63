//! Listing and cancelling the statements that run, on all nodes of a cluster.

use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_proto::action::{self, PassedOn, StatementInfo, StatementsRequest};
use flightcache_proto::{Error, ErrorKind, Result};

use super::handle::Handle;
use super::session::Sql;

/// How long another node may take to list its statements. The page asks every few seconds.
const STATEMENTS_TIMEOUT: Duration = Duration::from_secs(2);

impl Sql {
    /// What runs on all nodes, as far as the caller may see it; or the one that was ended.
    pub async fn statements(&self, request: StatementsRequest, caller: &Caller) -> Result<Vec<StatementInfo>> {
        let whose = match &request.passed_on {
            Some(passed_on) => {
                caller.check_server()?;
                passed_on.caller.clone()
            }
            None => (!caller.may_manage()).then(|| caller.name().to_owned()),
        };
        if request.passed_on.is_some() {
            return Ok(self.statements_here(&request, whose.as_deref()));
        }
        let all = self.statements_everywhere(None, whose.clone()).await?;
        let Some(begin) = request.cancel else { return Ok(all) };
        if begin.is_empty() {
            return Err(Error::invalid("name the statement that is to end"));
        }
        let mut meant = all.into_iter().filter(|statement| statement.id.starts_with(&begin));
        match (meant.next(), meant.count()) {
            (Some(statement), 0) => {
                let ended = self.statements_everywhere(Some(statement.id), whose).await?;
                let message = || format!("statement {begin:?} has just ended by itself, or its node does not answer");
                if ended.is_empty() { Err(Error::new(ErrorKind::NotFound, message())) } else { Ok(ended) }
            }
            (None, _) => Err(Error::new(ErrorKind::NotFound, format!("no statement {begin:?} is under way"))),
            (Some(_), more) => Err(Error::invalid(format!("the ids of {} statements begin with {begin:?}", more + 1))),
        }
    }

    /// Those of one caller, if one is named; ended if their id is.
    fn statements_here(&self, request: &StatementsRequest, whose: Option<&str>) -> Vec<StatementInfo> {
        let is_told = |id: &str, owner: &Caller| {
            request.cancel.as_ref().is_none_or(|ended| ended == id) && whose.is_none_or(|name| name == owner.name())
        };
        self.running.list(self.engine.cluster().node_id(), request.cancel.is_some(), is_told)
    }

    async fn statements_everywhere(&self, cancel: Option<String>, whose: Option<String>) -> Result<Vec<StatementInfo>> {
        let request = StatementsRequest { cancel, passed_on: Some(PassedOn { caller: whose.clone() }) };
        let mut statements = self.statements_here(&request, whose.as_deref());
        if self.engine.slot_map().nodes().len() > 1 {
            let body = serde_json::to_vec(&request).map_err(|e| Error::internal(e.to_string()))?;
            // One that does not answer has nothing to tell.
            for (_, answer) in self.engine.peers().act_on_all(action::STATEMENTS, &body, STATEMENTS_TIMEOUT).await {
                let told = answer.iter().flatten().filter_map(|body| serde_json::from_slice::<Vec<StatementInfo>>(body).ok());
                statements.extend(told.flatten());
            }
        }
        Ok(statements)
    }

    /// Stops the answers that are being read of a handle, which have to be the caller's own unless he may manage. Returns whether there
    /// are any, here.
    pub fn cancel(&self, handle: &Handle, caller: &Caller) -> bool {
        self.running.cancel(&handle.id, caller)
    }
}
