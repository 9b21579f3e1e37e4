//! Operators who take backups with the core's own [`Cut`], copy the files, and have the entries
//! [judged](crate::invariants::data::backup). Each backup is also compared with the one before, as for an
//! [undo](crate::invariants::data::undo).
//!
//! Their steps are late or lost, and reach a node across any partition, so they also meet deposed leaders. Now and then
//! an operator vanishes in the middle of a backup, and releases nothing.
//!
//! Equal delays seldom leave a transaction the time to pass between two marks. So some cuts are *lopsided*: one shard
//! gets its `Mark` late, and the others get theirs at once, ahead of a `Finish` that is under way. If that shard's `Hold`
//! was late too, the holds of the others end before its mark.
//!
//! *Never produced*: a fault of the store, and a restore into running nodes. The client's tests have both.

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
    level::Level,
    range::KeyRange,
    types::{Entry, Key, META_SHARD, NodeId, RequestId, ShardId},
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

/// An operator hears of a lost step after so many microseconds, and looks as often whether its node has stopped.
const POLL_MICROS: u64 = 200_000;
/// An operator gives a cut up when no replica has done a step for so many microseconds.
const CUT_TIMEOUT_MICROS: u64 = 1_000_000;

/// An event of an operator.
#[derive(Debug)]
pub(crate) enum BackupEvent {
    /// A backup begins.
    Begin,
    /// A step arrives at its node.
    Arrive(RequestId, CutId, Call),
    /// The step fails, unless this process of this node still has it.
    Poll(RequestId, Option<(usize, u64)>),
}

/// The backups under way, and the store.
#[derive(Debug)]
pub(crate) struct Backups {
    rng: Rng,
    running: BTreeMap<CutId, RunningBackup>,
    in_flight: BTreeMap<RequestId, (CutId, Call)>,
    store: Store,
    /// The time at which the last complete backup began.
    last_began: u64,
    last_error: Option<Error>,
    /// The shards of the last backup that was judged, and the model's state at its cut.
    last_checked: Option<(Vec<BackupShard>, ExpectedContents)>,
}

#[derive(Debug)]
struct RunningBackup {
    began: Moment,
    cut: Cut,
    /// The shard whose steps are late, if the cut is lopsided.
    late_shard: Option<ShardId>,
    /// False if the backup has met a cluster below the level that promises one moment.
    is_one_moment: bool,
    round_began: u64,
    awaited: usize,
    results: Vec<(Call, Result<BackupAnswer, Error>)>,
    /// Empty until the cut is complete.
    copies: BTreeMap<ShardId, ShardCopy>,
}

#[derive(Debug)]
struct ShardCopy {
    node: NodeId,
    offer: OfferedFiles,
    /// The file that is being read, and its bytes so far.
    file: usize,
    read: Vec<u8>,
}

/// Files by their paths.
#[derive(Debug, Default)]
struct Store(BTreeMap<String, Bytes>);

impl Store {
    /// The differences between two backups, found in the steps of `kv undo`.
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

/// The delay of a step in a lopsided cut, in microseconds.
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
        }
    }

    /// Whether an operator waits for this request.
    pub(crate) fn awaits(&self, request: RequestId) -> bool {
        self.in_flight.contains_key(&request)
    }
}

impl RunningBackup {
    /// Takes the results of a round, and returns the next one: none if all files are in the store.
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
    /// Schedules the next backup of an operator.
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
                if (call.shard, call.step) == (META_SHARD, BackupStep::Prepare)
                    && let Some(backup) = self.backups.running.get_mut(&cut)
                    && let Some(process) = &self.machines[node].process
                {
                    backup.is_one_moment &= process.node.map().members.level >= Level::SNAPSHOTS;
                }
                self.backup_event(BackupEvent::Poll(id, Some((node, self.machines[node].start))));
                self.ask_as(id, node, call.shard, Operation::Backup(Box::new(BackupRequest::Step(cut, call.step))));
            }
            BackupEvent::Poll(id, Some((node, start))) if self.backups.awaits(id) && self.is_current(node, start) => {
                self.queue.push(self.now + POLL_MICROS, Event::Backup(event));
            }
            BackupEvent::Poll(id, _) => self.backup_answered(id, Err(Error::unknown(ErrorKind::Timeout, "no answer"))),
        }
    }

    /// Begins with the map of any node, however old it is.
    fn begin_backup(&mut self) {
        let asked = self.backups.rng.choice(&self.machines).and_then(|machine| machine.process.as_ref());
        let Some(process) = asked else { return self.schedule_backup() };
        let cut = Cut::new(process.node.map(), CUT_TIMEOUT_MICROS);
        let id = CutId(self.backups.rng.u64(..));
        let calls = cut.calls();
        let began = self.observer.own_moment();
        let rng = &mut self.backups.rng;
        let percent = self.plan.backups.lopsided_percent;
        let is_lopsided = percent > 0 && rng.u32(..100) < percent;
        let late_shard = is_lopsided.then(|| rng.choice(&calls)).flatten().map(|call| call.shard);
        let awaited = calls.len();
        let results = Vec::new();
        let copies = BTreeMap::new();
        let running = RunningBackup {
            began,
            cut,
            late_shard,
            is_one_moment: true,
            round_began: self.now,
            awaited,
            results,
            copies,
        };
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
                // Distance is no fault, and so it stays.
                _ if self.quiet => (delay_max, arrive),
                0 => (POLL_MICROS, BackupEvent::Poll(id, None)),
                _ if late_shard.is_some() => (lopsided_delay(call, late_shard, rng), arrive),
                1..=10 => (rng.u64(..=10 * delay_max), arrive),
                _ => (rng.u64(..=delay_max), arrive),
            };
            self.queue.push(self.now + after, Event::Backup(event));
        }
    }

    /// A step has its result.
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
        topics::judge_backup(&genuine)?;
        self.data.backups.judge(self.data.spread.versions(), backup.began, entries.clone())?;
        let contents = self.check_marks(backup, &entries.into_iter().collect())?;

        self.check_undo(&shards, &contents).map_err(|what| (undo::NAME, what))?;
        self.backups.last_checked = Some((shards, contents));
        Ok(())
    }

    /// Judges the differences between the last backup and this one: of all keys, and of those with one first byte.
    fn check_undo(&self, shards: &[BackupShard], later: &ExpectedContents) -> Result<(), String> {
        let Some((parents, earlier)) = &self.backups.last_checked else { return Ok(()) };
        let pairs = shards.iter().map(|shard| Some((parents.iter().find(|parent| parent.contains(shard))?, shard)));
        // With two operators, a backup from before a split can end after one from behind it.
        let Some(pairs) = pairs.collect::<Option<Vec<_>>>() else { return Ok(()) };

        let first_byte = later.keys().last().map(|key| key.as_bytes().slice(..1));
        for prefix in first_byte.into_iter().chain([Bytes::new()]) {
            undo::judge(earlier, later, &prefix, &self.backups.store.compare(&pairs, &prefix)?)?;
        }
        Ok(())
    }

    /// Judges a backup by the indexes of its marks, and returns the model's state there.
    fn check_marks(
        &mut self,
        backup: &RunningBackup,
        entries: &BTreeMap<Key, Entry>,
    ) -> Result<ExpectedContents, (&'static str, String)> {
        let parts = backup.cut.complete().into_iter().flatten();
        let indexes: Vec<_> = parts.map(|(shard, part)| (*shard, part.state.index)).collect();
        let contents = self.observer.contents_at(&indexes, &KeyRange::default());
        let contents = contents.map_err(|what| (snapshot::NAME, what))?;
        contents.check_all(entries).map_err(|what| (snapshot::NAME, what))?;

        if backup.is_one_moment {
            let cut = ObservedCut { called: backup.began.micros, answered: self.now, indexes };
            self.observer.moments.cut(cut).map_err(|what| (moment::NAME, what))?;
        }
        Ok(contents)
    }

    /// In the quiet phase: a backup succeeds.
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
