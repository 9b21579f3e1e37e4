//! The building blocks of scenarios: cluster operations, waits for specific steps, and faults that last until they are
//! explicitly healed.

use fastrand::Rng;
use kv_core::{
    command::{ClusterCommand, Command, decode_batch},
    configuration::Configuration,
    io::Operation,
    level::Level,
    log::record::{LogEntry, Record},
    shard_map::{ReplicaPlace, ShardMap, ShardRow},
    types::{META_SHARD, NodeId, ShardId, Value},
};

use crate::{
    invariants::shards::moves_end::{self, MovesEnd},
    simulator::world::{
        World,
        cluster::disturbances::{MessageFilter, Mute},
    },
};

/// The shard that scenarios move or split.
pub(crate) const SHARD: ShardId = ShardId(1);
/// The new shard that the first split of `SHARD` creates.
pub(crate) const CHILD: ShardId = ShardId(2);
/// One second, in microseconds.
pub(crate) const SECOND: u64 = 1_000_000;
/// An effectively infinite duration, in microseconds, for a run's fault injection phase. Random node joins and shard
/// splits are spread over that phase, so in practice they then only happen when a scenario requests them.
pub(crate) const NEVER_MICROS: u64 = 1 << 60;
/// Size of a [`large_value`], in bytes.
pub(crate) const LARGE_VALUE_BYTES: usize = 64 * 1024;
/// Timeout for a scenario step, or for an unobstructed move to finish, in microseconds. Such a move normally takes
/// about two seconds.
const WAIT_MICROS_MAX: u64 = 30 * SECOND;

/// The result of a scenario step. `Err` describes the condition that the scenario timed out waiting for.
pub(crate) type StepResult = Result<(), &'static str>;

/// Drives a simulated cluster through a scripted scenario, with helpers to issue operations, wait for conditions and
/// inject faults.
pub(crate) struct ScenarioDriver<'a> {
    pub(crate) world: &'a mut World,
    /// The nodes that stay down after fault injection stops, until the remaining nodes have served all requests.
    away: Vec<usize>,
    /// The plan's original duration of a checkpoint thread step, in microseconds, which is restored after a slowdown.
    step_micros: u64,
}

impl<'a> ScenarioDriver<'a> {
    pub(crate) fn new(world: &'a mut World) -> Self {
        Self { away: Vec::new(), step_micros: world.plan.costs.step_micros, world }
    }

    /// Waits until the meta shard has stored the shard map, then runs the workload for one to two seconds so that
    /// there is some data.
    pub(crate) fn begin(&mut self) -> StepResult {
        self.until("the map is stored", |world| {
            world.membership.map.members.level > Level::FIRST && world.observer.map().is_some()
        })?;
        let micros = self.world.plan.stream("first order").u64(SECOND..2 * SECOND);
        self.run_for(micros);
        Ok(())
    }

    /// Returns the indexes of the cluster's six nodes, ordered by their role in `shard`: first the leader, then the
    /// nodes with its other replicas, then the remaining nodes.
    pub(super) fn nodes(&self, shard: ShardId) -> [usize; 6] {
        let mut nodes = [0, 1, 2, 3, 4, 5];
        nodes.sort_by_key(|node| (self.world.leader_of(shard) != Some(*node), !holds(self.world, *node, shard)));
        nodes
    }

    pub(crate) fn run_for(&mut self, micros: u64) {
        self.world.run_until(self.world.now + micros);
    }

    /// Runs the simulation until `condition` holds. On timeout, returns `description` as the error.
    pub(crate) fn until(&mut self, description: &'static str, condition: impl Fn(&World) -> bool) -> StepResult {
        self.within(WAIT_MICROS_MAX, condition).ok_or(description)
    }

    /// Runs the simulation until `condition` holds, for at most `micros` microseconds. Returns false on timeout or if
    /// the run failed.
    pub(crate) fn within(&mut self, micros: u64, condition: impl Fn(&World) -> bool) -> bool {
        let limit = self.world.now + micros;
        while self.world.failure.is_none() && self.world.now < limit {
            if condition(self.world) {
                return true;
            }
            self.world.run_until(self.world.queue.next_at().map_or(limit, |at| at.min(limit)));
        }
        false
    }

    /// Sends a cluster command for `shard` to the meta shard's leader, retrying every second until `is_reflected` holds
    /// for the shard map.
    fn request(
        &mut self,
        shard: ShardId,
        command: impl Fn(&ShardRow) -> ClusterCommand,
        is_reflected: impl Fn(&ShardMap) -> bool,
    ) -> StepResult {
        for _ in 0..WAIT_MICROS_MAX / SECOND {
            let command = self.world.membership.map.shards.iter().find(|row| row.shard == shard).map(&command);
            if let Some((leader, command)) = self.world.leader_of(META_SHARD).zip(command) {
                self.world.ask_for(leader, META_SHARD, Operation::ChangeCluster(Box::new(command)));
            }
            if self.within(SECOND, |world| is_reflected(&world.membership.map)) {
                return Ok(());
            }
        }
        Err("the operation is taken")
    }

    /// Requests that a shard's replicas move to the given nodes, and waits until the shard map lists the move as
    /// pending.
    pub(super) fn request_move(&mut self, shard: ShardId, nodes: &[usize]) -> StepResult {
        let nodes: Vec<_> = nodes.iter().map(|node| NodeId(*node as u64 + 1)).collect();
        let are_these = |places: &[ReplicaPlace]| places.iter().map(|place| &place.node).eq(&nodes);
        self.request(
            shard,
            |row| ClusterCommand::Plan { shard, epoch: row.epoch, nodes: nodes.clone() },
            |map| map.members.plans.get(&shard).is_some_and(|plan| are_these(&plan.replicas)),
        )
    }

    /// Reorders a shard's replicas to match `nodes`, which makes the first of them the preferred leader.
    pub(crate) fn reorder(&mut self, shard: ShardId, nodes: &[usize]) -> StepResult {
        let nodes: Vec<_> = nodes.iter().map(|node| NodeId(*node as u64 + 1)).collect();
        self.request(
            shard,
            |row| ClusterCommand::Plan { shard, epoch: row.epoch, nodes: nodes.clone() },
            |map| map.shards.iter().any(|row| row.shard == shard && row.nodes() == nodes),
        )
    }

    /// Moves a shard's replicas to the given nodes and waits for the move. Fails the run if the move doesn't finish in
    /// time.
    pub(crate) fn move_to(&mut self, shard: ShardId, nodes: &[usize]) -> StepResult {
        self.request_move(shard, nodes)?;
        self.finish_moves(|stage| stage.run_for(SECOND / 10));
        Ok(())
    }

    /// Waits for all moves to finish despite any active faults, and fails the run on timeout. `meanwhile` is called
    /// between checks and must advance simulated time.
    pub(super) fn finish_moves(&mut self, meanwhile: impl Fn(&mut Self)) {
        let mut moves = MovesEnd::within(WAIT_MICROS_MAX);
        while self.world.failure.is_none() {
            match moves.check(self.world.now, &self.world.membership.map) {
                Ok(true) => return,
                Ok(false) => meanwhile(self),
                Err(what) => self.world.fail(moves_end::NAME, what),
            }
        }
    }

    /// Requests a split of [`SHARD`], and waits until the split appears in the shard map.
    pub(crate) fn request_split(&mut self) -> StepResult {
        self.request_split_of(SHARD)
    }

    /// Requests a split of the given shard, and waits until the split appears in the shard map.
    pub(super) fn request_split_of(&mut self, shard: ShardId) -> StepResult {
        self.request(
            shard,
            |row| ClusterCommand::Split { shard, epoch: row.epoch },
            |map| map.members.splits.contains_key(&shard),
        )
    }

    pub(crate) fn until_split(&mut self) -> StepResult {
        self.until("the split is done", |world| world.membership.map.members.splits.is_empty())
    }

    /// Waits until the shard [`SHARD`] has dropped the records that splits left behind for at least `children` child
    /// shards.
    pub(crate) fn until_dropped(&mut self, children: usize) -> StepResult {
        self.until("the child is dropped", |world| {
            world.observer.header(SHARD).is_some_and(|header| header.dropped.len() >= children)
        })
    }

    /// Waits until the latest committed Raft configuration of [`SHARD`] matches `predicate`.
    pub(super) fn until_group(
        &mut self,
        description: &'static str,
        predicate: impl Fn(&Configuration) -> bool,
    ) -> StepResult {
        self.until(description, |world| world.observer.groups.newest(SHARD).is_some_and(&predicate))
    }

    /// Waits until the Raft group of [`SHARD`] has completed a change of its voters and left the joint configuration.
    /// At that point, only the leader knows that the change is committed.
    pub(super) fn until_voters_changed(&mut self) -> StepResult {
        let before = self.world.observer.groups.newest(SHARD).map(|group| group.voters.clone());
        self.until_group("the voters have changed", |group| !group.is_joint() && Some(&group.voters) != before.as_ref())
    }

    pub(super) fn mute(&mut self, one: &[usize], other: &[usize], about: MessageFilter) {
        self.world.trace.log(self.world.now, || format!("MUTE {about:?} between {one:?} and {other:?}, from 0"));
        self.world.mutes.push(Mute { sides: [one.to_vec(), other.to_vec()], about });
    }

    /// Drops all messages that match `about` between `nodes` and the rest of the cluster.
    pub(super) fn isolate(&mut self, nodes: &[usize], about: MessageFilter) {
        let others: Vec<_> = (0..self.world.machines.len()).filter(|node| !nodes.contains(node)).collect();
        self.mute(nodes, &others, about);
    }

    pub(super) fn unmute(&mut self) {
        self.world.mutes.clear();
    }

    /// Sets the duration of every checkpoint thread step to `micros` microseconds, or restores the plan's duration if
    /// `None`.
    pub(super) fn slow_checkpoints(&mut self, micros: Option<u64>) {
        self.world.plan.costs.step_micros = micros.unwrap_or(self.step_micros);
    }

    /// Cuts a node's power, before any part of its pending WAL block is written.
    pub(super) fn crash(&mut self, node: usize) {
        if let Some(process) = &mut self.world.machines[node].process {
            process.writing = None;
        }
        self.world.stop(node, true, "crashed");
    }

    pub(crate) fn restart(&mut self, node: usize) {
        self.crash(node);
        self.world.schedule_start(node, 0);
    }

    /// Crashes a node and keeps it down even after fault injection stops, so that the other nodes must serve requests
    /// without it.
    pub(super) fn lose(&mut self, node: usize) {
        self.crash(node);
        self.away.push(node);
    }

    /// Heals all faults and starts the run's final, fault-free phase. Nodes that were stopped with `lose` stay down.
    pub(super) fn heal_faults(mut self) {
        self.unmute();
        self.slow_checkpoints(None);
        self.world.begin_quiet_phase();
        for node in self.away {
            // Cancel the restart that `begin_quiet_phase` just scheduled.
            self.world.machines[node].start += 1;
            self.world.away.insert(node);
        }
    }
}

/// Returns a large value that starts with `random_bytes` random bytes. The rest is padding that compresses to almost
/// nothing.
pub(crate) fn large_value(rng: &mut Rng, random_bytes: usize) -> Value {
    let mut bytes = vec![b'.'; LARGE_VALUE_BYTES];
    rng.fill(&mut bytes[..random_bytes]);
    Value::new(bytes).expect("it is below the limit")
}

/// Returns whether the node is running and has a replica of the shard.
pub(super) fn holds(world: &World, node: usize, shard: ShardId) -> bool {
    world.machines[node].shard_status(shard).is_some()
}

/// Returns whether the node is about to write a record that matches `predicate` to its WAL.
pub(super) fn writes(world: &World, node: usize, predicate: impl Fn(&Record) -> bool) -> bool {
    let batch = world.machines[node].process.as_ref().and_then(|process| process.writing.as_ref());
    batch.is_some_and(|batch| batch.records.iter().any(predicate))
}

/// Returns whether a Raft entry contains a split's cut.
pub(crate) fn is_cut(entry: &LogEntry) -> bool {
    decode_batch(&entry.data).is_ok_and(|commands| commands.iter().any(|command| matches!(command, Command::Split(_))))
}

/// Returns whether the node is about to write a Raft entry of [`SHARD`] that matches `predicate` to its WAL.
pub(crate) fn writes_entry(world: &World, node: usize, predicate: impl Fn(&LogEntry) -> bool) -> bool {
    writes(world, node, |record| matches!(record, Record::Entry { shard: SHARD, entry } if predicate(entry)))
}
