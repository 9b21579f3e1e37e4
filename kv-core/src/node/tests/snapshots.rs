//! Tests the limits on snapshots: how long they hold back writes, how many a node keeps, and when they are evicted.

use super::*;
use crate::{
    model::{
        range::{KeyRange, RangeSet},
        ring,
        snapshot::{Loss, SnapshotAnswer, SnapshotTable},
    },
    storage::disk::Replaced,
    turn::{
        io::SnapshotRequest,
        message::{CutMessage, CutPurpose, CutStep},
    },
};

const ADA: UserId = UserId(1);
const BOB: UserId = UserId(2);
const TICKS_IN_A_SECOND: u64 = 20;
/// A small memtable budget, in bytes. Tests fill it with puts that are each 1% of this size. Such puts are too small to
/// be throttled as bulk writes, so they can use up the whole budget.
const BUDGET_BYTES: usize = 800_000;

/// A three-node cluster with a test key that has the value "old", and whose shard leader isn't the snapshot
/// coordinator.
struct Fixture {
    cluster: Cluster,
    coordinator: NodeId,
    name: String,
    shard: ShardId,
    leader: NodeId,
}

impl Fixture {
    fn new() -> Self {
        Self::with(&Settings::default())
    }

    fn with(settings: &Settings) -> Self {
        let mut cluster = Cluster::start(3, 3, settings);
        cluster.hooks.has_pins = true;
        cluster.raise_level();
        let coordinator = cluster.leader(META_SHARD);
        let mut names = (0..100).map(|number| format!("k{number}"));
        let name = names.find(|name| cluster.shard_and_leader(&key(name)).1 != coordinator).unwrap();
        let (shard, leader) = cluster.shard_and_leader(&key(&name));

        let mut fixture = Self { cluster, coordinator, name, shard, leader };
        fixture.put("old");
        fixture
    }

    /// Sends a put for the test key, and runs the cluster until it is idle, without ticking.
    fn put(&mut self, value: &str) -> RequestId {
        let id = self.cluster.ask(self.leader, self.shard, put(write(&self.name, value), Durability::Sync));
        self.cluster.settle();
        id
    }

    fn with_small_budget() -> Self {
        Self::with(&Settings { tables_bytes_max: BUDGET_BYTES, ..Settings::default() })
    }

    /// Fills the test key's shard with `percent` puts, each 1% of `BUDGET_BYTES` in size. Returns the number of puts
    /// that succeeded.
    fn fill(&mut self, prefix: &str, percent: usize) -> usize {
        let succeeds = |number: &usize| {
            let write = write(&format!("{prefix}{{{}}}{number}", self.name), &"v".repeat(BUDGET_BYTES / 100));
            // A write with such a short deadline is never paced, so the memtables fill up without a tick.
            let id = self.cluster.ask_within(100_000, self.leader, self.shard, put(write, Durability::Sync));
            self.cluster.settle();
            self.has_succeeded(id)
        };
        (0..percent).filter(succeeds).count()
    }

    fn open_prefix(&mut self, prefix: &str) -> Result<SnapshotTable, Error> {
        self.open_range(KeyRange::prefix(prefix.as_bytes()), ADA)
    }

    fn pinned_percent(&self) -> usize {
        self.cluster.nodes[&self.leader].snapshot_status().memory_bytes as usize * 100 / BUDGET_BYTES
    }

    fn has_succeeded(&self, id: RequestId) -> bool {
        self.cluster.hooks.replies.get(&id).is_some_and(Result::is_ok)
    }

    fn call(&mut self, node: NodeId, request: SnapshotRequest) -> Result<Answer, Error> {
        self.cluster.answer(node, META_SHARD, Operation::Snapshot(Box::new(request)))
    }

    fn open(&mut self, user: UserId) -> Result<SnapshotTable, Error> {
        self.open_range(KeyRange::default(), user)
    }

    fn open_range(&mut self, range: KeyRange, user: UserId) -> Result<SnapshotTable, Error> {
        let answer = self.call(self.coordinator, SnapshotRequest::Open(range, user))?;
        let SnapshotAnswer::Table(table) = snapshot_answer(answer) else { panic!("a cut gives a table") };
        Ok(table)
    }

    /// Starts opening a cross-shard snapshot and delays the `Release` messages that would resume writes, so that writes
    /// stay paused.
    fn hold(&mut self) {
        let is_release = |step: &CutStep| matches!(step, CutStep::Release(_));
        self.cluster.delay(move |_, message| matches!(message, PeerMessage::Cut(cut) if is_release(&cut.step)));
        let open = Operation::Snapshot(Box::new(SnapshotRequest::Open(KeyRange::default(), ADA)));
        self.cluster.ask(self.coordinator, META_SHARD, open);
        self.cluster.settle();
    }

    /// Delivers one message of the protocol that coordinates a cross-shard snapshot, as if the network had delayed or
    /// duplicated that message.
    fn deliver(&mut self, table: &SnapshotTable, from: NodeId, to: NodeId, step: CutStep) {
        let message =
            PeerMessage::Cut(Box::new(CutMessage { from, to, cut: table.id.cut, step, keys: RangeSet::default() }));
        self.cluster.push_input(to, Input::Peer { from, message });
        self.cluster.settle();
    }

    fn read(&mut self, table: &SnapshotTable) -> Result<String, Loss> {
        let node = table.part_at(ring::position(self.name.as_bytes())).unwrap().node;
        match self.call(node, SnapshotRequest::Get(table.id, key(&self.name))) {
            Ok(answer @ Answer::Snapshot(_)) => Err(loss_in(answer).unwrap()),
            other => Ok(value_of(&other).unwrap()),
        }
    }

    fn renew(&mut self, table: &SnapshotTable) -> Option<Loss> {
        loss_in(self.call(self.coordinator, SnapshotRequest::Renew(table.id)).unwrap())
    }

    fn pinned_cuts(&self) -> usize {
        self.cluster.nodes.values().map(|node| node.snapshot_status().pinned_cuts).sum()
    }
}

fn snapshot_answer(answer: Answer) -> SnapshotAnswer {
    let Answer::Snapshot(answer) = answer else { panic!("{answer:?} is no answer about a snapshot") };
    *answer
}

fn loss_in(answer: Answer) -> Option<Loss> {
    if let SnapshotAnswer::Lost(loss) = snapshot_answer(answer) { Some(loss) } else { None }
}

#[test]
fn a_snapshot_keeps_its_values_until_its_own_user_closes_it() {
    let mut fixture = Fixture::new();
    let table = fixture.open(ADA).unwrap();
    fixture.put("new");
    assert!(fixture.call(fixture.coordinator, SnapshotRequest::Close(table.id, BOB)).unwrap_err().is_denial());
    assert_eq!(fixture.read(&table).unwrap(), "old");

    fixture.call(fixture.coordinator, SnapshotRequest::Close(table.id, ADA)).unwrap();
    assert_eq!(fixture.read(&table), Err(Loss::Closed));
    assert_eq!(fixture.pinned_cuts(), 0);
}

#[test]
fn a_hold_expires_and_is_followed_by_a_cooldown_nineteen_times_as_long() {
    let mut fixture = Fixture::new();
    fixture.hold();
    let write = fixture.put("new");
    assert!(!fixture.has_succeeded(write));
    fixture.cluster.run_ticks(1);
    assert!(fixture.has_succeeded(write));

    fixture.cluster.end_delay();
    let began = fixture.cluster.now;
    let ticks = (0..40).find(|_| {
        fixture.cluster.run_ticks(1);
        fixture.pinned_cuts() > 0
    });
    assert!(ticks.is_some(), "the next attempt succeeds");
    assert!(fixture.cluster.now.micros_since(began) >= 19 * 50_000);
}

#[test]
fn a_hold_ends_before_its_queue_is_full() {
    let mut fixture = Fixture::new();
    fixture.hold();
    let writes: Vec<_> = (0..10).map(|_| fixture.put(&"x".repeat(1_000_000))).collect();
    assert!(writes.into_iter().all(|write| fixture.has_succeeded(write)));
}

#[test]
fn at_the_limit_the_user_with_the_most_snapshots_loses_its_newest() {
    let mut fixture = Fixture::new();
    let tables: Vec<_> = (0..64).map(|_| fixture.open(ADA).unwrap()).collect();
    assert_eq!(fixture.open(ADA).unwrap_err().kind(), ErrorKind::Overloaded);

    fixture.open(BOB).unwrap();
    assert_eq!(fixture.renew(&tables[63]), Some(Loss::Fairness));
    assert_eq!(fixture.renew(&tables[62]), None);
}

#[test]
fn a_duplicate_of_ready_ends_no_other_snapshot() {
    let mut fixture = Fixture::new();
    let tables: Vec<_> = (0..63).map(|_| fixture.open(ADA).unwrap()).collect();
    let last = fixture.open(BOB).unwrap();
    fixture.cluster.run_ticks(TICKS_IN_A_SECOND);

    fixture.deliver(&last, fixture.coordinator, fixture.leader, CutStep::Ready(CutPurpose::Snapshots(vec![BOB])));
    assert_eq!(fixture.renew(&tables[62]), None);
}

#[test]
fn only_a_node_with_a_part_of_a_snapshot_can_lose_it() {
    let mut fixture = Fixture::new();
    let table = fixture.open_range(KeyRange::key(&key(&fixture.name)), ADA).unwrap();
    let bystander = (1..=3).map(NodeId).find(|node| ![fixture.coordinator, fixture.leader].contains(node)).unwrap();

    fixture.deliver(&table, fixture.coordinator, bystander, CutStep::Settle { committed: vec![], shards: vec![] });
    fixture.deliver(&table, bystander, fixture.coordinator, CutStep::Lost(Loss::Memory));
    assert_eq!(fixture.renew(&table), None);

    fixture.deliver(&table, fixture.leader, fixture.coordinator, CutStep::Lost(Loss::Memory));
    assert_eq!(fixture.renew(&table), Some(Loss::Memory));
}

#[test]
fn pins_are_evicted_for_memory_files_and_disk_space() {
    let reserve_bytes = Settings::default().disk_reserve_bytes;
    let cases = [
        (Replaced { memory_bytes: 1 << 30, ..Replaced::default() }, 2 * reserve_bytes, Loss::Memory),
        (Replaced { files: 101, ..Replaced::default() }, 2 * reserve_bytes, Loss::Files),
        (Replaced { file_bytes: 1 << 30, ..Replaced::default() }, reserve_bytes - 1, Loss::Disk),
    ];
    for (replaced, free_bytes, loss) in cases {
        let mut fixture = Fixture::new();
        let table = fixture.open(ADA).unwrap();
        fixture.cluster.stores[&fixture.leader].replaced.set(replaced);
        fixture.cluster.push_input(fixture.leader, Input::DiskFree { bytes: free_bytes });
        fixture.cluster.run_ticks(1);

        let write = fixture.put("new");
        assert!(fixture.has_succeeded(write), "{loss}");
        assert_eq!(fixture.read(&table), Err(loss));
        assert_eq!(fixture.renew(&table), Some(loss));
        assert_eq!(fixture.pinned_cuts(), 0);
    }
}

#[test]
fn a_cut_survives_a_broken_link_and_its_snapshot_is_lost_with_an_isolated_node() {
    let mut fixture = Fixture::new();
    fixture.cluster.hooks.broken_link = Some([fixture.coordinator, fixture.leader]);
    fixture.cluster.push_input(fixture.coordinator, Input::Contact { peer: fixture.leader, level: None });
    fixture.cluster.push_input(fixture.leader, Input::Contact { peer: fixture.coordinator, level: None });
    fixture.cluster.run_ticks(2 * TICKS_IN_A_SECOND);
    let table = fixture.open(ADA).unwrap();
    assert!(table.parts.iter().any(|part| part.node == fixture.leader));

    fixture.cluster.hooks.isolated = Some(fixture.leader);
    fixture.cluster.run_ticks(31 * TICKS_IN_A_SECOND);
    assert_eq!(fixture.renew(&table), Some(Loss::Silence));
    assert_eq!(fixture.pinned_cuts(), 0);
}

#[test]
fn a_pin_keeps_only_its_range_of_a_replaced_memtable() {
    let mut fixture = Fixture::with_small_budget();
    fixture.fill("k/", 5);
    fixture.fill("bulk/", 35);
    let table = fixture.open_prefix("k").unwrap();
    fixture.put("new");
    fixture.fill("more/", 30);
    fixture.cluster.run_ticks(4);
    assert_eq!(fixture.pinned_percent(), 5);
    assert_eq!(fixture.read(&table).unwrap(), "old");

    let outside = SnapshotRequest::Get(table.id, key(&format!("bulk/{{{}}}0", fixture.name)));
    assert_eq!(fixture.call(fixture.leader, outside).unwrap_err().kind(), ErrorKind::Invalid);
}

#[test]
fn many_pins_of_one_range_keep_sharing_their_memtable() {
    let mut fixture = Fixture::with_small_budget();
    fixture.fill("k/", 15);
    fixture.fill("bulk/", 15);
    let tables: Vec<_> = (0..8).map(|_| fixture.open_prefix("k").unwrap()).collect();
    fixture.fill("more/", 40);
    fixture.cluster.run_ticks(4);
    assert!((30..35).contains(&fixture.pinned_percent()), "{}", fixture.pinned_percent());
    assert!(tables.iter().all(|table| fixture.read(table).is_ok()));
}

#[test]
fn writes_that_outrun_the_disk_leave_pins_their_share_and_keep_to_the_budget() {
    let mut cluster = Cluster::start(1, 1, &Settings { tables_bytes_max: BUDGET_BYTES, ..Settings::default() });
    cluster.hooks.has_pins = true;
    cluster.raise_level();
    let (shard, leader) = cluster.shard_and_leader(&key("k"));
    let mut fixture = Fixture { cluster, coordinator: leader, name: "k".to_owned(), shard, leader };

    fixture.put("old");
    fixture.fill("k/", 30);
    let before = fixture.open_prefix("k").unwrap();
    fixture.fill("bulk/", 20);
    fixture.cluster.run_ticks(4);
    assert_eq!(fixture.pinned_percent(), 30);

    fixture.cluster.hooks.unwritten = Some(Default::default());
    assert_eq!(fixture.fill("more/", 100), 70);
    let during = fixture.open_prefix("k").unwrap();
    assert_eq!(fixture.read(&before).unwrap(), "old");
    assert_eq!(fixture.read(&during).unwrap(), "old");

    // If checkpoints make no progress at all, only small pins keep their memory.
    fixture.cluster.run_ticks(4 * TICKS_IN_A_SECOND);
    assert_eq!(fixture.read(&before), Err(Loss::Memory));
    assert_eq!(fixture.read(&during).unwrap(), "old");
    assert_eq!(fixture.fill("last/", 20), 20);
}

#[test]
fn a_small_range_opens_immediately_and_a_large_one_after_a_triggered_checkpoint() {
    let mut fixture = Fixture::with_small_budget();
    fixture.fill("report/", 40);
    let export = fixture.open(ADA).unwrap();
    fixture.fill("bulk/", 10);
    fixture.cluster.run_ticks(4);
    fixture.fill("more/", 25);

    let checkpoints = fixture.cluster.hooks.checkpoints;
    fixture.open_prefix("k").unwrap();
    assert_eq!(fixture.cluster.hooks.checkpoints, checkpoints);

    assert_eq!(fixture.open_prefix("more/").unwrap_err().kind(), ErrorKind::Overloaded);
    fixture.open_prefix("more/").unwrap();
    assert_eq!(fixture.read(&export).unwrap(), "old");

    // The next checkpoint is a second away. Until then, a small range must not be rejected along with a large one.
    fixture.fill("more/", 25);
    let [large, small] = ["more/", "k"].map(|prefix| {
        let open = SnapshotRequest::Open(KeyRange::prefix(prefix.as_bytes()), ADA);
        fixture.cluster.ask(fixture.coordinator, META_SHARD, Operation::Snapshot(Box::new(open)))
    });
    fixture.cluster.run_ticks(8);
    assert!(fixture.cluster.hooks.replies[&large].is_err());
    assert!(fixture.has_succeeded(small));
}

#[test]
fn a_refusal_at_any_node_ends_one_abandoned_snapshot_and_none_that_is_in_use() {
    let mut fixture = Fixture::new();
    let tables: Vec<_> = (0..64).map(|_| fixture.open(ADA).unwrap()).collect();
    assert!(
        fixture.call(fixture.coordinator, SnapshotRequest::RenewEvictable(tables[0].id, BOB)).unwrap_err().is_denial()
    );
    for table in &tables[1..4] {
        fixture.call(fixture.coordinator, SnapshotRequest::RenewEvictable(table.id, ADA)).unwrap();
    }
    fixture.renew(&tables[1]);
    fixture.cluster.run_ticks(TICKS_IN_A_SECOND);

    let open = Operation::Snapshot(Box::new(SnapshotRequest::Open(KeyRange::key(&key(&fixture.name)), ADA)));
    fixture.cluster.answer(fixture.leader, fixture.shard, open.clone()).unwrap_err();
    fixture.cluster.answer(fixture.leader, fixture.shard, open).unwrap();
    assert_eq!([0, 1, 2, 3].map(|at| fixture.renew(&tables[at])), [None, None, Some(Loss::Fairness), None]);
}
