//! Pauses, kills and disconnects copies of the user's application. These faults know only its processes and connections.
//!
//! *Can't produce* a lost answer at will for a client that lives for one call, such as `kv` in a script. While answers
//! are lost, its handshake fails, so it sends no write. HTTP without TLS has no handshake.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::{task::spawn_blocking, time::sleep};

use super::Nemesis;
use crate::chaos::{
    application::processes::{generations, signal},
    machines::client_proxies::Effect,
    world::World,
};

/// Milliseconds that a killed copy stays away.
const DOWNTIME_MS: std::ops::Range<u64> = 100..1_500;
/// Milliseconds that a copy is cut off.
const PARTITIONED_MS: std::ops::Range<u64> = 1_000..7_000;
/// Milliseconds for which its answers are lost. A client repeats a write by itself for 5 s, and only then tells its caller.
const ANSWERS_LOST_MS: std::ops::Range<u64> = 5_500..7_000;
/// Time for which each generation of a paused copy's processes runs before its parents do.
const HEAD_START: Duration = Duration::from_millis(300);

/// The copies that run and are not paused, each with its keeper, in a random order.
fn unpaused_copies(world: &World, random: &mut fastrand::Rng) -> Vec<(usize, u32)> {
    let mut copies = world.application.get().map(|application| application.running()).unwrap_or_default();
    copies.retain(|(copy, _)| !world.paused_copies.borrow().contains(copy));
    random.shuffle(&mut copies);
    copies
}

/// Copies that stand still.
struct PausedCopies {
    copies: Vec<usize>,
    /// Their processes, by generation.
    processes: Vec<Vec<u32>>,
    from_micros: u64,
}

/// Stops all copies but one, and then lets the two groups take turns. So each pause hits all copies that have worked
/// just before it, and with them the holder of a lock or a job, while others are there to take over.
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
        // This thread also runs the proxies. If it searched, the copies would all be stopped in the middle of a call.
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
    // A supervisor such as `kv lock` ends its command once it sees that its lease is over. No scheduler promises that it
    // runs first, so here it runs last.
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

/// Whether this nemesis must leave the rest of a pause calm, so that the next pause finds the application at work.
///
/// After a fault of its own, the application may wait for a lock's time to live. The cluster recovers sooner.
pub(super) fn must_wait(nemesis: Nemesis, world: &World) -> bool {
    let Some((began, length)) = world.pause.get() else { return false };
    let hits_copies = matches!(nemesis, Nemesis::AppKill | Nemesis::AppCut | Nemesis::AppAnswers);
    let time_for_faults = if hits_copies { length / 3 } else { length * 2 / 3 };
    began.elapsed() > time_for_faults
}

/// Stops all descendants of these processes, and returns them by generation.
fn stop(keepers: &[u32]) -> Vec<Vec<u32>> {
    let mut stopped = Vec::new();
    // A process may fork just before it stops.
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

/// Kills all processes of a copy, and starts its command again.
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

/// Cuts a copy off, or loses the answers to it.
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
