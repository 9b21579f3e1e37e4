//! Tests of how the cluster state marks shards whose preferred leader was chosen by an operator.

use super::*;
use crate::model::cluster_settings::{Setting, zone_hash};

const FIRST: ShardId = ShardId(1);
const SECOND: ShardId = ShardId(2);

/// A cluster state with four nodes and two shards, together with every record that it has written.
struct Fixture {
    state: ClusterState,
    nodes: BTreeMap<NodeId, NodeDescription>,
    changes: Changes,
}

impl Fixture {
    fn new() -> Self {
        let mut state = ClusterState::default();
        let mut changes = Vec::new();
        let initial_members = state.bootstrap(&record(4, 2, 3).layout(), &BTreeMap::new(), &mut changes);
        Self { state, nodes: initial_members.into_iter().map(|node| (node.node, node)).collect(), changes }
    }

    fn apply(&mut self, command: &ClusterCommand) -> ClusterOutcome {
        self.state.apply(command, Level::LEADER_PLACEMENT, MapVersion(2), &self.nodes, &mut self.changes).0
    }

    fn row(&self, shard: ShardId) -> ShardRow {
        self.state.rows[&shard].row.clone()
    }

    /// Returns the shard's node list rotated by one, which makes a different node the preferred leader.
    fn reordered(&self, shard: ShardId) -> Vec<NodeId> {
        let mut nodes = self.row(shard).nodes();
        nodes.rotate_left(1);
        nodes
    }

    /// Returns the shard's node list with the last node replaced by the cluster's only node that has no replica of the
    /// shard.
    fn moved(&self, shard: ShardId) -> Vec<NodeId> {
        let mut nodes = self.row(shard).nodes();
        let free = (1..=4).map(NodeId).find(|node| !nodes.contains(node)).unwrap();
        nodes[2] = free;
        nodes
    }

    fn lead(&mut self, shard: ShardId, nodes: Vec<NodeId>) {
        let command = ClusterCommand::SetPreferredLeader { shard, epoch: self.row(shard).epoch, nodes };
        assert_eq!(self.apply(&command), ClusterOutcome::Done);
    }

    fn plan(&mut self, shard: ShardId, nodes: Vec<NodeId>) {
        let command = ClusterCommand::Plan { shard, epoch: self.row(shard).epoch, nodes };
        assert_eq!(self.apply(&command), ClusterOutcome::Done);
    }

    fn set(&mut self, setting: Setting, value: Option<u64>) {
        assert_eq!(self.apply(&ClusterCommand::Policy(PolicyChange::Set(setting, value))), ClusterOutcome::Done);
    }

    /// Chooses a different preferred leader for both shards, as an operator would.
    fn choose_all(&mut self) {
        for shard in [FIRST, SECOND] {
            let nodes = self.reordered(shard);
            self.lead(shard, nodes);
        }
    }

    /// Returns the cluster state that a node would load from the written records.
    fn loaded(&self) -> ClusterState {
        let newest: BTreeMap<_, _> = self.changes.iter().cloned().collect();
        let mut loaded = ClusterState::default();
        for (record_key, bytes) in newest {
            if let Some(bytes) = bytes {
                loaded.restore(&record_key, bytes.into()).unwrap();
            }
        }
        loaded
    }

    /// Asserts that exactly `shards` are marked as having an operator-chosen leader, both in memory and in the written
    /// records.
    #[track_caller]
    fn assert_chosen(&self, shards: &[ShardId]) {
        let expected: BTreeSet<ShardId> = shards.iter().copied().collect();
        assert_eq!(self.state.chosen_leaders, expected, "in memory");
        assert_eq!(self.loaded().chosen_leaders, expected, "in the records");
    }
}

#[test]
fn a_choice_reorders_the_row_and_marks_it_and_a_plan_only_reorders() {
    let mut stored = Fixture::new();
    let chosen = stored.reordered(FIRST);
    stored.lead(FIRST, chosen.clone());
    let planned = stored.reordered(SECOND);
    stored.plan(SECOND, planned.clone());

    assert_eq!(stored.row(FIRST).nodes(), chosen);
    assert_eq!(stored.row(SECOND).nodes(), planned);
    stored.assert_chosen(&[FIRST]);
}

#[test]
fn a_state_with_marks_is_read_back_from_its_records() {
    let mut stored = Fixture::new();
    stored.set(Setting::Leaders, Some(1));
    stored.choose_all();

    stored.assert_chosen(&[FIRST, SECOND]);
    assert_eq!(stored.loaded(), stored.state);
}

#[test]
fn the_choice_of_the_present_leader_marks_the_row_and_does_not_change_it() {
    let mut stored = Fixture::new();
    let before = stored.row(FIRST);
    stored.lead(FIRST, before.nodes());

    assert_eq!(stored.row(FIRST), before);
    stored.assert_chosen(&[FIRST]);
}

#[test]
fn a_choice_for_an_outdated_row_marks_nothing() {
    let mut stored = Fixture::new();
    let before = stored.row(FIRST);
    let nodes = stored.reordered(FIRST);
    stored.plan(FIRST, nodes);

    let late = ClusterCommand::SetPreferredLeader { shard: FIRST, epoch: before.epoch, nodes: before.nodes() };
    assert_eq!(stored.apply(&late), ClusterOutcome::NotChanged(NoChangeReason::Outdated));
    stored.assert_chosen(&[]);
}

#[test]
fn a_choice_during_a_move_marks_nothing() {
    let mut stored = Fixture::new();
    let moved = stored.moved(FIRST);
    stored.plan(FIRST, moved);

    let chosen = stored.reordered(FIRST);
    stored.lead(FIRST, chosen);
    stored.assert_chosen(&[]);
}

#[test]
fn a_later_plan_clears_the_mark_of_its_shard_if_it_changes_anything() {
    let mut stored = Fixture::new();
    stored.choose_all();

    let same = stored.row(FIRST).nodes();
    stored.plan(FIRST, same);
    stored.assert_chosen(&[FIRST, SECOND]);

    let reordered = stored.reordered(FIRST);
    stored.plan(FIRST, reordered);
    stored.assert_chosen(&[SECOND]);

    let moved = stored.moved(SECOND);
    stored.plan(SECOND, moved);
    stored.assert_chosen(&[]);
}

#[test]
fn a_setting_for_leaders_clears_all_marks_even_if_its_value_stays() {
    for (setting, value) in [(Setting::Leaders, 1), (Setting::LeaderZone, zone_hash("east"))] {
        let mut stored = Fixture::new();
        for next in [Some(value), Some(value), None] {
            stored.choose_all();
            stored.assert_chosen(&[FIRST, SECOND]);

            stored.set(setting, next);
            stored.assert_chosen(&[]);
        }
    }
}

#[test]
fn other_settings_keep_the_marks() {
    let mut stored = Fixture::new();
    stored.choose_all();
    stored.set(Setting::SlowMs, Some(0));
    stored.set(Setting::RepairMinutes, Some(30));
    stored.assert_chosen(&[FIRST, SECOND]);
}
