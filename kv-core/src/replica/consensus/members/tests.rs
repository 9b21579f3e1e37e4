use std::collections::BTreeMap;

use proptest::prelude::*;
use raft::{Config, RawNode, storage::MemStorage};

use super::*;
use crate::model::types::MapVersion;

fn ids(ids: &[u64]) -> Vec<ReplicaId> {
    ids.iter().copied().map(ReplicaId).collect()
}

fn configuration(voters: &[u64], learners: &[u64]) -> Configuration {
    let nodes = voters.iter().chain(learners).map(|id| (ReplicaId(*id), NodeId(*id % 10))).collect();
    Configuration { voters: ids(voters), learners: ids(learners), nodes, ..Configuration::default() }
}

fn plan(replicas: &[u64]) -> Plan {
    let replicas = replicas.iter().map(|id| ReplicaPlace { replica: ReplicaId(*id), node: NodeId(*id % 10) }).collect();
    Plan { number: MapVersion(5), replicas, others: Vec::new() }
}

/// Carries a plan out. All but `silent` answer at once; the leader is the lowest voter that answers.
fn carry_out(mut configuration: Configuration, plan: &Plan, silent: &[u64]) -> (Configuration, Vec<String>) {
    let mut steps = Vec::new();
    let mut leader = *configuration.voters.iter().find(|voter| !silent.contains(&voter.0)).unwrap();
    loop {
        assert!(steps.len() < 20, "{steps:?}");
        match next_step(&configuration, Some(plan), leader, |replica| !silent.contains(&replica.0)) {
            Next::Propose(step) => {
                steps.push(format!("{step:?}"));
                configuration = configuration.after(&ConfigurationChange { plan: plan.number, step }).unwrap();
                let live =
                    |half: &[ReplicaId]| half.iter().filter(|id| !silent.contains(&id.0)).count() > half.len() / 2;
                assert!(live(&configuration.voters), "{configuration:?}");
                assert!(!configuration.is_joint() || live(&configuration.voters_outgoing), "{configuration:?}");
            }
            Next::HandOver(ready) => {
                steps.push(format!("leader {}", ready[0]));
                leader = ready[0];
            }
            Next::Wait(_) | Next::Nothing => return (configuration, steps),
        }
    }
}

#[test]
fn a_dead_replica_is_replaced_by_a_new_one() {
    let (after, steps) = carry_out(configuration(&[22, 23, 24], &[]), &plan(&[22, 24, 40]), &[23]);
    assert_eq!((after.voters, after.learners), (ids(&[22, 24, 40]), ids(&[])));
    assert_eq!(steps.len(), 4, "{steps:?}");
    assert!(after.nodes.keys().eq(ids(&[22, 24, 40]).iter()));
}

#[test]
fn a_leader_that_has_to_go_hands_over_first() {
    let (after, steps) = carry_out(configuration(&[1], &[]), &plan(&[2, 3, 4]), &[]);
    assert_eq!(after.voters, ids(&[2, 3, 4]));
    assert!(steps.contains(&"leader 2".to_owned()), "{steps:?}");
}

#[test]
fn a_leader_without_a_vote_hands_over_and_never_removes_itself() {
    let group = configuration(&[1, 2], &[3]);
    let next = |plan: Option<&Plan>| next_step(&group, plan, ReplicaId(3), |replica| replica != ReplicaId(1));
    assert_eq!(next(Some(&plan(&[1, 2]))), Next::HandOver(ids(&[2])));
    assert_eq!(next(None), Next::HandOver(ids(&[2])));
}

#[test]
fn nothing_is_done_that_the_new_voters_could_not_bear() {
    // Two of the three that are to vote are silent.
    let (after, _) = carry_out(configuration(&[1, 2, 3], &[]), &plan(&[1, 2, 4]), &[2, 4]);
    assert_eq!((after.voters, after.learners), (ids(&[1, 2, 3]), ids(&[4])));
    // Five with two silent shrink to the three that are left.
    let (after, _) = carry_out(configuration(&[1, 2, 3, 4, 5], &[]), &plan(&[1, 2, 3]), &[4, 5]);
    assert_eq!(after.voters, ids(&[1, 2, 3]));
}

#[test]
fn a_plan_that_was_given_up_leaves_nothing() {
    let mut half_way = configuration(&[1, 2, 3], &[4]);
    half_way.plan = MapVersion(4);
    let (after, _) = carry_out(half_way.clone(), &plan(&[1, 2, 3]), &[]);
    assert_eq!((&after.voters, &after.learners), (&ids(&[1, 2, 3]), &ids(&[])));
    let late = ConfigurationChange { plan: MapVersion(4), step: ConfigurationStep::Add(plan(&[4]).replicas[0]) };
    assert!(after.after(&late).is_err(), "a change of the former plan comes too late");
}

fn steps() -> impl Strategy<Value = ConfigurationStep> {
    let some = || prop::collection::btree_set(1_u64..7, 0..3).prop_map(|ids| ids.into_iter().map(ReplicaId).collect());
    prop_oneof![
        (1_u64..7).prop_map(|id| ConfigurationStep::Add(ReplicaPlace { replica: ReplicaId(id), node: NodeId(id) })),
        (some(), some()).prop_map(|(promote, demote)| ConfigurationStep::Vote { promote, demote }),
        Just(ConfigurationStep::Leave),
        Just(ConfigurationStep::Note),
        (1_u64..7).prop_map(|id| ConfigurationStep::Remove(ReplicaId(id))),
    ]
}

proptest! {
    /// Whatever steps are admitted, raft comes to the same members. `hand_out_changes` relies on it.
    #[test]
    fn raft_comes_to_the_same_members(steps in prop::collection::vec(steps(), 1..30)) {
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let storage = MemStorage::new_with_conf_state((vec![1, 2], vec![3]));
        let mut raft = RawNode::new(&Config::new(1), storage, &logger).unwrap();
        let nodes: BTreeMap<_, _> = (1..=3).map(|id| (ReplicaId(id), NodeId(id))).collect();
        let mut own = Configuration { voters: ids(&[1, 2]), learners: ids(&[3]), nodes, ..Configuration::default() };
        for step in steps {
            let change = ConfigurationChange { plan: MapVersion(1), step };
            prop_assert_eq!(ConfigurationChange::decode(change.encode()), Ok(change.clone()));
            if let Ok(next) = own.after(&change) {
                let told = raft.apply_conf_change(&change_to_raft(&change.step, &own)).unwrap();
                prop_assert!(is_same(&told, &next), "{:?} and {:?} after {:?}", told, next, change);
                let mut bytes = Vec::new();
                next.encode(&mut bytes);
                prop_assert_eq!(Configuration::decode(&mut crate::model::codec::Reader::new(bytes.into())), Ok(next.clone()));
                own = next;
            }
        }
    }
}
