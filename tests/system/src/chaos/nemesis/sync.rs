//! Lets syncs fail or take long, with strace on the running node.
//!
//! *Can't produce* a sync that fails after it lost data: the kernel never receives the call, and the writes are still
//! in its memory. While strace is attached it slows all system calls of the node a little.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::{chaos::world::World, harness::SyscallInjector};

/// The system calls that sync.
pub(super) const SYNCS: &str = "fdatasync,fsync";
/// The system call that syncs the log.
const LOG_SYNC: &str = "fdatasync";
/// The exit code of a node whose disk failed.
const EXIT_DISK: i32 = 6;
/// How long a node may take to end after a sync that failed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time to end if a sync failed just before the last check.
const FINAL_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Milliseconds that syncs are slow.
const SLOW_MS: std::ops::Range<u64> = 3_000..10_000;
/// Additional milliseconds of each sync.
const DELAY_MS: std::ops::Range<u64> = 5..700;
/// Milliseconds that a node stays away after it ended.
const DOWNTIME_MS: std::ops::Range<u64> = 300..3_000;

/// The node's next sync fails: it must end, and come back.
pub(super) async fn fails(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(taken) = world.reserve_any(random) else { return Ok(false) };
    let Some(process) = world.cluster.borrow().process(taken.node) else { return Ok(false) };
    let from = world.recorder.micros();

    world.may_exit.borrow_mut().insert(taken.node);
    let skipped = random.u32(1..40);
    let trace = world.cluster.borrow().trace_file(taken.node);
    let tampered = SyscallInjector::new(process, SYNCS, &format!("error=EIO:when={skipped}+"), trace)?;

    let began = Instant::now();
    let mut ended = None;
    while ended.is_none() && began.elapsed() < EXIT_TIMEOUT {
        sleep(Duration::from_millis(20)).await;
        ended = world.cluster.borrow_mut().take_exit_status(taken.node);
        if world.cluster.borrow().process(taken.node).is_none() {
            break;
        }
    }
    let failed = tampered.detach(LOG_SYNC);
    if ended.is_none() && failed > 0 {
        // The last sync may have failed just now.
        sleep(FINAL_EXIT_TIMEOUT).await;
        ended = world.cluster.borrow_mut().take_exit_status(taken.node);
    }

    match ended {
        Some(status) if status.code() != Some(EXIT_DISK) => {
            let words = world.cluster.borrow().log_tail(taken.node);
            world.record_violation(format!(
                "node {} ended with {status}, not with {EXIT_DISK}, after a failed sync: {words}",
                taken.node
            ));
        }
        None if failed > 0 => {
            world.record_violation(format!("node {} goes on after {failed} syncs of its log failed", taken.node));
        }
        _ => {}
    }

    world.hold(Duration::from_millis(random.u64(DOWNTIME_MS))).await;
    if world.cluster.borrow().process(taken.node).is_none() {
        world.cluster.borrow_mut().spawn(taken.node)?;
    }
    world.may_exit.borrow_mut().remove(&taken.node);

    let how = ended.map_or("it goes on".to_owned(), |status| format!("it ended with {status}"));
    // A node that synced nothing, or to which strace could not attach, was not harmed.
    let is_harmed = ended.is_some() || failed > 0;
    if is_harmed {
        world.record("sync-fails", from, &[taken.node], format!("EIO from sync {skipped} on; {how}"));
    }
    Ok(is_harmed)
}

/// The node's syncs take long.
pub(super) async fn slow(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(taken) = world.reserve_any(random) else { return Ok(false) };
    let Some(process) = world.cluster.borrow().process(taken.node) else { return Ok(false) };
    let from = world.recorder.micros();
    let delay = random.u64(DELAY_MS);
    let trace = world.cluster.borrow().trace_file(taken.node);
    let tampered = SyscallInjector::new(process, SYNCS, &format!("delay_enter={}", delay * 1_000), trace)?;
    world.hold(Duration::from_millis(random.u64(SLOW_MS))).await;
    let late = tampered.detach("sync");
    if late > 0 {
        world.record("sync-slow", from, &[taken.node], format!("{delay} ms more, {late} times"));
    }
    Ok(late > 0)
}
