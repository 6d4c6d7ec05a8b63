//! Checks that the lists in `order.rs` agree with `DataFusion`'s defaults, and with the rules that users add to their own
//! sessions.

use datafusion::physical_optimizer::PhysicalOptimizerRule as _;
use datafusion::prelude::SessionContext;

use super::*;

const PROFILES: [Profile; 4] =
    [Profile::Server { spills: false }, Profile::Server { spills: true }, Profile::Python, Profile::Filter];

fn ours(profile: Profile) -> SessionState {
    session(profile, SessionConfig::new(), Arc::default()).unwrap()
}

/// Returns the names of a session's hooks and rules in execution order.
fn steps(state: &SessionState) -> Vec<String> {
    let hooks = state.expr_planners().iter().map(|planner| format!("{planner:?}"));
    let analyzer = state.analyzer().rules.iter().map(|rule| rule.name());
    let optimizer = state.optimizers().iter().map(|rule| rule.name());
    let physical = state.physical_optimizers().iter().map(|rule| rule.name());
    hooks.chain(analyzer.chain(optimizer).chain(physical).map(str::to_owned)).collect()
}

/// Asserts that a session has all these steps, in this order.
fn assert_has(state: &SessionState, mut wanted: Vec<String>) {
    let replaced = ["rewrite_set_comparison", "decorrelate_predicate_subquery", "decorrelate_lateral_join"];
    wanted.retain(|step| !replaced.contains(&step.as_str()));
    let mut found = steps(state);
    found.retain(|step| wanted.contains(step));
    assert_eq!(found, wanted);
}

#[test]
fn each_profile_has_the_steps_of_datafusion_in_their_order() {
    for profile in PROFILES {
        assert_has(&ours(profile), steps(&SessionContext::new().state()));
    }
}

#[test]
fn the_session_of_a_rust_user_gets_our_rules_in_the_same_order() {
    let builder = flightcache_datafusion::with_exact_literals(SessionStateBuilder::new().with_default_features());
    let mut users = flightcache_datafusion::rules::with_rules(builder, None).build();
    flightcache_datafusion::checked::register(&mut users).unwrap();
    assert_has(&ours(Profile::Python), steps(&users));
    // The server's session lacks this top-k rule, because the server applies it after the optimizer has run.
    let top_rows = flightcache_datafusion::top::SCAN_TOP_ROWS.name();
    assert_has(&ours(PROFILES[0]), steps(&users).into_iter().filter(|step| step != top_rows).collect());
}

#[test]
fn filters_meet_the_barrier_of_a_granted_view_last() {
    for profile in PROFILES.into_iter().filter(|profile| profile.is_server()) {
        let state = ours(profile);
        let rules = state.optimizers().iter().filter(|rule| rule.name() == "push_down_filter");
        let rules: Vec<String> = rules.map(|rule| format!("{rule:?}")).collect();
        assert!(
            matches!(&rules[..], [rule] if rule.starts_with("Around(OrientFilters(PushHarmlessFilters(PushDownFilter")),
            "{rules:?}"
        );
    }
}
