//! Tests power losses and process kills at every step of writing, indexing, compacting and loading checkpoints.

use kv_core::{
    checkpoint::{COMPACTION_WIDTH, newest_footers},
    types::LogIndex,
};

use crate::checkpoint::{
    bench::{Bench, LoadOutcome, REPLICA},
    history::History,
};

/// Number of checkpoints in the test history, enough to trigger several compactions.
const CHECKPOINTS: usize = 4 * COMPACTION_WIDTH + 3;

fn history() -> History {
    History::new(1, CHECKPOINTS, 6, 40)
}

/// Loads the replica's state, assuming that the Raft log still has all entries after `durable`, and asserts that no
/// durable checkpoint was lost. Returns the loaded log index.
fn load_and_check(bench: &mut Bench, history: &History, durable: Option<LogIndex>) -> LogIndex {
    let footers = newest_footers(&mut bench.disk.files()).expect("the disk is on");
    let initial = durable.is_none().then(|| history.initial());
    let at_least = durable.unwrap_or(LogIndex(1));
    let loaded = bench.load(at_least, None, initial);
    let index = bench.check(history, loaded);
    assert!(index >= at_least);
    assert_eq!(footers.get(&REPLICA).map_or(LogIndex(1), |footer| footer.header.index), index);
    index
}

fn corrupt_tree(bench: &Bench, random: &mut fastrand::Rng) {
    match random.u8(0..4) {
        0 => bench.store.lose(),
        1 => drop(bench.store.corrupt_stored_index(random)),
        2 => bench.store.fail_read_after(random.u64(0..4)),
        _ => {}
    }
}

#[test]
pub(crate) fn a_checkpoint_that_is_durable_outlives_a_crash_at_any_step_after_it() {
    let history = history();
    let mut random = fastrand::Rng::with_seed(2);
    let mut crashes = 0;
    for steps in 0.. {
        let mut bench = Bench::bootstrap(&history);
        bench.disk.power_off_after(steps);
        let written = bench.write(&history, 1..=CHECKPOINTS);
        let is_whole = written.failed.is_none();
        bench.disk.crash(&mut random);

        let mut bench = bench.restart();
        corrupt_tree(&bench, &mut random);
        let index = load_and_check(&mut bench, &history, written.durable);

        // The worker must be able to continue: the next checkpoints build on the loaded one.
        let number = history.points.iter().position(|point| point.footer.header.index == index).unwrap();
        let last = (number + 2).min(CHECKPOINTS);
        bench.write(&history, number + 1..=last);
        let mut bench = bench.restart();
        let loaded = bench.load(history.index(last), None, (last == 0).then(|| history.initial()));
        bench.check(&history, loaded);

        if is_whole {
            break;
        }
        crashes += 1;
    }

    assert!(crashes > 200, "the history has enough steps to be crashed at: {crashes}");
}

#[test]
fn state_loaded_after_a_kill_survives_a_power_loss() {
    let history = history();
    let mut random = fastrand::Rng::with_seed(3);
    for steps in 0..60 {
        let mut bench = Bench::bootstrap(&history);
        bench.disk.power_off_after(steps);
        let written = bench.write(&history, 1..=5);
        bench.disk.kill();
        let mut bench = bench.restart();
        let index = load_and_check(&mut bench, &history, written.durable);
        bench.disk.crash_keeping(|| false, |_, _| false);
        let mut bench = bench.restart();
        corrupt_tree(&bench, &mut random);
        load_and_check(&mut bench, &history, Some(index).filter(|index| *index > LogIndex(1)));
    }
}

#[test]
fn a_worker_dropped_between_any_two_of_its_steps_leaves_what_was_durable() {
    let history = History::new(4, COMPACTION_WIDTH + 2, 40, 100);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, 1..=COMPACTION_WIDTH);
    let begun = bench.disk.fork();

    let mut steps_max = 0;
    for steps in 0.. {
        let mut bench = Bench::on(begun.fork(), kv_sim::disk::MemoryStore::default());
        let loaded = bench.load(history.index(COMPACTION_WIDTH), None, None);
        bench.check(&history, loaded);

        bench.submit_write(&history, COMPACTION_WIDTH + 1);
        let mut durable = history.index(COMPACTION_WIDTH);
        for _ in 0..steps {
            for event in bench.step().events {
                if let kv_core::checkpoint::job::CheckpointEvent::Durable { footer, .. } = event {
                    durable = footer.header.index;
                    bench.confirm(&footer);
                }
            }
        }
        let is_done = bench.worker.is_idle();

        bench.disk.kill();
        let mut bench = bench.restart();
        assert!(load_and_check(&mut bench, &history, Some(durable)) >= durable);

        steps_max = steps;
        if is_done {
            break;
        }
    }

    assert!(steps_max > 12, "writing and merging take many steps: {steps_max}");
}

#[test]
fn an_interrupted_load_can_be_restarted() {
    let history = history();
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, 1..=4);
    let begun = bench.disk.fork();
    let mut random = fastrand::Rng::with_seed(5);
    for steps in 0..30 {
        let mut bench = Bench::on(begun.fork(), kv_sim::disk::MemoryStore::default());
        bench.disk.power_off_after(steps);
        match bench.load(history.index(4), None, None) {
            LoadOutcome::Loaded(footer, sessions) => drop(bench.check(&history, LoadOutcome::Loaded(footer, sessions))),
            LoadOutcome::Failed(reason) | LoadOutcome::DiskFailed(reason) => {
                assert!(reason.contains("the power is off"), "{reason}")
            }
        }
        bench.disk.crash(&mut random);
        let mut bench = bench.restart();
        load_and_check(&mut bench, &history, Some(history.index(4)));
    }
}
