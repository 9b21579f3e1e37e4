//! Tests that a cluster bootstraps exactly once, for every kind of fault at every step.

use kv_sim::simulator::{
    scenarios::bootstrap_steps::{Outcome, enumerate},
    world::{bootstrap::steps::BootstrapFault, cluster::member::Interruption},
};

fn all_hold(nodes: u64) -> Vec<Outcome> {
    let outcomes = enumerate(nodes);
    println!("{} places in a founding of {nodes}", outcomes.len());
    for outcome in &outcomes {
        assert!(outcome.failure.is_none(), "{:?}: {}", outcome.place, outcome.failure.as_ref().unwrap());
        let is_wipe = outcome.place.what == BootstrapFault::Cut(Interruption::Disk);
        let may_be_away = |node: &usize| is_wipe && *node == outcome.place.node;
        assert!(outcome.away.iter().all(may_be_away), "{:?}: {:?} are away", outcome.place, outcome.away);
    }
    outcomes
}

#[test]
#[ignore = "slow"]
fn a_cluster_of_one_bootstraps_whatever_happens_at_each_step() {
    let outcomes = all_hold(1);
    assert!(outcomes.len() > 30, "{}", outcomes.len());
    assert!(outcomes.iter().all(|outcome| outcome.was_reached), "{}", outcomes.len());
}

#[test]
#[ignore = "slow"]
fn a_cluster_of_three_bootstraps_whatever_happens_at_each_step() {
    let outcomes = all_hold(3);
    let reached = outcomes.iter().filter(|outcome| outcome.was_reached).count();
    assert!(outcomes.len() > 300, "{reached} of {} reached", outcomes.len());
    assert_eq!(reached, outcomes.len(), "{reached} of {} reached", outcomes.len());
    // Losing a disk is harmless until the bootstrap record names it. After that, its node can't rejoin, unless it is
    // the lowest member and no other member has adopted its record yet.
    let wiped = || outcomes.iter().filter(|outcome| outcome.place.what == BootstrapFault::Cut(Interruption::Disk));
    let away = wiped().filter(|outcome| !outcome.away.is_empty()).count();
    assert!(away > 5, "{away} of {} nodes with a lost disk are away", wiped().count());
    assert!(wiped().count() - away > 5, "{away} of {} nodes with a lost disk are away", wiped().count());
}
