//! The recorded run of a fourth machine under load: the machine joins, a replica moves to it, that shard is split, and
//! the replica moves away again.
//!
//! The parts of the run are identified from the recorded disk and its WAL, not from the commands that were issued. The
//! run fails if any part left no evidence on disk.
//!
//! *Not covered*: the file in which a machine stores its incarnation before it has a node id (the simulator keeps that
//! in memory), and the disks of the nodes that admit the machine.

use kv_core::{
    disk::FileDisk,
    identity::load_map,
    log::record::Recovered,
    types::{LogIndex, ReplicaId},
};

use super::recording::{self, Part};
use crate::{
    disk::image::Image,
    simulator::{
        plan::Plan,
        scenarios::changes::stage::{CHILD, NEVER_MICROS, SECOND, SHARD, ScenarioDriver, StepResult},
        world::{
            World,
            cluster::{machine::IDENTITY, member::JoinResponse, tape::ExpectedState},
        },
    },
};

/// Index of the joining node, whose disk is recorded.
pub(super) const NODE: usize = 3;

/// Returns the plan for the run in which a new node joins the cluster. The plan has a single shard, so the cluster
/// doesn't automatically rebalance any replica onto the new node.
pub(super) fn plan(seed: u64) -> Plan {
    let mut plan = Plan { shards: 1, faults_micros: NEVER_MICROS, ..recording::plan(seed) };
    plan.members.joins = 1;
    plan.members.splits = 1;
    plan.settings.checkpoint_ticks = 10;
    plan.settings.kept_bytes_max = 4 * 1024;
    plan
}

/// Runs the join, move and split sequence. Fails the run if the sequence doesn't complete, even when a crash is
/// injected.
pub(super) fn play(world: &mut World) {
    if let Err(moment) = grow(&mut ScenarioDriver::new(world)) {
        world.fail("a join, a move and a split end", format!("it waited in vain until {moment}"));
    }
}

fn grow(stage: &mut ScenarioDriver) -> StepResult {
    stage.begin()?;
    stage.world.ask_to_join(0);
    stage.until("the machine has joined", |world| world.machines[NODE].process.is_some())?;
    stage.move_to(SHARD, &[0, 1, NODE])?;
    stage.request_split()?;
    stage.until_split()?;
    stage.until_dropped(1)?;
    stage.until("the dropped half is merged away", |world| world.dropped_on_disk(NODE).is_none())?;
    stage.run_for(2 * SECOND);
    stage.move_to(SHARD, &[0, 1, 2])?;
    stage.until("the replica is gone", |world| world.membership.map.members.removed.is_empty())
}

/// Returns the join response for the node whose disk was recorded. The response's shard map is replaced with the first
/// one that the node stored on disk.
pub(super) fn join_response(world: &World, moments: &[(Image, ExpectedState)]) -> Option<JoinResponse> {
    let machine = &world.machines[NODE];
    let stored = |(image, _): &(Image, ExpectedState)| {
        load_map(&mut image.disk().files(), machine.record().cluster_id()).ok()?
    };
    Some(JoinResponse { map: moments.iter().find_map(stored), ..machine.join_response.clone()? })
}

/// Divides the recorded run into its phases: the node joins, receives a replica, takes part in a split, and has the
/// replica moved away. Each phase ends at the first disk image that shows its result.
///
/// # Errors
/// Names the first phase whose result never appears on disk.
pub(super) fn parts(moments: &[(Image, ExpectedState)]) -> Result<Vec<Part>, String> {
    /// Checks whether the data directory's file names and the synced WAL show that a given phase of the run, such as
    /// the join, has completed.
    type PartPredicate = fn(&[String], &Recovered) -> bool;
    let results: [(&str, PartPredicate); 4] = [
        ("join", |names, _| names.iter().any(|name| name == IDENTITY)),
        ("move here", |_, log| {
            log.shards
                .get(&SHARD)
                .is_some_and(|own| own.install.is_some() && own.hard_state.commit > own.boundary.index)
        }),
        // The child replica was created from the parent's local files, not installed from a peer.
        ("split", |_, log| {
            log.shards.get(&CHILD).is_some_and(|own| own.boundary.index > LogIndex(0) && own.install.is_none())
        }),
        ("move away", |names, log| log.tombstones.keys().any(|ReplicaId(gone)| !names.contains(&format!("r{gone}")))),
    ];

    let mut parts = Vec::new();
    let mut from = 0;
    for (name, shows_result) in results {
        let is_done = |(image, expected): &(Image, ExpectedState)| {
            shows_result(&image.disk().files().list("").unwrap_or_default(), &expected.settled)
        };
        let steps = moments[from..].iter().position(is_done).filter(|steps| *steps > 0);
        let end = from + steps.ok_or_else(|| format!("the recorded disk shows no {name}"))?;
        parts.push(Part { name, steps: from..end, states: 0 });
        from = end;
    }
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::{
        recording::{Kind, Recording},
        *,
    };

    #[test]
    #[ignore = "slow"]
    fn a_run_missing_a_part_is_rejected() {
        let recording = Recording::record(Kind::Growth, 1).unwrap();
        for part in &recording.parts {
            assert!(parts(&recording.moments[..part.steps.end]).unwrap_err().ends_with(part.name));
        }
    }
}
