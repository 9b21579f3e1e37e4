//! Files of a node that are deleted or damaged while it is down.
//!
//! The node must refuse to start where its data can't be trusted, and must repair itself where nothing is lost. The other nodes have to
//! serve all the while. Once the node is back it has to answer for every key of its shards from its own replicas. These checks are made only if no
//! other fault was at work at the same time, since that could excuse a failure.
//!
//! Only nodes of a fixed minority are damaged, so that of everything a majority stays whole. The log of one of them is damaged for good
//! at most once in a run (`flip`); that node must refuse to start, and stays out.
//! A flip counts if the file holds it when the node starts. If nothing reads that place of the file, it may stay unnoticed.
//! *Can't produce* bits that flip under a running node, in memory, or between a check and a use.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::future::join_all;

use crate::{
    chaos::{
        machines::flips::{Flip, bytes_below, files_below, flip_in_the_log, flip_somewhere},
        world::{NodeReservation, SoleFault, World},
    },
    workloads::{Load, own_reads},
};

/// How long a node may take to refuse its start.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a cluster may take to be whole after the damaged node was started.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);
/// One flip in so many is one of the log, until there was one.
const LOG_FLIP_ONE_IN: u8 = 6;
/// How often a node with a damaged log is started: the first refusal must not have changed anything.
const REFUSALS: u32 = 2;
/// The exit code of a node whose data directory is not its own any more.
const EXIT_DATA_DIRECTORY: i32 = 3;
/// The exit code of a node whose data is damaged.
const EXIT_CORRUPT: i32 = 4;

/// A node of the minority that was killed, so that its files can be changed.
struct Victim<'a> {
    world: &'a World,
    reservation: NodeReservation<'a>,
    sole_fault: SoleFault,
    data: PathBuf,
    /// When it was killed, in microseconds since the run began.
    from: u64,
}

/// Flips a bit in the key index, the checkpoints or the log.
pub(super) async fn flip(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(victim) = Victim::kill(world, random).await else { return Ok(false) };

    // A node that stays out while another one leaves would be one too many.
    let leaving = world.changes.leaving.try_lock();
    let wants_log = random.u8(0..LOG_FLIP_ONE_IN) == 0 && world.permanently_down.borrow().is_empty() && leaving.is_ok();
    let what = if wants_log {
        flip_in_the_log(&files_below(&victim.data.join("log"))?)?
    } else {
        let is_state = |path: &PathBuf| {
            path.strip_prefix(&victim.data)
                .is_ok_and(|path| path.starts_with("index") || path.starts_with("checkpoints"))
        };
        flip_somewhere(&files_below(&victim.data)?.into_iter().filter(is_state).collect::<Vec<_>>(), random)?
    };

    let is_there = what.as_ref().map_or(Ok(false), Flip::is_present)?;
    let Some(flip) = what.filter(|_| is_there) else {
        victim.restart_and_check().await?;
        return Ok(false);
    };

    let short = flip.path.strip_prefix(&victim.data).unwrap_or(&flip.path).display().to_string();
    if wants_log {
        world.permanently_down.borrow_mut().insert(victim.reservation.node);
        victim.expect_start_refused(EXIT_CORRUPT, "log").await?;
        world.record_until(
            "flip",
            victim.from,
            None,
            &[victim.reservation.node],
            format!("one bit of {short}; it stays out"),
        );
    } else {
        victim.record("flip", format!("one bit of {short}"));
        victim.restart_and_check().await?;
    }
    Ok(true)
}

/// Flips a bit of the log, and flips it back after the node has refused to start.
pub(super) async fn log_flip(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(victim) = Victim::kill(world, random).await else { return Ok(false) };
    let Some(flip) = flip_in_the_log(&files_below(&victim.data.join("log"))?)? else {
        victim.restart_and_check().await?;
        return Ok(false);
    };
    let what = format!("one bit of log/{}, until it had refused to start", flip.name());
    for _ in 0..REFUSALS {
        victim.expect_start_refused(EXIT_CORRUPT, "log").await?;
    }
    victim.check_others_serve().await;
    flip.undo()?;
    victim.record("log-flip", what);
    victim.restart_and_check().await?;
    Ok(true)
}

/// Takes a node's data directory away, and puts it back after the node has refused to start.
pub(super) async fn wipe(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(victim) = Victim::kill(world, random).await else { return Ok(false) };
    let aside = victim.data.with_extension("aside");
    rename(&victim.data, &aside)?;
    victim.expect_start_refused(EXIT_DATA_DIRECTORY, "wiped").await?;
    victim.check_others_serve().await;
    // The refused start has made a directory of its own.
    if victim.data.exists() {
        fs::remove_dir_all(&victim.data).map_err(|error| format!("{}: {error}", victim.data.display()))?;
    }
    rename(&aside, &victim.data)?;
    victim.record("wipe", "its data directory was gone until it had refused to start".to_owned());
    victim.restart_and_check().await?;
    Ok(true)
}

/// Deletes a node's key index, which it has to build anew.
pub(super) async fn index_lost(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(victim) = Victim::kill(world, random).await else { return Ok(false) };
    let index = victim.data.join("index");
    let bytes = if index.exists() { bytes_below(&index)? } else { 0 };
    if bytes > 0 {
        fs::remove_dir_all(&index).map_err(|error| format!("{}: {error}", index.display()))?;
        victim.record("index-lost", format!("{bytes} bytes of it"));
    }
    victim.restart_and_check().await?;
    Ok(bytes > 0)
}

impl<'a> Victim<'a> {
    /// Kills a node of the minority. `None` if none can be had.
    async fn kill(world: &'a World, random: &mut fastrand::Rng) -> Option<Self> {
        let sole_fault = world.sole_fault().await;
        if world.is_stopping.get() {
            return None;
        }
        let nodes = world.cluster.borrow().setup().nodes;
        // The last nodes are the minority: places on the ring do not depend on a node's number.
        let reservation = world.reserve(nodes - random.usize(0..(nodes - 1) / 2))?;
        let data = world.cluster.borrow().data(reservation.node);
        let from = world.recorder.micros();
        world.kill(&[reservation.node]);
        Some(Self { world, reservation, sole_fault, data, from })
    }

    /// Whether nothing but this fault can excuse a failure.
    fn is_sole_fault(&self) -> bool {
        self.sole_fault.still_holds(self.world) && self.world.permanently_down.borrow().is_empty()
    }

    fn record(&self, name: &str, detail: String) {
        self.world.record(name, self.from, &[self.reservation.node], detail);
    }

    /// The written keys of which the node has a replica.
    async fn keys(&self) -> Vec<String> {
        let Ok(status) = self.world.status().await else { return Vec::new() };
        let is_here = |replica: &kv_client::ReplicaStatus| {
            replica.node.0 == self.world.cluster.borrow().id(self.reservation.node)
        };
        let here = status.shards.iter().filter(|shard| shard.replicas.iter().any(is_here));
        let here: Vec<_> = here.map(|shard| shard.shard).collect();
        let mut keys = self.world.load.borrow().as_ref().map(Load::keys).unwrap_or_default();
        keys.retain(|key| here.contains(&self.world.arcs.borrow().shard_of(key)));
        keys
    }

    /// Starts the node, which must end with this exit code and say this word.
    async fn expect_start_refused(&self, code: i32, word: &str) -> Result<(), String> {
        let world = self.world;
        let node = self.reservation.node;
        world.may_exit.borrow_mut().insert(node);
        world.cluster.borrow_mut().spawn(node)?;
        let ended = world.wait_for_exit(node, REFUSAL_TIMEOUT).await;
        let said = world.cluster.borrow().log_tail(node);
        if ended.and_then(|status| status.code()) != Some(code) || !said.contains(word) {
            world.kill(&[node]);
            world.record_violation(format!(
                "node {node} had to refuse its start with exit code {code} and the word {word:?}: {ended:?}, {said}"
            ));
        }
        Ok(())
    }

    /// Every shard has to take a write without the node.
    async fn check_others_serve(&self) {
        let shards = self.world.arcs.borrow().shards();
        let took = join_all(shards.iter().map(|shard| self.world.probe(*shard))).await;
        let silent: Vec<_> =
            shards.iter().zip(took).filter(|(_, took)| took.is_none()).map(|(shard, _)| shard).collect();
        if !silent.is_empty() && self.is_sole_fault() {
            self.world.record_missed_deadline(format!(
                "without node {} no write was taken by shards {silent:?}",
                self.reservation.node
            ));
        }
    }

    /// Starts the node. It has to be ready in time, and to answer for every key of its shards from its own replicas.
    async fn restart_and_check(self) -> Result<(), String> {
        let world = self.world;
        let node = self.reservation.node;
        world.may_exit.borrow_mut().remove(&node);
        world.cluster.borrow_mut().spawn(node)?;

        if !self.is_sole_fault() {
            return Ok(());
        }
        if let Err(lacks) = world.wait_healthy(REPAIR_TIMEOUT).await {
            if self.is_sole_fault() {
                world.record_missed_deadline(format!(
                    "not whole {} s after node {node} was back: {lacks}",
                    REPAIR_TIMEOUT.as_secs()
                ));
            }
            return Ok(());
        }

        let keys = self.keys().await;
        let unanswered = match world.channel(node).await {
            Ok(channel) => Ok(own_reads::read_at(channel, &world.recorder, world.caller().number(), &keys).await),
            Err(why) => Err(why),
        };
        let unanswered =
            unanswered.map(|keys| keys.first().map(|(key, why)| format!("{} keys, first {key}: {why}", keys.len())));
        match unanswered {
            Ok(None) => {}
            Ok(Some(why)) | Err(why) if self.is_sole_fault() => {
                world.record_violation(format!("node {node} is back and does not answer for all it holds: {why}"));
            }
            Ok(Some(_)) | Err(_) => {}
        }
        Ok(())
    }
}

fn rename(from: &Path, to: &Path) -> Result<(), String> {
    fs::rename(from, to).map_err(|error| format!("{} can't be moved: {error}", from.display()))
}
