//! The means of a scenario: operations, waits for a certain step, and faults that last until they are ended.

use fastrand::Rng;
use kv_core::{
    command::ClusterCommand,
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

/// The shard that is moved or split.
pub(crate) const SHARD: ShardId = ShardId(1);
/// The shard that is split off.
pub(crate) const CHILD: ShardId = ShardId(2);
/// A second, in microseconds.
pub(crate) const SECOND: u64 = 1_000_000;
/// A phase with faults so long that the joins and splits of a plan come only when a scenario requests them.
pub(crate) const NEVER_MICROS: u64 = 1 << 60;
/// The size of a [`large_value`].
pub(crate) const LARGE_VALUE_BYTES: usize = 64 * 1024;
/// The longest wait for a step, or for the end of a move that nothing hinders. Such a move takes about two seconds.
const WAIT_MICROS_MAX: u64 = 30 * SECOND;

/// `Err` names the moment for which a scenario waited in vain.
pub(crate) type StepResult = Result<(), &'static str>;

/// A world in which a scenario is played.
pub(crate) struct ScenarioDriver<'a> {
    pub(crate) world: &'a mut World,
    /// Nodes that stay down in the quiet phase, until the others have served everything.
    away: Vec<usize>,
    /// The plan's time for a step of a checkpoint thread.
    step_micros: u64,
}

impl<'a> ScenarioDriver<'a> {
    pub(crate) fn new(world: &'a mut World) -> Self {
        Self { away: Vec::new(), step_micros: world.plan.costs.step_micros, world }
    }

    /// Waits until members can change, and there is some data.
    pub(crate) fn begin(&mut self) -> StepResult {
        self.until("the level is raised", |world| world.observer.level(SHARD) >= Some(Level::MEMBERS))?;
        let micros = self.world.plan.stream("first order").u64(SECOND..2 * SECOND);
        self.run_for(micros);
        Ok(())
    }

    /// The six nodes: the shard's leader, its other replicas, then the rest.
    pub(super) fn nodes(&self, shard: ShardId) -> [usize; 6] {
        let mut nodes = [0, 1, 2, 3, 4, 5];
        nodes.sort_by_key(|node| (self.world.leader_of(shard) != Some(*node), !holds(self.world, *node, shard)));
        nodes
    }

    pub(crate) fn run_for(&mut self, micros: u64) {
        self.world.run_until(self.world.now + micros);
    }

    /// Runs up to the first microsecond at which a condition holds.
    pub(crate) fn until(&mut self, moment: &'static str, condition: impl Fn(&World) -> bool) -> StepResult {
        self.within(WAIT_MICROS_MAX, condition).then_some(()).ok_or(moment)
    }

    /// The same for a limited time; false if the condition did not come to hold.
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

    /// Sends an operation about a shard again and again, until the map shows it.
    fn request(
        &mut self,
        shard: ShardId,
        command: impl Fn(&ShardRow) -> ClusterCommand,
        shows: impl Fn(&ShardMap) -> bool,
    ) -> StepResult {
        for _ in 0..WAIT_MICROS_MAX / SECOND {
            let command = self.world.membership.map.shards.iter().find(|row| row.shard == shard).map(&command);
            if let Some((leader, command)) = self.world.leader_of(META_SHARD).zip(command) {
                self.world.ask_for(leader, META_SHARD, Operation::ChangeCluster(Box::new(command)));
            }
            if self.within(SECOND, |world| shows(&world.membership.map)) {
                return Ok(());
            }
        }
        Err("the operation is taken")
    }

    /// Has a shard's replicas planned on these nodes.
    pub(super) fn request_move(&mut self, shard: ShardId, nodes: &[usize]) -> StepResult {
        let nodes: Vec<_> = nodes.iter().map(|node| NodeId(*node as u64 + 1)).collect();
        let are_these = |places: &[ReplicaPlace]| places.iter().map(|place| &place.node).eq(&nodes);
        self.request(
            shard,
            |row| ClusterCommand::Plan { shard, epoch: row.epoch, nodes: nodes.clone() },
            |map| map.members.plans.get(&shard).is_some_and(|plan| are_these(&plan.replicas)),
        )
    }

    /// Gives a shard's replicas another order, and so the shard another preferred leader.
    pub(crate) fn reorder(&mut self, shard: ShardId, nodes: &[usize]) -> StepResult {
        let nodes: Vec<_> = nodes.iter().map(|node| NodeId(*node as u64 + 1)).collect();
        self.request(
            shard,
            |row| ClusterCommand::Plan { shard, epoch: row.epoch, nodes: nodes.clone() },
            |map| map.shards.iter().any(|row| row.shard == shard && row.nodes() == nodes),
        )
    }

    /// Requests a move that has to end.
    pub(crate) fn move_to(&mut self, shard: ShardId, nodes: &[usize]) -> StepResult {
        self.request_move(shard, nodes)?;
        self.finish_moves(|stage| stage.run_for(SECOND / 10));
        Ok(())
    }

    /// Fails the run unless all moves end, in spite of the faults that last. `meanwhile` lets some time pass.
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

    /// Has the split of [`SHARD`] planned.
    pub(crate) fn request_split(&mut self) -> StepResult {
        self.request_split_of(SHARD)
    }

    /// Has the split of a shard planned.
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

    /// Waits until [`SHARD`] has committed the drop of so many children.
    pub(crate) fn until_dropped(&mut self, children: usize) -> StepResult {
        self.until("the child is dropped", |world| {
            world.observer.header(SHARD).is_some_and(|header| header.dropped.len() >= children)
        })
    }

    /// Waits until such a configuration of [`SHARD`] is committed.
    pub(super) fn until_group(
        &mut self,
        moment: &'static str,
        predicate: impl Fn(&Configuration) -> bool,
    ) -> StepResult {
        self.until(moment, |world| world.observer.groups.newest(SHARD).is_some_and(&predicate))
    }

    /// Waits until [`SHARD`] has entered a joint configuration, and left it. Only its leader knows yet.
    pub(super) fn until_voters_changed(&mut self) -> StepResult {
        let before = self.world.observer.groups.newest(SHARD).map(|group| group.voters.clone());
        self.until_group("the voters have changed", |group| !group.is_joint() && Some(&group.voters) != before.as_ref())
    }

    pub(super) fn mute(&mut self, one: &[usize], other: &[usize], about: MessageFilter) {
        self.world.trace.log(self.world.now, || format!("MUTE {about:?} between {one:?} and {other:?}, from 0"));
        self.world.mutes.push(Mute { sides: [one.to_vec(), other.to_vec()], about });
    }

    /// Loses messages between these nodes and all others.
    pub(super) fn isolate(&mut self, nodes: &[usize], about: MessageFilter) {
        let others: Vec<_> = (0..self.world.machines.len()).filter(|node| !nodes.contains(node)).collect();
        self.mute(nodes, &others, about);
    }

    pub(super) fn unmute(&mut self) {
        self.world.mutes.clear();
    }

    /// From now on each step of a checkpoint thread takes so long; `None` ends that.
    pub(super) fn slow_checkpoints(&mut self, micros: Option<u64>) {
        self.world.plan.costs.step_micros = micros.unwrap_or(self.step_micros);
    }

    /// A node loses its power, before its log has written anything of the block that waits.
    pub(super) fn crash(&mut self, node: usize) {
        if let Some(process) = &mut self.world.machines[node].process {
            process.writing = None;
        }
        self.world.stop(node, true, "crashed");
    }

    pub(super) fn restart(&mut self, node: usize) {
        self.crash(node);
        self.world.schedule_start(node, 0);
    }

    /// A node crashes, and the others have to serve without it.
    pub(super) fn lose(&mut self, node: usize) {
        self.crash(node);
        self.away.push(node);
    }

    /// Ends all faults but the absence of lost nodes.
    pub(super) fn heal_faults(mut self) {
        self.unmute();
        self.slow_checkpoints(None);
        self.world.begin_quiet_phase();
        for node in self.away {
            // Cancels the start that was just scheduled.
            self.world.machines[node].start += 1;
            self.world.away.insert(node);
        }
    }
}

/// A value that begins with so many random bytes. Compression leaves next to nothing of the others.
pub(crate) fn large_value(rng: &mut Rng, random_bytes: usize) -> Value {
    let mut bytes = vec![b'.'; LARGE_VALUE_BYTES];
    rng.fill(&mut bytes[..random_bytes]);
    Value::new(bytes).expect("it is below the limit")
}

/// Whether a node runs with a replica of a shard.
pub(super) fn holds(world: &World, node: usize, shard: ShardId) -> bool {
    world.machines[node].shard_status(shard).is_some()
}

/// Whether a node's log is about to write such a record.
pub(super) fn writes(world: &World, node: usize, predicate: impl Fn(&Record) -> bool) -> bool {
    let batch = world.machines[node].process.as_ref().and_then(|process| process.writing.as_ref());
    batch.is_some_and(|batch| batch.records.iter().any(predicate))
}

/// Whether a node's log is about to write such an entry of [`SHARD`].
pub(crate) fn writes_entry(world: &World, node: usize, predicate: impl Fn(&LogEntry) -> bool) -> bool {
    writes(world, node, |record| matches!(record, Record::Entry { shard: SHARD, entry } if predicate(entry)))
}
