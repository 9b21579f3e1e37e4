//! Simulates readers that open snapshots, get, scan and count keys in them over time, renew them, and finally close or
//! abandon them.
//!
//! Each opened snapshot must correspond to a single [moment], and each response is checked against the [model's
//! state](snapshot). [`costs`] checks the snapshots' impact on writers, and the reasons why snapshots are lost.
//!
//! Requests reach a node regardless of network partitions, so they also reach deposed leaders.
//!
//! *Never produced*: a snapshot that stays open for six hours, a coordinator that reaches its limits on open snapshots,
//! a denied request, and a restore that closes a pinned shard. Pins of a replica whose state was ever deliberately
//! corrupted are read, but the results are not checked.

mod costs;
mod reading;

use std::collections::BTreeMap;

use fastrand::Rng;
use kv_core::{
    error::{Error, ErrorKind},
    io::{Answer, Input, Operation, Request, SnapshotRequest},
    node::{Role, ShardStatus, SnapshotStatus},
    range::KeyRange,
    snapshot::{IDLE_MICROS_MAX, SnapshotAnswer, SnapshotTable},
    types::{META_SHARD, RequestId, ShardId, UserId},
};

use self::{costs::Costs, reading::OpenSnapshot};
use super::{Event, World, data::draw_range};
use crate::{
    invariants::data::{
        moment::{self, ObservedCut},
        snapshot,
    },
    simulator::plan::Plan,
};

/// Deadline of a snapshot request on its node, in microseconds. The reader's own timeout is twice as long.
const DEADLINE_MICROS: u64 = 2_000_000;
/// Maximum delay before a snapshot reader retries after an error, in microseconds.
const RETRY_MICROS_MAX: u64 = 500_000;

/// A simulator event for a client that reads from a snapshot.
#[derive(Debug)]
pub(crate) enum ReaderEvent {
    /// The snapshot reader sends its next request.
    Act(Box<Reader>),
    /// A snapshot reader's request times out, unless it was already answered.
    TimeOut(RequestId),
}

/// A simulated client that opens one snapshot, reads from it, and then closes or abandons it.
#[derive(Debug)]
pub(crate) struct Reader {
    user: UserId,
    range: KeyRange,
    needs_cut: bool,
    keep_micros: u64,
    /// Whether this reader takes the run's final snapshot, which must succeed because fault injection has ended.
    is_last: bool,
    reading: Option<OpenSnapshot>,
}

/// A snapshot reader's request that is in flight.
#[derive(Debug)]
struct PendingRequest {
    node: usize,
    shard: ShardId,
    request: SnapshotRequest,
    at: u64,
}

/// The shared state of all simulated snapshot readers, including their in-flight requests.
#[derive(Debug)]
pub(crate) struct Readers {
    rng: Rng,
    pending: BTreeMap<RequestId, (Box<Reader>, PendingRequest)>,
    pub(crate) costs: Costs,
    /// The reason why the run's final snapshot hasn't succeeded yet, or `None` once it has.
    last_obstacle: Option<String>,
}

impl Readers {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self { rng: plan.stream("readers"), pending: BTreeMap::new(), costs: Costs::default(), last_obstacle: None }
    }

    /// Returns whether a snapshot reader is waiting for the response to this request.
    pub(crate) fn awaits(&self, request: RequestId) -> bool {
        self.pending.contains_key(&request)
    }
}

impl World {
    /// Creates a reader with a random key range and user, and schedules it to open a snapshot.
    pub(super) fn schedule_reader(&mut self) {
        let plan = self.plan.snapshots;
        let rng = &mut self.readers.rng;
        let range = draw_range(rng);
        let reader = Reader {
            // The first user gets the most snapshots, so that other users' snapshots can evict them.
            user: UserId(if rng.bool() { 1 } else { rng.u64(1..=plan.users) }),
            needs_cut: range.arc().first != range.arc().last,
            range,
            keep_micros: rng.u64(..=plan.keep_micros_max) / if rng.u32(..4) == 0 { 1 } else { 20 },
            is_last: false,
            reading: None,
        };
        self.act_within(plan.pause_micros_max, Box::new(reader));
    }

    fn act_within(&mut self, micros: u64, reader: Box<Reader>) {
        let after = self.plan.links.delay_micros_min + self.readers.rng.u64(..=micros);
        self.queue.push(self.now + after, Event::Reader(ReaderEvent::Act(reader)));
    }

    pub(super) fn reader_event(&mut self, event: ReaderEvent) {
        match event {
            ReaderEvent::Act(reader) => self.act(reader),
            ReaderEvent::TimeOut(id) => self.reader_answered(id, Err(Error::unknown(ErrorKind::Timeout, "no answer"))),
        }
    }

    fn act(&mut self, mut reader: Box<Reader>) {
        let must_end = self.closing && !reader.is_last;
        let rng = &mut self.readers.rng;
        let (node, shard, request) = match &mut reader.reading {
            None if must_end => return,
            None => {
                let Some((node, shard)) = self.draw_leader(&reader) else {
                    return self.act_within(RETRY_MICROS_MAX, reader);
                };
                (node, shard, SnapshotRequest::Open(reader.range.clone(), reader.user))
            }
            Some(reading) if must_end || reading.is_done() || (reading.is_overdue(self.now) && !reader.is_last) => {
                if reader.is_last {
                    self.readers.last_obstacle = None;
                } else if rng.u32(..100) < self.plan.snapshots.abandoned_percent {
                    self.count_snapshot("abandoned");
                    return self.schedule_reader();
                }
                (reading.coordinator(), META_SHARD, SnapshotRequest::Close(reading.table.id, reader.user))
            }
            Some(reading) => reading.next_request(self.now, rng),
        };

        let id = self.next_own_request();
        let deadline = self.machines[node].clock.at(self.now).plus_micros(DEADLINE_MICROS);
        let operation = Operation::Snapshot(Box::new(request.clone()));
        let timeout = if self.machines[node].process.is_some() { 2 * DEADLINE_MICROS } else { 0 };
        self.trace.log(self.now, || format!("a reader asks n{} as {id}: {request:?}", node + 1));
        self.readers.pending.insert(id, (reader, PendingRequest { node, shard, request, at: self.now }));
        self.queue.push(self.now + timeout, Event::Reader(ReaderEvent::TimeOut(id)));
        self.enqueue_input(node, Input::Request(Request { id, shard, epoch: None, deadline, operation }));
    }

    /// Chooses where to send the reader's request to open a snapshot: a random replica that believes it leads the
    /// responsible shard. Returns the replica's node index and shard.
    fn draw_leader(&mut self, reader: &Reader) -> Option<(usize, ShardId)> {
        let position = reader.range.arc().first;
        let fits = |status: ShardStatus| {
            status.role == Role::Leader && (reader.needs_cut || status.arc.is_some_and(|arc| arc.contains(position)))
        };

        let shards = if reader.needs_cut { vec![META_SHARD] } else { self.shards() };
        let places = shards.into_iter().flat_map(|shard| (0..self.machines.len()).map(move |node| (node, shard)));
        let leaders = places.filter(|(node, shard)| self.machines[*node].shard_status(*shard).is_some_and(fits));
        let leaders: Vec<_> = leaders.filter(|(node, _)| !self.is_rolled_back(*node)).collect();
        self.readers.rng.choice(leaders)
    }

    /// Handles the response to a snapshot reader's request, or its timeout, and schedules the reader's next action.
    pub(crate) fn reader_answered(&mut self, id: RequestId, result: Result<Answer, Error>) {
        let Some((mut reader, asked)) = self.readers.pending.remove(&id) else { return };
        self.trace.log(self.now, || format!("a reader's {id} is answered: {result:?}"));
        if matches!(asked.request, SnapshotRequest::Close(..)) {
            self.count_snapshot("closed");
            return self.schedule_reader();
        }
        if reader.is_last {
            self.readers.last_obstacle = Some(format!("{asked:?} got {result:?}"));
        }

        let pause_micros_max = match result {
            Ok(answer) => self.handle_reader_answer(&mut reader, &asked, answer),
            Err(error) if error.kind() == ErrorKind::Invalid => {
                Err(("who keeps to the rules is not told otherwise", error.to_string()))
            }
            Err(error) => {
                self.count_snapshot(if error.kind() == ErrorKind::Overloaded { "overloaded" } else { "retried" });
                Ok(RETRY_MICROS_MAX)
            }
        };
        match pause_micros_max {
            Ok(micros) => self.act_within(micros, reader),
            Err((property, what)) => self.fail(property, format!("{asked:?}: {what}")),
        }
    }

    /// Checks the response to a snapshot reader's request, and returns the maximum delay before the reader's next
    /// request, in microseconds.
    fn handle_reader_answer(
        &mut self,
        reader: &mut Reader,
        asked: &PendingRequest,
        answer: Answer,
    ) -> Result<u64, (&'static str, String)> {
        let answer = match (answer, &mut reader.reading) {
            (Answer::Snapshot(answer), _) => *answer,
            (answer, Some(reading)) => {
                self.count_snapshot("read");
                return match reading.check_answer(&asked.request, &answer) {
                    Err(what) if !self.divergence.was_altered(asked.node, asked.shard) => Err((snapshot::NAME, what)),
                    _ => Ok(reading.pause_micros_max()),
                };
            }
            (other, None) => return Err((snapshot::NAME, format!("the answer is {other:?}"))),
        };

        match (answer, &mut reader.reading) {
            (SnapshotAnswer::NeedsCut, None) if !reader.needs_cut => reader.needs_cut = true,
            (SnapshotAnswer::Table(table), None) if table.range == reader.range => {
                self.count_snapshot(if reader.needs_cut { "cut" } else { "one-tag" });
                reader.reading = Some(self.begin_reading(table, asked.at, reader)?);
            }
            (SnapshotAnswer::Table(table), Some(reading)) if table == reading.table => reading.renewed = asked.at,
            (SnapshotAnswer::Lost(loss), Some(reading)) => {
                *self.counts.operations.entry(("snapshot-lost", loss.name())).or_default() += 1;
                if !self.has_cause(loss, reading, reader.is_last) {
                    return Err(("no snapshot is lost without a cause", format!("{loss:?}, {:?}", reading.table)));
                }
                reader.reading = None;
            }
            (other, _) => return Err((snapshot::NAME, format!("the answer is {other:?}"))),
        }
        Ok(0)
    }

    fn begin_reading(
        &mut self,
        table: SnapshotTable,
        called: u64,
        reader: &Reader,
    ) -> Result<OpenSnapshot, (&'static str, String)> {
        let indexes: Vec<_> = table.parts.iter().map(|part| (part.shard, part.index)).collect();
        let cut = ObservedCut { called, answered: self.now, indexes: indexes.clone() };
        self.observer.moments.cut(cut).map_err(|what| (moment::NAME, what))?;

        let contents = self.observer.contents_at(&indexes, &table.range).map_err(|what| (snapshot::NAME, what))?;
        if !reader.needs_cut && !contents.in_doubt.is_empty() {
            return Err((snapshot::NAME, format!("without a cut, it has the locked keys {:?}", contents.in_doubt)));
        }
        Ok(OpenSnapshot::new(table, contents, called, self.now + reader.keep_micros))
    }

    fn count_snapshot(&mut self, what: &'static str) {
        *self.counts.operations.entry(("snapshot", what)).or_default() += 1;
    }

    /// Checks, after fault injection has ended, that a snapshot of all keys can be read to the end, and that no node
    /// retains any snapshot state afterwards.
    pub(super) fn end_snapshots(&mut self) {
        if self.plan.snapshots.readers == 0 {
            return;
        }

        // A renewed snapshot must survive while the abandoned ones expire. However, compactions continue during the
        // quiet phase, and they legitimately invalidate a snapshot that may retain only a few files.
        let plan = self.plan.snapshots;
        let must_last = plan.abandoned_percent > 0 && plan.replaced_files_max == u64::MAX;
        let keep_micros = if must_last { IDLE_MICROS_MAX * 11 / 10 } else { 0 };
        let range = KeyRange::default();
        let reader = Reader { user: UserId(1), range, needs_cut: true, keep_micros, is_last: true, reading: None };
        self.readers.last_obstacle = Some("the meta shard has no leader".to_owned());
        self.act_within(0, Box::new(reader));

        let timeout = self.plan.quiet_micros_max;
        self.wait_for(self.now + timeout, "in quiet, a snapshot succeeds", |world| world.readers.last_obstacle.clone());
        self.wait_for(self.now + timeout, "in quiet, no pin is left", Self::pin_left);
    }

    fn pin_left(&self) -> Option<String> {
        self.machines.iter().find_map(|machine| {
            let status = machine.process.as_ref()?.node.snapshot_status();
            let trees = machine.store.pins();
            let is_clean = status == SnapshotStatus::default() && trees.is_empty();
            (!is_clean).then(|| format!("node {} has {status:?} and the trees {trees:?}", machine.id()))
        })
    }
}
