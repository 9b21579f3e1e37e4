//! Tests for specific disk problems: a stalled disk, a WAL that can't be truncated, and corruption that looks like a
//! torn write.

use std::assert_matches;

use kv_core::{
    log::{
        Log, LogSettings,
        record::{HardState, LogBatch, Record, Recovered},
    },
    node::Role,
    types::ShardId,
};

use crate::{
    disk::SimDisk,
    simulator::{
        plan::{Options, Plan},
        report::trace::Trace,
        world::{
            World,
            faults::disks::corruption::{CorruptionEffect, allowed_truncations, classify_corruption},
        },
    },
};

fn fault_free_plan(sim_secs: u64) -> Plan {
    let mut plan = Plan::draw(3, Options { sim_secs: Some(sim_secs), light: true });
    plan.workload.operations_per_second = 40;
    plan
}

fn leads_any(world: &World, node: usize) -> bool {
    let leads = |shard| world.machines[node].shard_status(shard).is_some_and(|status| status.role == Role::Leader);
    (0..=world.plan.shards).map(ShardId).any(leads)
}

fn served(world: &World) -> u64 {
    world.counts.operations.iter().filter(|((_, outcome), _)| *outcome == "ok").map(|(_, count)| count).sum()
}

fn end(world: World) {
    let (report, _) = world.end();
    assert!(report.failure.is_none(), "{report}\n{:?}", report.failure);
}

#[test]
#[ignore = "slow"]
fn a_node_with_a_stalled_disk_leads_nothing_until_the_disk_recovers() {
    let mut world = World::new(fault_free_plan(60), Trace::new(None));
    world.run_until(5_000_000);
    assert!(leads_any(&world, 0), "it owns a shard");
    world.machines[0].stalled_until = 30_000_000;
    world.run_until(8_000_000);
    let before = served(&world);
    for second in 8..30 {
        world.run_until(second * 1_000_000);
        assert!(!leads_any(&world, 0), "at {second} s");
    }
    let during = served(&world) - before;
    assert!(during > 22 * 30, "the others serve meanwhile: {during} of about 880");
    world.run_until(60_000_000);
    assert!(leads_any(&world, 0), "its own shards came back");
    end(world);
}

#[test]
#[ignore = "slow"]
fn a_wal_that_cannot_shrink_rejects_writes_at_its_limit_and_then_recovers() {
    let mut plan = fault_free_plan(60);
    plan.nodes = 1;
    plan.replication = 1;
    plan.shards = 2;
    plan.workload.operations_per_second = 200;
    plan.segment_bytes = 32 * 1024;
    plan.log_bytes_max = 4 * plan.segment_bytes;
    plan.settings.block_bytes_max = 8 * 1024;
    plan.settings.checkpoint_ticks = 10;
    plan.settings.log_bytes_max = 8 * plan.segment_bytes;
    let most = plan.settings.log_bytes_max;
    let segment_bytes = plan.segment_bytes;

    let mut world = World::new(plan, Trace::new(None));
    world.run_until(3_000_000);

    // Stall the checkpoint thread. Without checkpoints, all shards keep the oldest segment in use.
    world.machines[0].process.as_mut().unwrap().step_scheduled = true;
    world.run_until(15_000_000);
    let used =
        |world: &World| world.machines[0].disk.paths().iter().filter(|path| path.starts_with("log/")).count() as u64;
    let before = served(&world);
    world.run_until(20_000_000);
    assert!(used(&world) * segment_bytes <= most + 3 * segment_bytes, "{} segments", used(&world));
    let reads = served(&world) - before;

    world.machines[0].process.as_mut().unwrap().step_scheduled = false;
    world.schedule_step(0);
    // Clients whose requests were rejected for a long time ramp up slowly.
    world.run_until(40_000_000);
    let before = served(&world);
    world.run_until(45_000_000);
    let all = served(&world) - before;
    assert!(all > 3 * reads / 2, "{all} operations served, and {reads} while writes were refused");
    assert!(all > 500, "{all} operations served, and {reads} while writes were refused");
    assert!(used(&world) <= 6, "{} segments", used(&world));
    end(world);
}

/// Runs a short simulation, and returns one node's disk, its WAL settings and the recovered WAL contents.
fn log() -> (SimDisk, LogSettings, Recovered) {
    let mut plan = fault_free_plan(4);
    plan.segment_bytes = 64 * 1024;
    plan.settings.block_bytes_max = 8 * 1024;
    let settings = plan.log_settings();
    let mut world = World::new(plan, Trace::new(None));
    world.run_until(4_000_000);
    world.stop(0, false, "killed");
    let disk = world.machines[0].disk.fork();
    let (_, recovered) = Log::open(disk.log(), settings.clone()).unwrap();
    (disk, settings, recovered)
}

#[test]
fn a_block_looks_torn_only_if_everything_after_it_is_corrupt() {
    let (disk, settings, _) = log();
    let path =
        disk.paths().into_iter().rfind(|path| path.starts_with("log/") && disk.content(path).unwrap()[0] != 0).unwrap();
    let used = disk.content(&path).unwrap().chunks(512).take_while(|sector| sector[..12] != [0; 12]).count() as u64;
    assert!(used > 20);
    let damaged = |sectors: &[u64]| {
        let after = disk.fork();
        sectors.iter().for_each(|sector| after.zero_sector(&path, *sector));
        classify_corruption(&disk, &after, &settings)
    };
    assert_eq!(damaged(&[used - 1]), CorruptionEffect::LooksTorn);
    assert_eq!(damaged(&[used / 2]), CorruptionEffect::Refused);
    assert_eq!(damaged(&(used / 2..used).collect::<Vec<_>>()), CorruptionEffect::LooksTorn);
    assert_eq!(damaged(&(used / 2..used - 1).collect::<Vec<_>>()), CorruptionEffect::Refused);
    assert_eq!(damaged(&[]), CorruptionEffect::Harmless);
    let corrupted = disk.fork();
    corrupted.flip_bit(&path, (used - 1) * 512 * 8 + 3);
    assert_eq!(classify_corruption(&disk, &corrupted, &settings), CorruptionEffect::Harmless);
}

#[test]
fn corruption_that_leaves_the_stamps_intact_must_not_truncate_the_wal() {
    let (disk, settings, _) = log();
    let path =
        disk.paths().into_iter().rfind(|path| path.starts_with("log/") && disk.content(path).unwrap()[0] != 0).unwrap();
    let used = disk.content(&path).unwrap().chunks(512).take_while(|sector| sector[..12] != [0; 12]).count() as u64;
    let flipped = |byte: u64| {
        let after = disk.fork();
        after.flip_bit(&path, ((used - 1) * 512 + byte) * 8);
        (allowed_truncations(&disk, &after).len(), classify_corruption(&disk, &after, &settings))
    };
    assert_eq!(flipped(15), (1, CorruptionEffect::Harmless), "a stamp: the log might end there, and does not");
    for byte in [16, 47, 48, 511] {
        assert_eq!(flipped(byte), (0, CorruptionEffect::Refused), "byte {byte}: to end the log there would be wrong");
    }
}

#[test]
fn a_changed_wal_without_such_corruption_is_detected() {
    let (disk, settings, contents) = log();
    assert_eq!(classify_corruption(&disk, &SimDisk::new(), &settings), CorruptionEffect::Refused, "no log at all");
    let other = disk.fork();
    let (mut log, _) = Log::open(other.log(), settings.clone()).unwrap();
    let (shard, found) = contents.shards.iter().next().unwrap();
    let hard_state = HardState { term: found.hard_state.term.next(), ..found.hard_state };
    let records = vec![Record::HardState { shard: *shard, hard_state }];
    log.append(&LogBatch { records, ..LogBatch::default() }).unwrap();
    assert_matches!(
        classify_corruption(&disk, &other, &settings),
        CorruptionEffect::Wrong(_),
        "a term that was never written"
    );
    assert_eq!(
        classify_corruption(&other, &disk, &settings),
        CorruptionEffect::LooksTorn,
        "its whole last block is lost"
    );
}
