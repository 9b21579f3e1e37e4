//! Simulated operators who take backups with the core's own [`Cut`], copy the files, and have the entries
//! [checked](crate::invariants::data::backup). Each backup is also compared with the previous one, as for an
//! [undo](crate::invariants::data::undo).
//!
//! Backup steps can be delayed or lost. They reach a node across any network partition, so they also hit deposed
//! leaders. Occasionally an operator vanishes in the middle of a backup without releasing anything.
//!
//! With similar delays on all shards, a transaction rarely has time to commit between the marks of two shards. Some
//! cuts are therefore *lopsided*: one shard receives its `Mark` late, while the others receive theirs immediately,
//! ahead of an in-flight `Finish`. If that shard's `Hold` was also late, the other shards' holds expire before its
//! mark.
//!
//! *Never produced*: a failure of the backup store, or a restore into running nodes. The client's tests cover both.

use std::collections::BTreeMap;

use bytes::Bytes;
use fastrand::Rng;
use kv_core::{
    backup::{
        BACKUP_DIRECTORY, BackupAnswer, BackupDiff, BackupReader, BackupRequest, BackupShard, BackupStep, Call, Cut,
        CutId, Difference, FileDescription, FileHashVerifier, FileSource, HOLD_MICROS_MIN, OfferedFiles,
    },
    disk::DiskError,
    error::{Error, ErrorKind},
    io::{Answer, Operation},
    range::KeyRange,
    shard_map::ShardMap,
    types::{NodeId, RequestId, ShardId},
};
use kv_judge::history::Moment;

use super::{Event, World};
use crate::{
    invariants::data::{
        moment::{self, ObservedCut},
        snapshot::{self, ExpectedContents},
        topics, undo,
    },
    simulator::plan::Plan,
};

/// Time until a backup operator notices that one of its requests was lost, in microseconds. This is also the interval
/// at which the operator checks whether a request's target node has stopped.
const POLL_MICROS: u64 = 200_000;
/// A simulated operator abandons its attempt to checkpoint all shards for a backup if none of its requests completes
/// for this many microseconds.
const CUT_TIMEOUT_MICROS: u64 = 1_000_000;

/// A scheduled event of a simulated backup operator.
#[derive(Debug)]
pub(crate) enum BackupEvent {
    /// An operator starts a new backup.
    Begin,
    /// One of a backup operator's requests arrives at its target node.
    Arrive(RequestId, CutId, Call),
    /// Times out a backup operator's pending request, unless the process that received it is still running. The tuple
    /// identifies that process by its node index and its sequence number on that node.
    Poll(RequestId, Option<(usize, u64)>),
}

/// The state of the simulated backup operators: the backups in progress and the backup store.
#[derive(Debug)]
pub(crate) struct Backups {
    rng: Rng,
    running: BTreeMap<CutId, RunningBackup>,
    in_flight: BTreeMap<RequestId, (CutId, Call)>,
    store: Store,
    /// Start time of the most recent successful backup, in simulated microseconds.
    last_began: u64,
    last_error: Option<Error>,
    /// The shards of the last backup that was checked, and the contents that the reference model expects that backup to
    /// have.
    last_checked: Option<(Vec<BackupShard>, ExpectedContents)>,
    /// The shard map with which the last backup started.
    last_map: Option<ShardMap>,
}

#[derive(Debug)]
struct RunningBackup {
    began: Moment,
    cut: Cut,
    /// The shard whose backup requests are deliberately delayed relative to the other shards', if this backup has one.
    late_shard: Option<ShardId>,
    round_began: u64,
    awaited: usize,
    results: Vec<(Call, Result<BackupAnswer, Error>)>,
    /// The progress of copying each shard's files into the backup store. Empty until all shards have been checkpointed.
    copies: BTreeMap<ShardId, ShardCopy>,
}

#[derive(Debug)]
struct ShardCopy {
    node: NodeId,
    offer: OfferedFiles,
    /// Index of the file that is being copied, among the checkpoint files that the node offered for the backup. The
    /// next field, `read`, holds the bytes received so far.
    file: usize,
    read: Vec<u8>,
}

/// An in-memory backup store that maps paths to file contents.
#[derive(Debug, Default)]
struct Store(BTreeMap<String, Bytes>);

impl Store {
    /// Computes the differences between two backups, using the same steps as `kv undo`.
    fn compare(&self, pairs: &[(&BackupShard, &BackupShard)], prefix: &Bytes) -> Result<Vec<Difference>, String> {
        let compare = |diff: &BackupDiff, (earlier, later): (&BackupShard, &BackupShard)| {
            let mut found = Vec::new();
            let met = diff.compare(&mut &*self, earlier, &mut &*self, later, &mut |one| found.push(one))?;
            Ok::<_, String>((met, found))
        };

        let mut with_locks = BackupDiff::new(prefix.clone());
        let mut found_by_pair = Vec::new();
        for pair in pairs {
            let (met, found) = compare(&BackupDiff::new(prefix.clone()), *pair)?;
            with_locks.absorb(met);
            found_by_pair.push(found);
        }

        for (pair, found) in pairs.iter().zip(&mut found_by_pair) {
            if with_locks.has_committed_locks(pair.1) {
                *found = compare(&with_locks, *pair)?.1;
            }
        }
        Ok(found_by_pair.concat())
    }
}

impl FileSource for &Store {
    fn size_of(&mut self, path: &str) -> Result<Option<u64>, DiskError> {
        Ok(self.0.get(path).map(|file| file.len() as u64))
    }

    fn read_at(&mut self, path: &str, offset: u64, bytes_max: usize) -> Result<Bytes, DiskError> {
        Ok(self.0[path].slice(offset as usize..offset as usize + bytes_max))
    }
}

fn path_of(file: &FileDescription) -> String {
    format!("{BACKUP_DIRECTORY}/{}", file.hash)
}

/// Returns the delay of a backup request, in microseconds, for a backup in which one shard lags behind the others. Only
/// requests to `late_shard` are delayed.
fn lopsided_delay(call: Call, late_shard: Option<ShardId>, rng: &mut Rng) -> u64 {
    match call.step {
        _ if late_shard != Some(call.shard) => 0,
        BackupStep::Hold { micros } if rng.u32(..3) == 0 => rng.u64(micros / 2..micros),
        BackupStep::Mark => rng.u64(..HOLD_MICROS_MIN),
        _ => 0,
    }
}

impl Backups {
    pub(crate) fn new(plan: &Plan) -> Self {
        let (running, in_flight, store) = Default::default();
        Self {
            rng: plan.stream("backups"),
            running,
            in_flight,
            store,
            last_began: 0,
            last_error: None,
            last_checked: None,
            last_map: None,
        }
    }

    /// Checks whether a backup operator is waiting for the response to `request`.
    pub(crate) fn awaits(&self, request: RequestId) -> bool {
        self.in_flight.contains_key(&request)
    }
}

impl RunningBackup {
    /// Processes the responses to the backup's last round of requests, and returns the requests for the next round.
    /// Returns an empty list once all files are in the backup store.
    fn advance(&mut self, now: u64, store: &mut Store, rng: &mut Rng) -> Result<Vec<Call>, Error> {
        let mut results = std::mem::take(&mut self.results);
        let round_micros = now - std::mem::replace(&mut self.round_began, now);

        if self.copies.is_empty() {
            self.cut.advance(std::mem::take(&mut results), round_micros)?;
            let Some(parts) = self.cut.complete() else { return Ok(self.cut.calls()) };
            for (shard, part) in parts {
                let (node, offer) = rng.choice(&part.offers).expect("each part has an offer").clone();
                self.copies.insert(*shard, ShardCopy { node, offer, file: 0, read: Vec::new() });
            }
        }

        for (call, result) in results {
            let (BackupAnswer::Piece(piece), Some(copy)) = (result?, self.copies.get_mut(&call.shard)) else {
                unreachable!("a read is answered with a piece");
            };
            copy.read.extend_from_slice(&piece);
            let file = &copy.offer.files[copy.file];
            if copy.read.len() as u64 >= file.bytes {
                let mut check = FileHashVerifier::new(file);
                check.update(&copy.read);
                if !check.is_intact() {
                    return Err(Error::not_applied(ErrorKind::Corrupt, "a file has rotted on its node"));
                }
                store.0.insert(path_of(file), std::mem::take(&mut copy.read).into());
            }
        }

        let reads = self.copies.iter_mut().filter_map(|(&shard, copy)| {
            if copy.read.is_empty() {
                copy.file = copy.offer.files.iter().position(|file| !store.0.contains_key(&path_of(file)))?;
            }
            let step = BackupStep::Read { file: copy.file as u32, offset: copy.read.len() as u64 };
            Some(Call { node: copy.node, shard, step })
        });
        Ok(reads.collect())
    }
}

impl World {
    /// Schedules an operator's next backup after a random pause.
    pub(super) fn schedule_backup(&mut self) {
        let after = 50_000 + self.backups.rng.u64(..=self.plan.backups.pause_micros_max);
        self.queue.push(self.now + after, Event::Backup(BackupEvent::Begin));
    }

    pub(super) fn backup_event(&mut self, event: BackupEvent) {
        match event {
            BackupEvent::Begin if self.quiet => {}
            BackupEvent::Begin => self.begin_backup(),
            BackupEvent::Arrive(id, cut, call) => {
                let node = call.node.0 as usize - 1;
                self.trace.log(self.now, || format!("backup {}: {call:?}", cut.0));
                self.backup_event(BackupEvent::Poll(id, Some((node, self.machines[node].start))));
                self.ask_as(id, node, call.shard, Operation::Backup(Box::new(BackupRequest::Step(cut, call.step))));
            }
            BackupEvent::Poll(id, Some((node, start))) if self.backups.awaits(id) && self.is_current(node, start) => {
                self.queue.push(self.now + POLL_MICROS, Event::Backup(event));
            }
            BackupEvent::Poll(id, _) => self.backup_answered(id, Err(Error::unknown(ErrorKind::Timeout, "no answer"))),
        }
    }

    /// Starts a backup using the shard map of a random node, however stale that map is. One backup in eight reuses the
    /// map of the previous one, like an operator who was paused after fetching it.
    fn begin_backup(&mut self) {
        let asked = self.backups.rng.choice(&self.machines).and_then(|machine| machine.process.as_ref());
        let Some(process) = asked else { return self.schedule_backup() };
        let id = CutId(self.backups.rng.u64(..));
        self.backups.last_map.take_if(|_| self.quiet || !id.0.is_multiple_of(8));
        let cut = Cut::new(self.backups.last_map.get_or_insert_with(|| process.node.map().clone()), CUT_TIMEOUT_MICROS);
        let calls = cut.calls();
        let began = self.observer.own_moment();
        let rng = &mut self.backups.rng;
        let percent = self.plan.backups.lopsided_percent;
        let is_lopsided = percent > 0 && rng.u32(..100) < percent;
        let late_shard = is_lopsided.then(|| rng.choice(&calls)).flatten().map(|call| call.shard);
        let awaited = calls.len();
        let results = Vec::new();
        let copies = BTreeMap::new();
        let running = RunningBackup { began, cut, late_shard, round_began: self.now, awaited, results, copies };
        self.backups.running.insert(id, running);
        self.send_steps(id, calls);
    }

    fn send_steps(&mut self, cut: CutId, calls: Vec<Call>) {
        let late_shard = self.backups.running.get(&cut).and_then(|backup| backup.late_shard);
        for call in calls {
            let id = self.next_own_request();
            let delay_max = self.plan.backups.delay_micros_max;
            let Backups { rng, in_flight, .. } = &mut self.backups;
            in_flight.insert(id, (cut, call));
            let arrive = BackupEvent::Arrive(id, cut, call);
            let (after, event) = match rng.u32(..500) {
                _ if matches!(call.step, BackupStep::Read { .. }) => (100, arrive),
                // Network latency is not a fault, so it still applies in the quiet phase.
                _ if self.quiet => (delay_max, arrive),
                0 => (POLL_MICROS, BackupEvent::Poll(id, None)),
                _ if late_shard.is_some() => (lopsided_delay(call, late_shard, rng), arrive),
                1..=10 => (rng.u64(..=10 * delay_max), arrive),
                _ => (rng.u64(..=delay_max), arrive),
            };
            self.queue.push(self.now + after, Event::Backup(event));
        }
    }

    /// Handles the response to a backup request. Once all requests of the current round are answered, starts the next
    /// round or finishes the backup.
    pub(crate) fn backup_answered(&mut self, request: RequestId, result: Result<Answer, Error>) {
        let Backups { rng, running, in_flight, store, .. } = &mut self.backups;
        let Some((id, call)) = in_flight.remove(&request) else { return };
        let Some(backup) = running.get_mut(&id) else { return };

        let result =
            result.map(|answer| if let Answer::Backup(answer) = answer { *answer } else { BackupAnswer::Done });
        backup.results.push((call, result));
        if backup.results.len() < backup.awaited {
            return;
        }

        let vanishes = !self.quiet && backup.copies.is_empty() && rng.u32(..200) == 0;
        let ended = match backup.advance(self.now, store, rng) {
            Ok(_) if vanishes => Err(Error::unknown(ErrorKind::Timeout, "the operator has vanished")),
            Ok(calls) if !calls.is_empty() => {
                backup.awaited = calls.len();
                return self.send_steps(id, calls);
            }
            ended => ended.map(drop),
        };

        let backup = running.remove(&id).expect("it was found above");
        self.trace.log(self.now, || format!("backup {} ends: {ended:?}", id.0));
        *self.counts.operations.entry(("backup", if ended.is_ok() { "ok" } else { "failed" })).or_default() += 1;
        match ended.map(|()| self.check_backup(&backup)) {
            Ok(Ok(())) => self.backups.last_began = self.backups.last_began.max(backup.began.micros),
            Ok(Err((property, what))) => self.fail(property, format!("backup {}: {what}", id.0)),
            Err(error) => self.backups.last_error = Some(error),
        }

        if !vanishes {
            self.send_steps(id, backup.cut.releases());
        }
        self.schedule_backup();
    }

    fn check_backup(&mut self, backup: &RunningBackup) -> Result<(), (&'static str, String)> {
        self.take_effects();
        let shards = backup.cut.complete().into_iter().flatten().map(|(shard, part)| {
            let OfferedFiles { digest, files, .. } = &backup.copies[shard].offer;
            let files = files.iter().map(|file| file.hash.to_string()).collect();
            BackupShard { arc: part.state.arc, time: part.state.time, digest: *digest, files }
        });
        let shards: Vec<_> = shards.collect();
        let store = &mut &self.backups.store;
        let mut reader = BackupReader::default();
        let mut entries = Vec::new();
        let unreadable = |what| ("a backup can be read", what);
        shards.iter().try_for_each(|shard| reader.verify_shard(store, shard)).map_err(unreadable)?;
        for shard in &shards {
            reader.entries(store, shard, |found| entries.push((found.key, found.entry))).map_err(unreadable)?;
        }
        let genuine: Vec<_> = entries.iter().filter(|(key, _)| !super::data::forger::is_forged(key)).cloned().collect();
        topics::check_backup(&genuine)?;
        let parts = backup.cut.complete().into_iter().flatten();
        let indexes: Vec<_> = parts.map(|(shard, part)| (*shard, part.state.index)).collect();
        let contents = self.observer.contents_at(&indexes, &KeyRange::default());
        let partial_sums = contents.as_ref().map_or_default(|contents| &contents.partial_sums[..]);
        self.data.backups.check(self.data.cross_shard.versions(), backup.began, entries.clone(), partial_sums)?;
        let contents = contents.map_err(|what| (snapshot::NAME, what))?;
        contents.check_all(&entries.into_iter().collect()).map_err(|what| (snapshot::NAME, what))?;
        let cut = ObservedCut { called: backup.began.micros, answered: self.now, indexes };
        self.observer.moments.cut(cut).map_err(|what| (moment::NAME, what))?;

        self.check_undo(&shards, &contents).map_err(|what| (undo::NAME, what))?;
        self.backups.last_checked = Some((shards, contents));
        Ok(())
    }

    /// Computes the differences between the previous backup and the given one, as `kv undo` does, and checks them
    /// against the reference model. Does this once for all keys and once for a one-byte key prefix.
    fn check_undo(&self, shards: &[BackupShard], later: &ExpectedContents) -> Result<(), String> {
        let Some((parents, earlier)) = &self.backups.last_checked else { return Ok(()) };
        let pairs = shards.iter().map(|shard| Some((parents.iter().find(|parent| parent.contains(shard))?, shard)));
        // With two operators, a backup taken before a split can finish after a backup taken after the split.
        let Some(pairs) = pairs.collect::<Option<Vec<_>>>() else { return Ok(()) };

        let first_byte = later.keys().last().map(|key| key.as_bytes().slice(..1));
        for prefix in first_byte.into_iter().chain([Bytes::new()]) {
            undo::check_differences(earlier, later, &prefix, &self.backups.store.compare(&pairs, &prefix)?)?;
        }
        Ok(())
    }

    /// Checks that a backup started after fault injection has stopped eventually succeeds.
    pub(super) fn end_backups(&mut self) {
        let since = self.now;
        while self.plan.backups.operators > 0 && self.backups.last_began < since && self.failure.is_none() {
            if self.now >= since + self.plan.quiet_micros_max {
                return self
                    .fail("in quiet, a backup succeeds", format!("the last error: {:?}", self.backups.last_error));
            }
            if self.backups.running.is_empty() {
                self.begin_backup();
            }
            self.run_until(self.now + 1_000_000);
        }
    }
}
