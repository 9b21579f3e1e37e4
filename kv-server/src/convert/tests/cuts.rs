//! Generates random messages of the cut protocol (used by snapshots and backups) for the peer message tests.

use fastrand::Rng;
use kv_core::{
    backup::CutId,
    message::{CutMessage, CutPurpose, CutRefusal, CutStep, PinReport, ReadyLeader},
    range::{KeyRange, RangeSet},
    shard_map::Arc,
    snapshot::{CutName, Loss},
    types::{NodeId, Position, ShardId, Term, UserId},
};

use super::{
    snapshots::table,
    steps::{lock, some},
};

pub(super) fn message(random: &mut Rng) -> CutMessage {
    let cut = CutName { coordinator: NodeId(random.u64(1..)), number: random.u64(..) };
    let keys = RangeSet::covering(some(random, |random| KeyRange::prefix(&[random.u8(..)])));
    CutMessage { from: NodeId(random.u64(1..)), to: NodeId(random.u64(1..)), cut, step: step(random), keys }
}

fn step(random: &mut Rng) -> CutStep {
    let shards = some(random, |random| ShardId(random.u64(..)));
    let users = some(random, |random| UserId(random.u64(..)));
    let purpose =
        if random.bool() { CutPurpose::Snapshots(users.clone()) } else { CutPurpose::Backup(CutId(random.u64(..))) };
    let placed_lock = |random: &mut Rng| (Position(random.u64(..)), lock(random));
    let leader = |random: &mut Rng| ReadyLeader {
        shard: ShardId(random.u64(..)),
        term: Term(random.u64(..)),
        arc: random.bool().then_some(Arc::RING),
    };

    match random.u32(..13) {
        0 => CutStep::Ready(purpose),
        1 => CutStep::Leaders(some(random, leader)),
        2 => CutStep::Hold { purpose, shards, micros: random.u64(..) },
        3 => CutStep::Held(random.u64(..)),
        4 => CutStep::Release(random.u64(..)),
        5 => CutStep::Pinned(PinReport {
            parts: table().parts,
            locks: some(random, placed_lock),
            listed: some(random, placed_lock),
        }),
        6 => CutStep::Settle { committed: some(random, lock), shards },
        7 => CutStep::Settled,
        8 => CutStep::Refused(CutRefusal::Cooldown(random.u64(..))),
        9 => CutStep::Renew(users),
        10 => CutStep::Renewed,
        11 => CutStep::Lost(random.choice(Loss::ALL).unwrap()),
        _ => CutStep::End(random.choice(Loss::ALL).unwrap()),
    }
}
