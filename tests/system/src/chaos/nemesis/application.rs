//! Pauses, kills and disconnects copies of the user's application. These faults know only its processes and connections.
//!
//! *Can't produce* a lost answer at will for a client that lives for one call, such as `kv` in a script. While answers
//! are lost, its handshake fails, so it sends no write. HTTP without TLS has no handshake.

use std::time::Duration;

use rustix::process::Signal;
use tokio::time::sleep;

use crate::chaos::{
    application::processes::{generations, signal},
    machines::client_proxies::Effect,
    world::World,
};

/// Milliseconds that a killed copy stays away.
const AWAY_MS: std::ops::Range<u64> = 100..1_500;
/// Milliseconds that a copy is cut off.
const CUT_OFF_MS: std::ops::Range<u64> = 1_000..7_000;
/// Milliseconds for which its answers are lost. A client repeats a write by itself for 5 s, and only then tells its caller.
const ANSWERS_LOST_MS: std::ops::Range<u64> = 5_500..7_000;
/// Time for which each generation of a paused copy's processes runs before its parents do.
const HEAD_START: Duration = Duration::from_millis(300);

/// The copies that run and are not paused, each with its keeper, in a random order.
fn awake(world: &World, random: &mut fastrand::Rng) -> Vec<(usize, u32)> {
    let mut copies = world.application.get().map(|application| application.running()).unwrap_or_default();
    copies.retain(|(copy, _)| !world.paused_copies.borrow().contains(copy));
    random.shuffle(&mut copies);
    copies
}

/// Stops all copies but one. So the holder of a lock or a job is likely among them, and one is left to take over.
pub(super) async fn pause(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let mut victims = awake(world, random);
    victims.truncate(victims.len().saturating_sub(1).max(1));
    let Some(application) = world.application.get().filter(|_| !victims.is_empty()) else { return Ok(false) };
    let earlier_pauses = world.faults.borrow().get("app-pause").copied().unwrap_or(0);
    let secs = application.pause_secs()[earlier_pauses as usize % application.pause_secs().len()];

    let from = world.recorder.micros();
    let (mut copies, keepers): (Vec<_>, Vec<_>) = victims.into_iter().unzip();
    copies.sort_unstable();
    world.paused_copies.replace(copies.clone());
    let stopped = stop(&keepers).await;
    world.hold(Duration::from_secs(secs)).await;

    // A supervisor such as `kv lock` ends its command once it sees that its lease is over. No scheduler promises that it
    // runs first, so here it runs last.
    for (depth, generation) in stopped.iter().enumerate().rev() {
        signal(generation, Signal::CONT);
        if depth > 0 && !world.is_interrupted.get() {
            sleep(HEAD_START).await;
        }
    }
    world.paused_copies.take();

    if !stopped.is_empty() {
        world.record("app-pause", from, &[], format!("SIGSTOP, SIGCONT of the copies {copies:?}"));
    }
    Ok(!stopped.is_empty())
}

/// Stops all descendants of these processes, and returns them by generation.
async fn stop(keepers: &[u32]) -> Vec<Vec<u32>> {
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
        sleep(Duration::from_millis(2)).await;
    }
}

/// Kills all processes of a copy, and starts its command again.
pub(super) async fn kill(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let (Some(application), Some((copy, _))) = (world.application.get(), awake(world, random).pop()) else {
        return Ok(false);
    };

    let from = world.recorder.micros();
    application.kill(copy);
    world.hold(Duration::from_millis(random.u64(AWAY_MS))).await;
    application.restart(copy)?;
    world.record("app-kill", from, &[], format!("SIGKILL of copy {copy}"));
    Ok(true)
}

/// Cuts a copy off, or loses the answers to it.
pub(super) async fn disconnect(world: &World, random: &mut fastrand::Rng, effect: Effect) -> Result<bool, String> {
    let Some((copy, keeper)) = awake(world, random).pop() else { return Ok(false) };
    let (name, millis) = match effect {
        Effect::CutOff => ("app-cut", CUT_OFF_MS),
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
