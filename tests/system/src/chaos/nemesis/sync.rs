//! Nemeses that make syncs fail or take longer, by attaching strace to a running node.
//!
//! *Limitations:* a failed sync doesn't lose any data, because the kernel never receives the call and the writes remain
//! in the page cache. While strace is attached, it slows down all of the node's system calls slightly.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::{chaos::world::World, harness::SyscallInjector};

/// The system calls that flush data to disk, as a list for strace.
pub(super) const SYNCS: &str = "fdatasync,fsync";
/// The system call that the server uses to sync the WAL.
const LOG_SYNC: &str = "fdatasync";
/// Exit code of a node after a disk failure.
const EXIT_DISK: i32 = 6;
/// Maximum time to wait for a node to exit while its syncs are failing.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
/// Extra time to wait for a node to exit, in case one of its syncs failed just before `EXIT_TIMEOUT` expired.
const FINAL_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long syncs stay slow, in milliseconds.
const SLOW_MS: std::ops::Range<u64> = 3_000..10_000;
/// Delay added to each sync, in milliseconds.
const DELAY_MS: std::ops::Range<u64> = 5..700;
/// How long a node stays down after it exited because of a failed sync, in milliseconds.
const DOWNTIME_MS: std::ops::Range<u64> = 300..3_000;

/// Makes a random node's syncs fail with EIO, after letting a random number of them succeed. The node must exit with
/// the disk failure code, and is then restarted. Returns whether the node was affected.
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
        // The last sync may have failed only a moment ago.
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
    // The fault had no effect if the node didn't sync, or if strace couldn't attach.
    let is_harmed = ended.is_some() || failed > 0;
    if is_harmed {
        world.record("sync-fails", from, &[taken.node], format!("EIO from sync {skipped} on; {how}"));
    }
    Ok(is_harmed)
}

/// Delays every sync on a random node for a while. Returns whether any sync was delayed.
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
