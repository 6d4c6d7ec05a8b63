//! Creating, removing and listing rules, and their metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::log::excerpt;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::action::{self, WarmFigures, WarmRule, WarmRuleStatus, WarmRulesRequest};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::TableDefinition;

use super::{PeerMessage, Warmer, listing};

/// Maximum time to wait for other nodes to report their statistics, or to store a rule.
const PATIENCE: Duration = Duration::from_secs(3);

impl Warmer {
    /// Responds to `flightcache.warm_rules`.
    pub async fn act(
        self: &Arc<Self>,
        request: WarmRulesRequest,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<Vec<WarmRuleStatus>> {
        let status = match (request.follow, request.unfollow) {
            (None, None) => return Ok(self.rules(caller).await),
            (Some(rule), None) => self.follow(rule, caller, meter).await?,
            (None, Some(name)) => self.unfollow(&name, caller).await?,
            (Some(_), Some(_)) => return Err(Error::invalid("a request has `follow` or `unfollow`, not both")),
        };
        if self.cluster().all_zones_map().nodes().len() > 1 {
            let version = *self.names().version().borrow();
            // Nodes that are not reached in time receive the change later.
            let mut replicated = self.names().replicated();
            let _ = tokio::time::timeout(PATIENCE, replicated.wait_for(|known| *known >= version)).await;
        }
        Ok(vec![status])
    }

    async fn follow(&self, rule: WarmRule, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<WarmRuleStatus> {
        caller.check_manage()?;
        let rule = rule.checked()?;
        // Planning validates the caller's right to read, the columns and the filter.
        listing::plan(&self.parts, &rule, caller, meter).await?;
        match self.status(&rule.name) {
            Some(known) if !self.may_see(&known.rule, caller) => {
                return Err(Error::new(
                    ErrorKind::Denied,
                    format!("the name {:?} is taken: give the warm rule another", rule.name),
                ));
            }
            Some(known) if known.is_configured => return Err(is_configured(&rule.name)),
            _ => self.names().put_warm_rule(&rule).await?,
        }
        caller.audit(&format!("create warm rule {}", rule.name), &rule.table, 0, 0, "ok");
        Ok(self.status_of(rule, false))
    }

    async fn unfollow(&self, name: &str, caller: &Caller) -> Result<WarmRuleStatus> {
        caller.check_manage()?;
        let unknown = || Error::new(ErrorKind::NotFound, format!("no warm rule {:?}", excerpt(name)));
        let status = self.status(name).filter(|known| self.may_see(&known.rule, caller)).ok_or_else(unknown)?;
        if status.is_configured {
            return Err(is_configured(name));
        }
        self.names().remove_warm_rule(name).await?;
        caller.audit(&format!("remove warm rule {name}"), &status.rule.table, 0, 0, "ok");
        Ok(status)
    }

    /// Returns the rules that users created, each with whether the caller may see it.
    pub fn created_rules(&self, caller: &Caller) -> Vec<(WarmRule, bool)> {
        let rules = self.rule_names().into_iter().filter_map(|name| self.rule(&name));
        rules.filter(|(_, is_configured)| !is_configured).map(|(rule, _)| (rule.clone(), self.may_see(&rule, caller))).collect()
    }

    /// Returns the rules on tables whose files the caller may read, with the statistics of all nodes.
    pub async fn rules(self: &Arc<Self>, caller: &Caller) -> Vec<WarmRuleStatus> {
        let mut names = self.rule_names();
        names.extend(self.all_holdings().into_keys());
        let mut rules: Vec<_> = names.iter().filter_map(|name| self.status(name)).collect();
        rules.retain(|status| self.may_see(&status.rule, caller));
        if rules.is_empty() {
            return rules;
        }
        let body = PeerMessage::Figures.body();
        let (mut own, responses) = tokio::join!(self.local_figures(), self.parts.peers.ask_all(action::WARMING, &body, PATIENCE));
        for status in &mut rules {
            let name = &status.rule.name;
            status.figures = own.remove(name).unwrap_or_default();
            let turn = self.holding(name).map(|holding| holding.turn()).filter(|turn| turn.rule == status.rule);
            // If the rule was edited, its load progress still refers to the old rule. Clear the progress, so that the rule is
            // reported as loading until its table has been listed again.
            status.figures.behind_ms.take_if(|_| turn.is_none());
            let left_out_bytes = turn.and_then(|turn| turn.listing).map_or(0, |listing| listing.left_out_bytes);
            status.figures.wanted_bytes = status.figures.wanted_bytes.saturating_add(left_out_bytes);
            status.figures.unfit_bytes = status.figures.unfit_bytes.saturating_add(left_out_bytes);
        }
        for (node, response) in responses {
            let parsed = response.ok().and_then(|results| serde_json::from_slice(results.first()?).ok());
            let mut theirs: Option<BTreeMap<String, WarmFigures>> = parsed;
            for status in &mut rules {
                match &mut theirs {
                    Some(theirs) => status.figures.merge(theirs.remove(&status.rule.name).unwrap_or_default()),
                    None => _ = status.figures.error.get_or_insert_with(|| format!("node {} does not respond", node.id)),
                }
            }
        }
        for status in &mut rules {
            status.figures.state().clone_into(&mut status.state);
        }
        rules
    }

    /// Returns the status of the warm rule `name`, without statistics. The rule may be known to this node, or be defined only
    /// in the configuration file of the rule's leader.
    fn status(&self, name: &str) -> Option<WarmRuleStatus> {
        let of_leader = || Some(self.holding(name)?.turn()).filter(|turn| turn.is_configured).map(|turn| (turn.rule, true));
        self.rule(name).or_else(of_leader).map(|(rule, is_configured)| self.status_of(rule, is_configured))
    }

    fn status_of(&self, rule: WarmRule, is_configured: bool) -> WarmRuleStatus {
        let figures = WarmFigures::default();
        let leader = self.holding(&rule.name).map(|holding| holding.turn().leader);
        WarmRuleStatus { rule, is_configured, state: figures.state().to_owned(), leader, figures }
    }

    /// Returns whether the caller may read the files of a rule's table. Does no I/O.
    ///
    /// If the files' location is unknown, the caller must be allowed both to manage the server and to read every source.
    fn may_see(&self, rule: &WarmRule, caller: &Caller) -> bool {
        let named =
            TableDefinition::parse(&rule.table).ok().and_then(|table| self.names().find(table.url(), &super::caller()).ok()?);
        let text = named.as_ref().map_or(&rule.table, |named| &named.text);
        if TableDefinition::may_read(text, caller) {
            return true;
        }
        let turn = self.holding(&rule.name).map(|holding| holding.turn()).filter(|turn| turn.rule.table == rule.table);
        match turn.and_then(|turn| turn.listing) {
            Some(listing) => TableDefinition::may_read(&listing.location, caller),
            None => caller.may_manage() && self.parts.tables.sources().iter().all(|source| caller.may_read(source.root())),
        }
    }

    /// Returns this node's statistics for each rule.
    pub(super) async fn local_figures(self: &Arc<Self>) -> BTreeMap<String, WarmFigures> {
        let holdings = self.all_holdings();
        if holdings.is_empty() {
            return BTreeMap::new();
        }
        let store = Arc::clone(&self.parts.store);
        let measure = move || holdings.into_iter().map(|(name, holding)| (name, holding.figures(&store))).collect();
        tokio::task::spawn_blocking(measure).await.unwrap_or_default()
    }

    /// Sets the gauges to this node's statistics. The labels of removed rules are dropped.
    ///
    /// Metrics can be read without credentials. If a rule's name would reveal its table, the rule is therefore labelled with a
    /// number instead, unless `is_open` says that the server has no access control.
    pub async fn publish_gauges(self: &Arc<Self>, is_open: bool) {
        let rules = self.local_figures().await;
        let metrics = self.parts.store.metrics();
        metrics.pinned_bytes.set(self.parts.store.memory().pinned_bytes() as i64);
        metrics.pin_capacity_bytes.set(self.parts.store.memory().pin_capacity_bytes() as i64);
        for gauges in [&metrics.warm_bytes, &metrics.warm_behind_seconds, &metrics.warm_interval_seconds, &metrics.warm_failing] {
            gauges.reset();
        }
        let mut unnamed = 0;
        for (name, figures) in &rules {
            let Some(holding) = self.holding(name) else { continue };
            let WarmRule { table, every, .. } = holding.turn().rule;
            let is_hidden = !is_open && (*name == table || name.starts_with(&format!("{table}#")) || name.contains('/'));
            unnamed += u32::from(is_hidden);
            let label = if is_hidden { format!("unnamed-{unnamed}") } else { name.clone() };
            let bytes = [
                ("wanted", figures.wanted_bytes),
                ("resident", figures.resident_bytes),
                ("pinned", figures.pinned_bytes),
                ("disk", figures.disk_bytes),
                ("pending", figures.pending_bytes),
                ("unfit", figures.unfit_bytes),
            ];
            for (kind, bytes) in bytes {
                metrics.warm_bytes.with_label_values(&[label.as_str(), kind]).set(bytes as i64);
            }
            let behind = figures.behind_ms.map_or_else(|| holding.age(), Duration::from_millis);
            metrics.warm_behind_seconds.with_label_values(&[&label]).set(behind.as_secs() as i64);
            metrics.warm_interval_seconds.with_label_values(&[&label]).set(every.as_secs() as i64);
            metrics.warm_failing.with_label_values(&[&label]).set(i64::from(figures.error.is_some()));
        }
    }
}

fn is_configured(name: &str) -> Error {
    Error::new(ErrorKind::Denied, format!("the warm rule {name:?} comes from a server's settings, and can be changed only there"))
}
