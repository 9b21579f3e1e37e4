//! The simulations that run on every change: a few ordinary seeds, and regression cases for every seed that ever found
//! a bug (the files in `seeds`).
//!
//! A regression case is a complete simulation plan, with a sentence that describes what it found (`sim --save` writes
//! one). It therefore keeps its meaning when plan generation changes. The run itself still changes with the code, so
//! the bug must also be covered by a dedicated test where possible.
//!
//! One test checks that the simulator is deterministic: the same seed produces the same run, byte for byte.

use std::{
    cell::RefCell,
    io::{self, Write},
    path::Path,
    rc::Rc,
};

use kv_core::points::{self, Point};
use kv_sim::{
    simulator::{
        plan::{Options, Plan},
        report::trace::Trace,
        run,
        scenarios::{
            recovery::{self, RecoveryStats},
            restores::{self, Restore},
        },
    },
    sweep,
};

fn holds(plan: Plan, again: &str) {
    let (report, _) = run(plan, Trace::new(None));
    if let Some(violation) = report.failure {
        panic!("{violation}\nagain: cargo run --profile sim -p kv-sim -- {again} --trace");
    }
}

#[test]
fn fixed_seeds_hold() {
    for seed in sweep::size(4..=5, 1..=12) {
        holds(Plan::draw(seed, Options::default()), &format!("--seed {seed}"));
    }
}

#[test]
#[ignore = "slow"]
fn seeds_that_once_found_something_hold() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds");
    let mut paths: Vec<_> = directory.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(paths.len() > 10, "only {paths:?} are kept");
    for path in paths {
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("# "), "{}: the first line says why it is kept", path.display());
        let plan = Plan::from_text(&text).unwrap_or_else(|reason| panic!("{}: {reason}", path.display()));
        holds(plan, &format!("--plan {}", path.display()));
    }
}

#[test]
#[ignore = "slow"]
fn clusters_that_lost_a_quorum_recover() {
    // The extra seeds cover these cases:
    //
    // - 51: the run has a forger.
    // - 599: a client knows of a split that the recovery undoes.
    // - 1_798_492_470: two members of one host survive without the host's first member.
    // - 1_798_513_921: a surviving replica has a corrupt delta, and its log still reaches back to an older checkpoint.
    // - 1_798_558_324: a surviving replica replays the promotion of a lost replica, which the observer must not count
    //   twice.
    // - 1_799_026_313: one entry recreates a lost topic and claims from it.
    let mut discards = 0;
    let stats = (1..=30).chain([51, 599, 1_798_492_470, 1_798_513_921, 1_798_558_324, 1_799_026_313]).map(|seed| {
        let stats = recovery::run(seed, Trace::new(None)).unwrap_or_else(|what| {
            panic!("{what}\nagain: cargo run --profile sim -p kv-sim -- --recoveries --seed {seed} --trace")
        });
        // Each run resets the coverage counts when it starts.
        discards += points::take().of(Point::LeftoversDiscarded);
        stats
    });
    let stats = stats.reduce(RecoveryStats::and).unwrap();
    assert!(discards > 0, "no recovery left records outside a shard's arc");
    assert!(stats.intact > 0, "{stats:?}");
    assert!(stats.truncated > 0, "{stats:?}");
    assert!(stats.recreated > 0, "{stats:?}");
    assert!(stats.interrupted > 0, "{stats:?}");
}

#[test]
#[ignore = "slow"]
fn clusters_that_lost_their_logs_recover_from_checkpoints() {
    // With seed 1, a node has only the prepared copy of a split child. Seed 51 has a forger.
    let stats = (1..=sweep::size(12, 60)).map(|seed| {
        recovery::run_without_logs(seed, Trace::new(None)).unwrap_or_else(|what| panic!("seed {seed}: {what}"))
    });
    let stats = stats.reduce(RecoveryStats::and).unwrap();
    assert!(stats.truncated > 0, "{stats:?}");
    assert!(stats.interrupted > 0, "{stats:?}");
}

#[test]
#[ignore = "slow"]
fn a_restore_does_no_harm_to_clients_that_live_on() {
    // The extra seeds cover these cases:
    //
    // - 80: an interrupted recovery is retried immediately, which must not push revisions ahead of the clock.
    // - 94: a replica of an idle shard installs a Raft snapshot that contains a dropped split child, and must still
    //   compact those records away.
    // - 1_798_483_497: the shard splits while its replicas are being queried.
    // - 1_798_506_381: the plan generates as many watches as are allowed to wait.
    let restored = (1..=18).chain([80, 94, 1_798_483_497, 1_798_506_381]).filter_map(|seed| {
        restores::run(seed, || Trace::new(None)).unwrap_or_else(|what| {
            panic!("{what}\nagain: cargo run --profile sim -p kv-sim -- --recoveries --seed {seed} --trace")
        })
    });
    let restored: Vec<_> = restored.collect();
    for how in [Restore::OfStopped, Restore::OfRunning, Restore::Recovered] {
        assert!(restored.iter().filter(|done| **done == how).count() >= 3, "{restored:?}");
    }
}

/// A shared output buffer, which the test can still read after the trace that wrote to it is dropped.
#[derive(Clone, Default)]
struct SharedBuffer(Rc<RefCell<Vec<u8>>>);

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_seed_does_the_same_each_time_byte_for_byte() {
    // Seed 15 includes a topic workload.
    for seed in sweep::size(vec![5], vec![1, 5, 9, 15]) {
        let once = || {
            let text = SharedBuffer::default();
            let options = Options { sim_secs: Some(20), ..Options::default() };
            let (report, history) = run(Plan::draw(seed, options), Trace::new(Some(Box::new(text.clone()))));
            let text = text.0.take();
            (report.trace_hash, history.to_string(), text)
        };
        let (first, second) = (once(), once());
        assert!(first.2.len() > 10_000, "seed {seed} told next to nothing");
        assert_eq!(first.0, second.0, "seed {seed}");
        assert!(first.1 == second.1, "the history of seed {seed} differs");
        assert!(first.2 == second.2, "the trace of seed {seed} differs");
        let options = Options { sim_secs: Some(20), ..Options::default() };
        let (untraced, _) = run(Plan::draw(seed, options), Trace::new(None));
        assert_eq!(first.0, untraced.trace_hash, "telling seed {seed} changed it");
    }
}
