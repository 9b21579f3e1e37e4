//! Tests how a parent shard drops a split child's records: computing their hash sum, the checkpoint that lists them as
//! dropped, and the compaction that deletes them.

use std::assert_matches;

use kv_core::{
    checkpoint::job::{CheckpointEvent, CheckpointJob},
    command::{Action, Command, Condition, Write},
    shard_map::DroppedChild,
    state::{Tree, record::data_bytes},
    types::{Key, LogIndex, ShardId, UserId, Value},
};

use crate::checkpoint::{
    bench::{Bench, REPLICA, SHARD},
    split_copy::{Parent, split},
};

const SUM: CheckpointJob = CheckpointJob::SumChild { shard: SHARD, replica: REPLICA, child: ShardId(2) };

/// Returns commands that overwrite, delete and add keys, open a session, and finally split the shard.
fn up_to_the_cut() -> Vec<Command> {
    let write = |number: usize| Write {
        key: Key::new(format!("key-{number}")).expect("a key"),
        action: if number.is_multiple_of(3) {
            Action::Delete
        } else {
            Action::Put(Value::new("longer value").expect("a value"))
        },
        condition: Condition::Always,
        return_previous: false,
        session: None,
    };
    let last = [Command::OpenSession(UserId::NOBODY), Command::Split(split(2, 1 << 63))];
    (250..350).map(write).map(Command::Write).chain(last).collect()
}

fn leader() -> Parent {
    let mut leader = Parent::new(300);
    leader.checkpoint(&up_to_the_cut());
    leader
}

fn summed(bench: &mut Bench) -> Option<DroppedChild> {
    bench.worker.submit(SUM);
    match bench.run()[..] {
        [CheckpointEvent::ChildSummed { child, .. }] => child,
        ref events => panic!("{events:?}"),
    }
}

/// Tests a crash at every step of writing a checkpoint that drops a split-off key range from the parent shard. The same
/// checkpoint also updates keys in that range, which happens if the replica skipped the checkpoint at the split.
#[test]
fn a_crash_at_any_step_of_a_drop_leaves_the_right_state_and_its_compaction_due() {
    let dropped = summed(&mut leader().bench).unwrap();
    let commands = [up_to_the_cut(), vec![Command::Drop(Box::new(dropped))]].concat();
    let mut random = fastrand::Rng::with_seed(1);
    let mut uncompacted = 0;

    let mut whole = Parent::new(300);
    whole.checkpoint(&commands);
    let header = whole.state.header();
    let kept = whole.bench.tree();
    assert!(kept.len() > 100);
    assert!(!kept.keys().any(|key| header.is_dropped(key)));
    let digest = whole.state.digest_of_all(&Tree::new(&whole.bench.store, REPLICA)).unwrap();
    let size: u64 = kept.iter().map(|(key, value)| data_bytes(key, value.len())).sum();

    for (steps, has_indexes) in (0..).flat_map(|steps| [(steps, true), (steps, false)]) {
        let mut parent = Parent::new(300);
        parent.bench.disk.power_off_after(steps);
        parent.checkpoint(&commands);
        if !parent.bench.disk.is_off() {
            break;
        }

        parent.bench.disk.crash(&mut random);
        let mut bench = if has_indexes { parent.bench.restart() } else { parent.bench.fork() };
        let at_least = LogIndex(2);
        bench.worker.submit(CheckpointJob::Load {
            shard: SHARD,
            replica: REPLICA,
            at_least,
            install: None,
            initial: None,
        });
        let events = bench.run();
        let [CheckpointEvent::Loaded { footer, data_bytes, confirmed, .. }] = &events[..] else { panic!("{events:?}") };

        if footer.header.index == at_least {
            assert_eq!(bench.tree().len(), 300);
            continue;
        }
        assert_eq!((footer.digest, *data_bytes), (digest, size));
        if *confirmed < Some(header.index) {
            bench.confirm(footer);
            bench.run();
        }

        uncompacted += usize::from(bench.tree() != kept);
        assert!(bench.scrub(8).is_empty());
        assert!(bench.worker.is_verified(REPLICA));
        assert_eq!((bench.tree(), bench.checkpoint_files().len()), (kept.clone(), 1));
    }

    assert!(uncompacted > 2, "{uncompacted}");
}

#[test]
fn each_checkpoint_between_cut_and_drop_gives_the_same_sum_and_no_other_gives_one() {
    assert_eq!(summed(&mut Parent::new(300).bench), None);
    let mut leader = leader();
    let dropped = summed(&mut leader.bench).unwrap();
    leader.put(100);
    leader.split(split(3, 1 << 62));
    assert_eq!(summed(&mut leader.bench), Some(dropped));
    leader.checkpoint(&[Command::Drop(Box::new(dropped))]);
    assert_eq!(summed(&mut leader.bench), None);
}

#[test]
fn files_that_do_not_add_up_to_their_digest_give_no_sum() {
    let mut leader = Parent::new(1);
    leader.bench.store.hide_random_key(REPLICA, &mut fastrand::Rng::with_seed(1)).unwrap();
    let Some(Command::Write(write)) = up_to_the_cut().into_iter().next() else { panic!("no write") };
    // The checkpoint doesn't see the record that this write replaces, so each file is intact but their digest is wrong.
    leader.checkpoint(&[Command::Write(Write { key: Key::new("key-0").unwrap(), ..write })]);
    leader.split(split(2, 1));
    leader.bench.worker.submit(SUM);
    let events = leader.bench.run();
    assert_matches!(
        events[..],
        [CheckpointEvent::TreeFailed { .. }, CheckpointEvent::ChildSummed { child: None, .. }],
        "{events:?}"
    );
}

#[test]
fn a_compaction_deletes_nothing_on_a_wrong_sum() {
    let mut leader = leader();
    let dropped = summed(&mut leader.bench).unwrap();
    let before = leader.bench.tree();
    leader.checkpoint(&[Command::Drop(Box::new(DroppedChild { sum: dropped.sum ^ 1, ..dropped }))]);
    assert!(!leader.bench.worker.is_verified(REPLICA));
    assert_eq!(leader.bench.tree(), before);
}
