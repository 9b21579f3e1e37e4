//! Nemeses that pause, kill and disconnect copies of the user's application. They treat the application as a black box,
//! and act only on its processes and connections.
//!
//! *Limitations:* these can't reliably lose a response for a client that only lives for one call, such as `kv` in a
//! script. While responses are being lost, its handshake fails, so it never sends the write. This doesn't apply to
//! plain HTTP, which has no handshake.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::{task::spawn_blocking, time::sleep};

use super::Nemesis;
use crate::chaos::{
    application::processes::{generations, signal},
    machines::client_proxies::Effect,
    world::World,
};

/// How long a killed copy of the application stays down, in milliseconds.
const DOWNTIME_MS: std::ops::Range<u64> = 100..1_500;
/// How long a copy of the application is partitioned from the cluster, in milliseconds.
const PARTITIONED_MS: std::ops::Range<u64> = 1_000..7_000;
/// How long responses to a copy of the application are lost, in milliseconds. This is longer than the 5 s for which a
/// client retries a write before it returns an error.
const ANSWERS_LOST_MS: std::ops::Range<u64> = 5_500..7_000;
/// Delay between the steps of resuming a paused application. Its process tree is resumed one level at a time, children
/// before their parents.
const HEAD_START: Duration = Duration::from_millis(300);

/// Returns the copies of the application that are running and not paused, in random order. Each is given as its copy
/// number and the id of its supervisor process.
fn unpaused_copies(world: &World, random: &mut fastrand::Rng) -> Vec<(usize, u32)> {
    let mut copies = world.application.get().map_or_default(|application| application.running());
    copies.retain(|(copy, _)| !world.paused_copies.borrow().contains(copy));
    random.shuffle(&mut copies);
    copies
}

/// A group of application copies that were stopped with SIGSTOP.
struct PausedCopies {
    copies: Vec<usize>,
    /// The ids of the stopped processes, grouped by depth in the process tree.
    processes: Vec<Vec<u32>>,
    from_micros: u64,
}

/// Pauses all but one copy of the application under test. Then repeatedly switches over, pausing the running copies and
/// resuming the paused ones.
///
/// Each switch pauses every copy that was working, including any that holds a lock or a job, and leaves other copies
/// available to take over.
pub(super) async fn pause(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(application) = world.application.get() else { return Ok(false) };
    let mut paused = None;

    for secs in application.pause_secs() {
        let mut victims = unpaused_copies(world, random);
        if paused.is_none() {
            victims.truncate(victims.len().saturating_sub(1).max(1));
        }
        if victims.is_empty() || world.is_stopping.get() {
            break;
        }

        let from_micros = world.recorder.micros();
        let (mut copies, keepers): (Vec<_>, Vec<_>) = victims.into_iter().unzip();
        copies.sort_unstable();
        world.paused_copies.borrow_mut().extend(&copies);
        // Search for the processes on another thread, because this one runs the proxies. Blocking it would cause every
        // copy to be stopped in the middle of a call.
        let processes = spawn_blocking(move || stop(&keepers)).await.map_err(|error| error.to_string())?;
        if let Some(earlier) = paused.replace(PausedCopies { copies, processes, from_micros }) {
            resume(world, earlier).await;
        }

        let length = Duration::from_secs(*secs);
        world.pause.set(Some((Instant::now(), length)));
        world.hold(length).await;
    }

    world.pause.set(None);
    let Some(last) = paused else { return Ok(false) };
    resume(world, last).await;
    Ok(true)
}

async fn resume(world: &World, PausedCopies { copies, processes, from_micros }: PausedCopies) {
    // A supervisor such as `kv lock` kills its command when it notices that its lease expired. No scheduler guarantees
    // that the supervisor runs first, so resume it last.
    for (depth, generation) in processes.iter().enumerate().rev() {
        signal(generation, Signal::CONT);
        if depth > 0 && !world.is_interrupted.get() {
            sleep(HEAD_START).await;
        }
    }
    world.paused_copies.borrow_mut().retain(|copy| !copies.contains(copy));

    if !processes.is_empty() {
        world.record("app-pause", from_micros, &[], format!("SIGSTOP, SIGCONT of the copies {copies:?}"));
    }
}

/// Returns whether it is too late in the application's current pause for `nemesis` to inject a fault. Late faults are
/// postponed, so that the application can recover before its next pause starts.
///
/// A fault that targets the application must start in the first third of a pause, because the application may then have
/// to wait for a lock to expire. The cluster recovers faster, so cluster faults may start in the first two thirds.
pub(super) fn must_wait(nemesis: Nemesis, world: &World) -> bool {
    let Some((began, length)) = world.pause.get() else { return false };
    let hits_copies = matches!(nemesis, Nemesis::AppKill | Nemesis::AppCut | Nemesis::AppAnswers);
    let time_for_faults = if hits_copies { length / 3 } else { length * 2 / 3 };
    began.elapsed() > time_for_faults
}

/// Sends SIGSTOP to all descendants of the supervisor processes in `keepers`. Returns the ids of the stopped processes,
/// grouped by depth in the process tree.
fn stop(keepers: &[u32]) -> Vec<Vec<u32>> {
    let mut stopped = Vec::new();
    // Repeat until no new processes appear, since a process may fork just before it stops.
    loop {
        let mut found: Vec<Vec<u32>> = Vec::new();
        for (depth, generation) in keepers.iter().flat_map(|keeper| generations(*keeper).into_iter().enumerate()) {
            found.resize(found.len().max(depth + 1), Vec::new());
            found[depth].extend(generation);
        }
        if found == stopped {
            return stopped;
        }

        signal(&found.concat(), Signal::STOP);
        stopped = found;
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Kills all processes of a random copy of the application, and restarts it after a delay. Returns whether there was a
/// copy to kill.
pub(super) async fn kill(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let (Some(application), Some((copy, _))) = (world.application.get(), unpaused_copies(world, random).pop()) else {
        return Ok(false);
    };

    let from = world.recorder.micros();
    application.kill(copy);
    world.hold(Duration::from_millis(random.u64(DOWNTIME_MS))).await;
    application.restart(copy)?;
    world.record("app-kill", from, &[], format!("SIGKILL of copy {copy}"));
    Ok(true)
}

/// Partitions a random copy of the application from the cluster or drops the responses to it, depending on `effect`.
/// Returns whether any traffic was affected.
pub(super) async fn disconnect(world: &World, random: &mut fastrand::Rng, effect: Effect) -> Result<bool, String> {
    let Some((copy, keeper)) = unpaused_copies(world, random).pop() else { return Ok(false) };
    let (name, millis) = match effect {
        Effect::Partitioned | Effect::Stall => ("app-cut", PARTITIONED_MS),
        Effect::AnswersLost => ("app-answers", ANSWERS_LOST_MS),
    };

    let from = world.recorder.micros();
    let fault = world.cluster.borrow().client_proxies.begin(keeper, effect);
    world.hold(Duration::from_millis(random.u64(millis))).await;
    let held = world.cluster.borrow().client_proxies.end(&fault);

    if held > 0 {
        world.record(name, from, &[], format!("copy {copy}; {held} times bytes were held back"));
    }
    Ok(held > 0)
}
