use std::assert_matches;

use super::*;
use crate::membership::{
    bootstrap::tests::record,
    identity::{Introduction, Start},
};

const SHARD: ShardId = ShardId(1);

fn entry(term: u64, index: u64) -> LogEntry {
    let term = Term(term);
    let index = LogIndex(index);
    LogEntry { index, term, kind: EntryKind::Commands, context: bytes::Bytes::new(), data: bytes::Bytes::new() }
}

/// Builds the surviving data directory of a bootstrap member. Its replica of `SHARD` has log entries up to index
/// `last`, all in `term`.
fn surviving_node(record: &BootstrapRecord, node: u64, term: u64, last: u64) -> SurvivingNode {
    let row = record.layout().shards.into_iter().find(|row| row.shard == SHARD).unwrap();
    let replica = row.replica_on(NodeId(node)).unwrap();
    let shard = RecoveredShard {
        replica,
        hard_state: HardState { term: Term(term), vote: ReplicaId(0), commit: LogIndex(2) },
        boundary: Boundary {
            index: LogIndex(1),
            term: Term(1),
            configuration: crate::membership::bootstrap::configuration(&row),
        },
        entries: (2..=last).map(|index| entry(term, index)).collect(),
        ..RecoveredShard::default()
    };
    let recovered = Recovered { shards: BTreeMap::from([(SHARD, shard)]), ..Recovered::default() };
    let mut starts = Starts::default();
    starts.begin(node);
    let (checkpoints, damaged, skipped, truncated) = Default::default();
    SurvivingNode {
        node: NodeId(node),
        recovered,
        checkpoints,
        damaged,
        skipped,
        truncated,
        starts,
        has_lost_log: false,
    }
}

fn kept(recovery: &Recovery) -> &ShardRecovery {
    recovery.shards.iter().find(|shard| shard.shard == SHARD).unwrap()
}

#[test]
fn the_most_up_to_date_log_is_kept_instead_of_the_longest() {
    let record = record(3, 1, 3);
    let recovery = Recovery::plan(&record, None, &[surviving_node(&record, 1, 2, 9), surviving_node(&record, 3, 3, 4)])
        .at(NO_CLOCK);
    assert_eq!(kept(&recovery).place.node, NodeId(3));
    assert_eq!(kept(&recovery).left, Left::Everything { undecided: 2 });
    assert_eq!(recovery.lost, [NodeId(2)]);
    let alone = Recovery::plan(&record, None, &[surviving_node(&record, 1, 2, 9)]).at(NO_CLOCK);
    let up_to = Left::UpTo { last: LogIndex(9), undecided: 7, voters_left: 1, voters: 3 };
    assert_eq!(kept(&alone).left, up_to);
    // None of the directories has a meta shard replica.
    assert_eq!(alone.shards[0].left, Left::Nothing);
    assert!(CheckedMap::new(alone.map.clone()).is_ok());
}

#[test]
fn checkpointed_entries_count_as_committed_although_the_stored_commit_index_is_stale() {
    let record = record(1, 1, 1);
    let mut survivor = surviving_node(&record, 1, 2, 9);
    let shard = survivor.recovered.shards.get_mut(&SHARD).unwrap();
    shard.entries.clear();
    (shard.boundary.index, shard.boundary.term) = (LogIndex(9), Term(2));
    let header = StateHeader { index: LogIndex(9), arc: record.layout().shards[1].arc, ..StateHeader::default() };
    survivor.checkpoints.insert(shard.replica, Footer { header, digest: Default::default() });

    let recovery = Recovery::plan(&record, None, &[survivor]);
    assert_eq!(kept(&recovery).left, Left::Everything { undecided: 0 });
}

#[test]
fn an_older_copy_does_not_count_for_the_majority() {
    let record = record(3, 1, 3);
    let one = surviving_node(&record, 1, 2, 9);
    let mut other = surviving_node(&record, 3, 3, 4);
    let later = Introduction { start: Start { number: 7, run: 7 }, earlier: vec![Start { number: 5, run: 1 }] };
    assert_eq!(other.starts.meet(NodeId(1), &later, false), Ok(true));
    let recovery = Recovery::plan(&record, None, &[one, other]).at(NO_CLOCK);
    assert_eq!(recovery.copies, [NodeId(1)]);
    assert_matches!(kept(&recovery).left, Left::UpTo { voters_left: 1, .. }, "{:?}", kept(&recovery));
}

#[test]
fn a_truncated_log_counts_as_lost() {
    let record = record(3, 1, 3);
    let truncated = SurvivingNode { truncated: [SHARD].into(), ..surviving_node(&record, 1, 3, 9) };
    let all = [truncated, surviving_node(&record, 2, 3, 5), surviving_node(&record, 3, 3, 4)];
    for (directories, node, left) in [
        (1, 1, Left::Nothing),
        (2, 2, Left::UpTo { last: LogIndex(5), undecided: 3, voters_left: 1, voters: 3 }),
        (3, 2, Left::Everything { undecided: 3 }),
    ] {
        let recovery = Recovery::plan(&record, None, &all[..directories]);
        assert_eq!((kept(&recovery).place.node, &kept(&recovery).left), (NodeId(node), &left));
    }
}

#[test]
fn a_log_that_is_truncated_in_another_shard_does_not_count_for_the_majority() {
    let record = record(3, 1, 3);
    let truncated = SurvivingNode { truncated: [META_SHARD].into(), ..surviving_node(&record, 1, 3, 9) };
    let recovery = Recovery::plan(&record, None, &[truncated, surviving_node(&record, 2, 3, 5)]);
    assert_eq!(kept(&recovery).left, Left::UpTo { last: LogIndex(9), undecided: 7, voters_left: 1, voters: 3 });
}

#[test]
fn the_entries_leave_one_voter_from_any_configuration() {
    let place = |id: u64| ReplicaPlace { replica: ReplicaId(id), node: NodeId(id) };
    let nodes: BTreeMap<_, _> = (1..=4).map(|id| (ReplicaId(id), NodeId(id))).collect();
    let voters = vec![ReplicaId(1), ReplicaId(2), ReplicaId(3)];
    let plain = Configuration { voters, nodes, learners: vec![ReplicaId(4)], ..Configuration::default() };
    let step = ConfigurationStep::Vote { promote: vec![ReplicaId(4)], demote: vec![ReplicaId(1)] };
    let joint = plain.after(&ConfigurationChange { plan: plain.plan, step }).unwrap();
    for before in [plain, joint] {
        for id in 1..=5 {
            let mut after = before.clone();
            for change in sole_voter_changes(before.clone(), place(id)) {
                after = after.after(&change).expect("each step is admitted");
            }
            assert_eq!((after.voters, after.nodes.len()), (vec![ReplicaId(id)], 1), "{id} of {before:?}");
        }
    }
}

#[test]
fn the_kept_replicas_divide_the_ring_whether_or_not_the_map_knows_a_split() {
    use crate::model::{
        shard_map::{DroppedChild, Split},
        types::Position,
    };
    let child = ShardId(2);
    let cut = Position(1 << 63);
    let before = record(3, 1, 3).layout();
    let after = record(3, 2, 3).layout();
    let [whole, lower, upper] = [&before.shards[1], &after.shards[1], &after.shards[2]].map(|row| row.arc.unwrap());
    let split = Split { child, cut, epoch: Epoch(2), replicas: after.shards[2].replicas.clone(), ready: Vec::new() };
    let dropped = DroppedChild { shard: child, arc: upper, sum: 0, records: 0, bytes: 0, data_bytes: 0 };
    let [settled, dropped] = [Command::Settle(child), Command::Drop(Box::new(dropped))].map(|last| {
        [Command::Split(Box::new(split.clone())), last]
            .map(|command| LogEntry { data: encode_batch(&[command]), ..entry(2, 2) })
            .map(|entry| LogEntry { data: arcs::commands_for_plan(&entry), ..entry })
    });
    let halves = BTreeMap::from([(SHARD, lower), (child, upper)]);
    for (map, log) in [(&before, &settled), (&after, &settled), (&before, &dropped), (&after, &dropped)] {
        for entries in 0..=2 {
            let (old, new) = (Extent::new(whole, &[], log[..entries].iter()), Extent::new(upper, &[], [].iter()));
            assert_eq!(divide_ring(map, [(SHARD, &old), (child, &new)].into_iter(), child), halves);
            assert_eq!(divide_ring(map, [(child, &new)].into_iter(), child), halves);
            // The parent shard retains the records of the upper half until the split is settled.
            let expected = if entries < 2 { [(SHARD, whole)].into() } else { halves.clone() };
            assert_eq!(divide_ring(map, [(SHARD, &old)].into_iter(), SHARD), expected);
        }
    }
}

const NO_CLOCK: Leap = Leap { floor: 0, step: 1 << 31 };

/// Returns the shard's Raft term and revision after `recovery`, assuming that the revision was 7 before it.
fn resumes_at(recovery: &Recovery, survivor: &SurvivingNode) -> (Term, u64) {
    let records = recovery.records(survivor).concat().concat();
    let found = records.iter().find_map(|record| {
        let Record::Entry { entry, .. } = record else { return None };
        match crate::model::command::decode_batch(&entry.data).ok()?[..] {
            [Command::Recover { bump, .. }] => Some((entry.term, bump?.from(7))),
            _ => None,
        }
    });
    found.unwrap()
}

#[test]
fn a_later_recovery_gives_higher_numbers_also_from_the_same_copy() {
    let record = record(3, 1, 3);
    let whole = surviving_node(&record, 1, 2, 2);
    let now = 1 << 45;
    let empty = SurvivingNode { recovered: Recovered::default(), ..whole.clone() };
    let at = |floor, step| Leap { floor, step };
    for (one, other) in [(&whole, &whole), (&empty, &empty), (&empty, &whole), (&whole, &empty)] {
        let first = Recovery::plan(&record, None, std::slice::from_ref(one)).at(at(now, (1 << 32) - 1));
        let second = Recovery::plan(&record, None, std::slice::from_ref(other)).at(at(now + 3_000_000, 1 << 31));
        let (before, after) = (resumes_at(&first, one), resumes_at(&second, other));
        assert!(before.0 != after.0, "{before:?}, then {after:?}");
        assert!(before.1 < after.1, "{before:?}, then {after:?}");
        assert!(first.map.version < second.map.version);
        assert!(first.map.shards[1].epoch < second.map.shards[1].epoch);
    }
}

#[test]
fn recoveries_in_quick_succession_do_not_pass_the_clock() {
    let record = record(3, 1, 3);
    let mut survivor = surviving_node(&record, 1, 2, 2);
    let mut map = None;
    let mut now = 1 << 45;
    for pause in [0, 1_000, LEAP_MIN - 1, LEAP_MIN, LEAP_MIN + 1] {
        now += pause;
        let recovery = Recovery::plan(&record, map.as_ref(), std::slice::from_ref(&survivor));
        let recovery = recovery.at(Leap { floor: now, ..NO_CLOCK });
        for record in recovery.records(&survivor).concat().concat() {
            if let Record::Entry { shard: SHARD, entry } = record {
                survivor.recovered.shards.get_mut(&SHARD).unwrap().entries.push(entry);
            }
        }

        // Simulate ten writes before each revision bump.
        let logged = survivor.recovered.shards[&SHARD].entries.iter().flat_map(commands);
        let revision = logged.fold(0, |revision, command| match command {
            Command::Recover { bump, .. } => bump.unwrap().from(revision + 10),
            _ => revision,
        });
        assert!((now..now + 50).contains(&revision), "{revision} at {now}");
        assert_eq!(recovery.map.version.0, now);
        map = Some(recovery.map);
    }
}

#[test]
fn without_a_clock_a_recovery_bumps_past_the_earlier_ones_that_its_map_knows() {
    let record = record(3, 1, 3);
    let whole = surviving_node(&record, 1, 2, 2);
    for survivor in [SurvivingNode { recovered: Recovered::default(), ..whole.clone() }, whole] {
        let copy = std::slice::from_ref(&survivor);
        let first = Recovery::plan(&record, None, copy).at(Leap { step: (1 << 32) - 1, ..NO_CLOCK });
        let second = Recovery::plan(&record, Some(&first.map), copy).at(NO_CLOCK);
        let (before, after) = (resumes_at(&first, &survivor), resumes_at(&second, &survivor));
        assert!(before.0 < after.0, "{before:?}, then {after:?}");
        assert!(before.1 + (1 << 31) <= after.1, "{before:?}, then {after:?}");
        assert_eq!((first.recoveries(), second.recoveries()), (1, 2));
    }
}
