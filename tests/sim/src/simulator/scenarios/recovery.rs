//! Scenarios in which a cluster permanently loses its quorum and is recovered from the surviving disks.
//!
//! Each run is generated from a seed, with all its faults, and stops at a random time. A random subset of the nodes is
//! lost. The disks of the survivors go through [`kv_core::recovery`], which is often interrupted by a power loss and
//! restarted. The survivors and the clients then continue without faults.
//!
//! Each shard must resume from exactly the state that its kept Raft log describes. To check this, the state model is
//! rebuilt from the committed entries up to the start of that log, and then from the log itself. Every shard must elect
//! a leader, every client operation must finish, and the cluster must rebuild its replicas. If a quorum of a shard's
//! replicas survives, the shard must keep every entry that was ever committed. No shard may let a watch resume from a
//! position in its previous incarnation.
//!
//! *Not covered*: the other properties in [`crate::invariants`], which don't hold once committed entries are lost;
//! nodes that were left out of the recovery and come back (the tests of the real server cover those).

use std::collections::BTreeMap;

use fastrand::Rng;
use kv_core::{
    codec::CodecError,
    command::{Command, decode_batch},
    configuration::ConfigurationChange,
    disk::{DiskError, FileDisk, LogDisk},
    identity::ClusterIncarnation,
    io::{Answer, Operation},
    leap::Leap,
    level::Level,
    log::{
        Log, LogError, LogSettings,
        record::{EntryKind, LogEntry},
    },
    range::KeyRange,
    recovery::{
        Disks, Left, Recovery, RecoveryError, SurvivingNode, execute_recovery, read_checkpoints, read_surviving_node,
    },
    shard_map::{ReplicaPlace, ShardMap},
    types::{LogIndex, NodeId, Revision, ShardId},
    watch::ChangesRequest,
};

use crate::{
    disk::{SimFileDisk, SimLogDisk},
    invariants::{data::watch, model::Model},
    simulator::{
        plan::{Members, Options, Plan},
        report::trace::Trace,
        world::{World, cluster::machine::IDENTITY, faults::disks::corruption::ANY_REPLICA},
    },
};

/// Maximum number of times that a single cluster recovery is interrupted.
const INTERRUPTIONS_MAX: u32 = 3;

/// Wall-clock time at the start of a run, in microseconds since the Unix epoch. It is a day in 2027.
const START_UNIX_MICROS: u64 = 1_800_000_000_000_000;

/// Outcome counts from a run of the cluster recovery scenario.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryStats {
    /// Number of shards that had no surviving replica and were recreated.
    pub recreated: usize,
    /// Number of shards that lost committed entries when the cluster was recovered from its surviving nodes.
    pub truncated: usize,
    /// Number of shards that kept all their committed entries.
    pub intact: usize,
    /// Number of recovery attempts that were interrupted.
    pub interrupted: u32,
}

impl RecoveryStats {
    /// Returns the field-wise sum of the counts of two runs.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            recreated: self.recreated + other.recreated,
            truncated: self.truncated + other.truncated,
            intact: self.intact + other.intact,
            interrupted: self.interrupted + other.interrupted,
        }
    }
}

/// Runs a cluster until it permanently loses nodes, then recovers it from the surviving disks.
///
/// # Errors
/// Returns a description of the violated property.
pub fn run(seed: u64, trace: Trace) -> Result<RecoveryStats, String> {
    recovered(seed, 0, trace).map(|(_, stats)| stats)
}

/// Runs the recovery scenario like [`run`], except that some or all of the surviving nodes have also lost their WAL.
///
/// # Errors
/// Returns a description of the violated property.
pub fn run_without_logs(seed: u64, trace: Trace) -> Result<RecoveryStats, String> {
    let lose_logs = |world: &World, left: &[usize]| {
        let mut rng = world.plan.stream("recovery without logs");
        let count = if rng.bool() { left.len() } else { rng.usize(1..=left.len()) };
        for node in &left[..count] {
            let mut log = world.machines[*node].disk.log();
            log.segments()?.into_iter().try_for_each(|(segment, _)| log.remove(segment))?;
        }
        Ok(left[..count].to_vec())
    };
    recovered_after(seed, 0, trace, lose_logs).map(|(_, stats)| stats)
}

/// Generates the simulation plan for a seed. Each shard's limit on waiting requests is raised if necessary to fit one
/// extra watch, which the restore scenario adds.
pub(super) fn draw_plan(seed: u64) -> Plan {
    let mut plan = Plan::draw(seed, Options::default());
    plan.settings.waiting_requests_max = plan.settings.waiting_requests_max.max(plan.data.watches + 1);
    // The backup checker cannot account for lost entries.
    plan.backups.operators = 0;
    plan
}

/// Runs the recovery scenario like [`run`], and also returns the recovered cluster if any node survived.
///
/// Different values of `future` recover the same disks in different ways. Adding 1 moves the recovery an hour later and
/// changes the random numbers.
pub(super) fn recovered(seed: u64, future: u64, trace: Trace) -> Result<(Option<World>, RecoveryStats), String> {
    recovered_after(seed, future, trace, |_, _| Ok(Vec::new()))
}

/// A function that deletes the WALs of some surviving nodes and returns those nodes.
type LoseLogs = fn(&World, &[usize]) -> Result<Vec<usize>, DiskError>;

fn recovered_after(
    seed: u64,
    future: u64,
    trace: Trace,
    lose_logs: LoseLogs,
) -> Result<(Option<World>, RecoveryStats), String> {
    let mut plan = draw_plan(seed);
    let mut rng = plan.stream("recovery");
    plan.faults_micros = rng.u64(2_000_000..=30_000_000);
    // A deliberately corrupted replica state cannot serve as a reference.
    plan.divergences = Default::default();
    plan.founding.from_empty = false;
    plan.operated.away = 0;
    // The observer cannot track the shard ids that are assigned after a recovery.
    plan.members.own_splits = 0;
    // A stored shard map is rarely older than a split, so a third of the runs start splitting immediately.
    if plan.stream("recovery in a split").u32(..3) == 0 {
        plan.members = Members { splits: 3, ..Members::default() };
        plan.faults_micros = plan.faults_micros.min(8_000_000);
    }

    let mut world = World::new(plan, trace);
    world.observer.keep_committed();
    // Half of the runs with splits stop soon after a split is planned.
    let mut now = 0;
    let mut end = world.plan.faults_micros;
    let after_a_split = rng.bool().then(|| rng.u64(..3_000_000));
    // Diverged Raft logs are rare at a random time, so half of the runs stop as soon as they appear.
    let awaits_divergence = world.plan.stream("recovery of diverged logs").bool();
    while now < end && !(awaits_divergence && world.has_long_stale_log()) {
        now += 20_000;
        world.run_until(now);
        if let Some(after) = after_a_split.filter(|_| !world.membership.map.members.splits.is_empty()) {
            end = end.min(now + after);
        }
    }
    if let Some(violation) = &world.failure {
        return Err(violation.to_string());
    }

    world.begin_quiet_phase();
    let places = world.newest_revisions();
    let left = world.lose_nodes(&mut rng);
    if left.is_empty() {
        return Ok((None, RecoveryStats::default()));
    }

    // A running node repairs corruption quickly, so a recovery would otherwise hardly ever encounter it.
    if world.plan.stream("recovery of rotten files").u32(..3) == 0 {
        for node in &left {
            let what = world.corrupt_file(*node, ANY_REPLICA, false);
            world.trace.log(world.now, || format!("rot on node {}: {what:?}", node + 1));
        }
    }

    let logless = lose_logs(&world, &left).map_err(|error| error.to_string())?;

    let mut stats = RecoveryStats::default();
    let mut drawn = Rng::with_seed(rng.u64(..).wrapping_add(future));
    let revision_bump = Leap::new(START_UNIX_MICROS + future * 3_600_000_000 + world.now, drawn.u64(..));
    world.machines.iter_mut().for_each(|machine| machine.rng = drawn.fork());
    let (recovery, survivors) = world.recover(&left, &logless, revision_bump, &mut rng, &mut stats)?;

    world.membership.users.recovered(&left);
    world.data.record_data_loss();
    // The recovery may have undone a split that is in a client's shard map. A real client has lost all its streams by
    // now, so it receives the map when it reconnects, whether or not its router requests it.
    world.plan.clients.pushes = true;

    world.begin_incarnation(&recovery, &survivors, &mut stats)?;
    world.settle();
    places.into_iter().for_each(|(shard, revision)| world.resume_watch(shard, revision));
    match &world.failure {
        Some(violation) => Err(format!("{violation}; nodes were left at {left:?}")),
        None => Ok((Some(world), stats)),
    }
}

impl World {
    /// Checks whether any shard has a replica whose Raft log is the longest but ends in an older term than another
    /// replica's log.
    fn has_long_stale_log(&self) -> bool {
        self.shards().into_iter().any(|shard| {
            let statuses = self.machines.iter().filter_map(|machine| machine.shard_status(shard));
            let ends: Vec<_> = statuses.map(|status| (status.last_index, status.last_term)).collect();
            ends.iter().max().is_some_and(|(_, longest)| ends.iter().any(|(_, term)| term > longest))
        })
    }

    /// Returns, for each shard, the newest revision that a replica may have sent to a watch.
    fn newest_revisions(&self) -> BTreeMap<ShardId, Revision> {
        let newest = |shard| {
            let statuses = self.machines.iter().filter_map(|machine| machine.shard_status(shard));
            Some((shard, statuses.map(|status| status.revision).max()?))
        };
        self.shards().into_iter().filter_map(newest).collect()
    }

    /// Tries to resume a watch from a revision that the shard issued before the cluster recovery, and fails the run if
    /// the shard allows it. Such a watch may have received changes that were lost.
    fn resume_watch(&mut self, shard: ShardId, after: Revision) {
        let Some(leader) = self.leader_of(shard).filter(|_| self.failure.is_none()) else { return };
        let Some(arc) = self.machines[leader].shard_status(shard).and_then(|status| status.arc) else { return };
        let request = ChangesRequest {
            range: KeyRange::default(),
            arc,
            after: Some(after),
            generation: None,
            unlisted: None,
            keys_only: false,
            catch_up: true,
            since: None,
        };
        let id = self.ask_for_answer(leader, shard, Operation::Changes(Box::new(request)));
        self.run_until(self.now + 1_000_000);
        if let Some(Ok(Answer::Changes(Some(changes)))) = self.take_answer(id) {
            self.fail(watch::NAME, format!("a watch at {after} of the earlier incarnation goes on with {changes:?}"));
        }
    }

    /// Stops all nodes and returns the survivors: a random subset of the members whose disks are intact.
    fn lose_nodes(&mut self, rng: &mut Rng) -> Vec<usize> {
        let mut left: Vec<usize> = Vec::new();
        for node in 0..self.machines.len() {
            let power = rng.bool();
            self.stop(node, power, "stops with all others");
            self.machines[node].start += 1;
            let is_used = matches!(self.machines[node].disk.files().size(IDENTITY), Ok(Some(_)));
            let is_whole = self.machines[node].refused.is_none() && !self.injector.may_be_corrupt(node);
            if self.is_member(node) && is_whole && is_used {
                left.push(node);
            }
        }

        rng.shuffle(&mut left);
        let most = left.len().max(1);
        left.truncate(rng.usize(1..=most));
        left.sort_unstable();

        self.give_up_joining(|node| !left.contains(&node));
        self.leave_lost_hosts(|node| !left.contains(&node));
        for node in (0..self.machines.len()).filter(|node| !left.contains(node)) {
            self.machines[node].refused = Some("it is lost".to_owned());
        }
        left
    }

    fn disks(&self, node: usize) -> Disks<SimFileDisk, SimLogDisk> {
        let disk = &self.machines[node].disk;
        Disks { node: NodeId(node as u64 + 1), files: disk.files(), checkpoints: disk.files(), log: disk.log() }
    }

    fn newest_stored_map(&self, left: &[usize]) -> Option<ShardMap> {
        left.iter().filter_map(|node| self.machines[*node].stored_map().ok()?).max_by_key(|map| map.version)
    }

    /// Reads the disks of the surviving nodes in `left`. Only the nodes in `logless` may have a missing or corrupt WAL.
    fn read_survivors(
        &self,
        left: &[usize],
        logless: &[usize],
        settings: &LogSettings,
    ) -> Result<Vec<SurvivingNode>, String> {
        let map = self.newest_stored_map(left);
        let read = |node: &usize| {
            let record = self.machines[*node].record();
            match read_surviving_node(&mut self.disks(*node), record, map.as_ref(), settings, |_| {}) {
                Err(RecoveryError::Log(LogError::Corrupt { .. })) if logless.contains(node) => {
                    read_checkpoints(&mut self.disks(*node), record, map.as_ref(), |_| {})
                }
                read => read,
            }
        };
        left.iter().map(|node| read(node).map_err(|error| format!("node {}: {error}", node + 1))).collect()
    }

    /// Recovers the cluster from the surviving nodes in `left`, retrying after randomly injected interruptions. Returns
    /// the first attempt's recovery plan, and the state of the surviving nodes before that attempt.
    fn recover(
        &mut self,
        left: &[usize],
        logless: &[usize],
        revision_bump: Leap,
        rng: &mut Rng,
        stats: &mut RecoveryStats,
    ) -> Result<(Recovery, Vec<SurvivingNode>), String> {
        let settings = LogSettings { level_max: Level::NEWEST, ..self.plan.log_settings() };
        let first = self.read_survivors(left, logless, &settings)?;
        if let Some(SurvivingNode { node, truncated, .. }) =
            first.iter().find(|survivor| !survivor.truncated.is_empty())
        {
            return Err(format!("a log reaches its checkpoints does not hold: node {node}, shards {truncated:?}"));
        }

        let mut first_recovery = None;
        for attempt in 1.. {
            let survivors = self.read_survivors(left, logless, &settings)?;
            let map = self.newest_stored_map(left);
            let record = self.machines[left[0]].record().clone();
            // Each attempt advances the wall clock by one second.
            let revision_bump = Leap { floor: revision_bump.floor + (attempt - 1) * 1_000_000, ..revision_bump };
            let recovery = Recovery::plan(&record, map.as_ref(), &survivors).at(revision_bump);

            let is_interrupted = stats.interrupted < INTERRUPTIONS_MAX && rng.bool();
            if is_interrupted {
                let victim = left[rng.usize(..left.len())];
                self.machines[victim].disk.power_off_after(rng.u64(..60));
            }
            let directories = survivors.into_iter().map(|survivor| {
                let disks = self.disks(survivor.node.0 as usize - 1);
                (survivor, disks)
            });
            let cluster_incarnation = ClusterIncarnation { number: attempt, run: rng.u64(1..) };
            let executed =
                execute_recovery(&recovery, record.cluster_id(), cluster_incarnation, directories.collect(), &settings);

            let kept: Vec<_> = recovery.shards.iter().map(|shard| (shard.shard, shard.place)).collect();
            let first_recovery = first_recovery.get_or_insert(recovery);
            let kept_first: Vec<_> = first_recovery.shards.iter().map(|shard| (shard.shard, shard.place)).collect();
            let differs = kept.iter().zip(&kept_first).find(|(one, other)| {
                let shard = first_recovery.shards.iter().find(|shard| shard.shard == one.0);
                one != other && shard.is_some_and(|shard| shard.left != Left::Nothing)
            });
            if let Some((now, before)) = differs {
                return Err(format!("the interrupted recovery had kept {before:?}, and the next one keeps {now:?}"));
            }

            match executed {
                Ok(()) if left.iter().all(|node| !self.machines[*node].disk.is_off()) => break,
                Err(error) if !is_interrupted => return Err(format!("the recovery fails: {error}")),
                _ => stats.interrupted += 1,
            }
            for node in left {
                // All processes exit, and one machine lost power.
                let machine = &mut self.machines[*node];
                if machine.disk.is_off() { machine.disk.crash(rng) } else { machine.disk.kill() }
            }
        }

        left.iter().for_each(|node| self.machines[*node].disk.kill());
        let mut recovery = first_recovery.expect("there was an attempt");
        let now = self.read_survivors(left, &[], &settings)?;
        if let Some(damaged) = now.iter().flat_map(|survivor| survivor.damaged.values().flatten()).next() {
            return Err(format!("a kept replica starts from whole files does not hold: it has {damaged:?}"));
        }

        // After an interruption, a shard with no surviving replica may have been recreated on a different node.
        for shard in recovery.shards.iter_mut().filter(|shard| shard.left == Left::Nothing) {
            let here = now.iter().find_map(|survivor| {
                let replica = survivor.recovered.shards.get(&shard.shard)?.replica;
                Some(ReplicaPlace { replica, node: survivor.node })
            });
            shard.place = here.ok_or_else(|| format!("shard {} did not begin anew", shard.shard))?;
        }
        Ok((recovery, first))
    }

    /// Checks the disks after a cluster recovery and starts the surviving nodes. From then on, replicas are compared
    /// with a reference model that is rebuilt from the Raft logs that the recovery kept.
    fn begin_incarnation(
        &mut self,
        recovery: &Recovery,
        before: &[SurvivingNode],
        stats: &mut RecoveryStats,
    ) -> Result<(), String> {
        let settings = LogSettings { level_max: Level::NEWEST, ..self.plan.log_settings() };
        let left: Vec<usize> = before.iter().map(|survivor| survivor.node.0 as usize - 1).collect();
        let layout = self.machines[left[0]].record().layout();
        check_no_shard_lost(recovery, before)?;

        let mut models = Model::default();
        for kept in &recovery.shards {
            // A shard created by a split started from everything that the older shards had committed, however much of
            // those shards survives.
            let mut model = Model::new(&layout, self.plan.settings.session_bounds);
            for older in (1..kept.shard.0).map(ShardId).filter(|_| layout.row(kept.shard).is_none()) {
                for entry in self.observer.kept_entries(older) {
                    model.commit(older, entry.index, entry.term, &entry.commands, entry.change.as_ref())?;
                }
            }

            let node = kept.place.node.0 as usize - 1;
            let log = Log::read(&mut self.machines[node].disk.log(), &settings).map_err(|error| error.to_string())?;
            let found = log.shards.get(&kept.shard).filter(|found| found.replica == kept.place.replica);
            let found = found.ok_or_else(|| format!("the kept replica of shard {} is gone", kept.shard))?;
            let committed = self.observer.kept_entries(kept.shard).to_vec();
            let is_whole = committed.iter().all(|entry| {
                let own = found.entries.iter().find(|own| own.index == entry.index);
                entry.index <= found.boundary.index || own.is_some_and(|own| own.term == entry.term)
            });
            match &kept.left {
                Left::Nothing => {
                    stats.recreated += 1;
                    let first = recovery.first_state(kept);
                    model.begin(kept.shard, first, self.plan.settings.session_bounds);
                }
                Left::Everything { .. } if !is_whole => {
                    return Err(format!(
                        "with a majority left, a recovery keeps all that was committed does not hold: shard {} has lost some",
                        kept.shard
                    ));
                }
                _ => *(if is_whole { &mut stats.intact } else { &mut stats.truncated }) += 1,
            }

            let early = committed.iter().filter(|entry| entry.index <= found.boundary.index);
            for entry in early.filter(|_| kept.left != Left::Nothing) {
                model.commit(kept.shard, entry.index, entry.term, &entry.commands, entry.change.as_ref())?;
            }
            for entry in &found.entries {
                let (commands, change) = contents(entry)?;
                model.commit(kept.shard, entry.index, entry.term, &commands, change.as_ref())?;
            }
            if models.adopt(kept.shard, model) != recovery.arc(kept.shard) {
                return Err(format!(
                    "one owner does not hold: the state of shard {} has another arc than its row",
                    kept.shard
                ));
            }
        }

        self.observer.begin_incarnation(&recovery.map, models);
        left.iter().for_each(|node| self.schedule_start(*node, 0));
        Ok(())
    }
}

/// Checks that a cluster recovery keeps every shard for which some surviving node still has a checkpoint.
fn check_no_shard_lost(recovery: &Recovery, survivors: &[SurvivingNode]) -> Result<(), String> {
    for left in survivors {
        for (shard, found) in &left.recovered.shards {
            let has_state = found.boundary.index > LogIndex(0) && left.checkpoints.contains_key(&found.replica);
            if has_state && !recovery.shards.iter().any(|kept| kept.shard == *shard && kept.left != Left::Nothing) {
                return Err(format!("a recovery keeps each shard that is left does not hold: shard {shard} is gone"));
            }
        }
    }
    Ok(())
}

type Contents = (Vec<Command>, Option<ConfigurationChange>);

fn contents(entry: &LogEntry) -> Result<Contents, String> {
    let stats = |error: CodecError| error.to_string();
    match entry.kind {
        EntryKind::Commands => Ok((decode_batch(&entry.data).map_err(stats)?, None)),
        _ => Ok((Vec::new(), Some(ConfigurationChange::decode(entry.context.clone()).map_err(stats)?))),
    }
}
