//! Nemeses that delete or corrupt a node's files while it is down.
//!
//! The node must refuse to start if its data can't be trusted, and must repair itself if nothing was lost. The other
//! nodes must keep serving throughout. Once the node is back, it must serve every key of its shards from its own
//! replicas. The refusal to start is always checked. The other checks only apply if no other fault was active at the
//! same time, since that could explain a failure.
//!
//! Only a fixed minority of the nodes is ever corrupted, so a quorum of intact copies always remains. At most once per
//! run, `flip` corrupts the WAL of one of them permanently. That node must refuse to start, and stays down.
//!
//! A bit flip counts as a fault if it is in the file when the node starts. It may go unnoticed if nothing reads that
//! part of the file.
//!
//! *Limitations:* this can't flip bits while a node is running, in memory, or between verifying data and using it.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{
    chaos::{
        machines::flips::{Flip, bytes_below, files_below, flip_in_the_log, flip_somewhere},
        world::{NodeReservation, SoleFault, World},
    },
    workloads::{Load, own_reads},
};

/// Maximum time for a node with corrupt or missing data to exit after it is started.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for the cluster to become healthy after the corrupted node is restarted.
const REPAIR_TIMEOUT: Duration = Duration::from_mins(1);
/// On average, one in six bit flips targets the WAL, as long as no node is permanently down.
const LOG_FLIP_ONE_IN: u8 = 6;
/// Number of attempts to start a node with a corrupt WAL, all of which must fail. Trying again checks that the first
/// failed start didn't change anything.
const REFUSALS: u32 = 2;
/// Exit code of a node whose data directory no longer belongs to it, for example because it was wiped.
const EXIT_DATA_DIRECTORY: i32 = 3;
/// Exit code of a node that detects corrupt data.
const EXIT_CORRUPT: i32 = 4;

/// A node that was killed so that its files can be tampered with. Victims are only chosen from a fixed minority of the
/// nodes, so that a quorum always stays intact.
struct Victim<'a> {
    world: &'a World,
    reservation: NodeReservation<'a>,
    sole_fault: SoleFault,
    data: PathBuf,
    /// Time at which the node was killed, in microseconds since the start of the run.
    from: u64,
}

/// Flips a bit in a node's key index, checkpoint files or WAL. After a flip in the WAL, the node stays down
/// permanently. Returns whether a bit was flipped.
pub(super) async fn flip(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(victim) = Victim::kill(world, random).await else { return Ok(false) };

    // Taking a node down permanently while another one is leaving would lose one node too many.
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

/// Flips a bit in a node's WAL, checks that the node refuses to start, then reverts the flip and restarts it. Returns
/// whether a bit was flipped.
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

/// Moves a node's data directory away, checks that the node refuses to start, then restores the directory and restarts
/// it. Returns whether the fault was injected.
pub(super) async fn wipe(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(victim) = Victim::kill(world, random).await else { return Ok(false) };
    let aside = victim.data.with_extension("aside");
    rename(&victim.data, &aside)?;
    victim.expect_start_refused(EXIT_DATA_DIRECTORY, "wiped").await?;
    victim.check_others_serve().await;
    // The failed start may have created a new data directory.
    if victim.data.exists() {
        fs::remove_dir_all(&victim.data).map_err(|error| format!("{}: {error}", victim.data.display()))?;
    }
    rename(&aside, &victim.data)?;
    victim.record("wipe", "its data directory was gone until it had refused to start".to_owned());
    victim.restart_and_check().await?;
    Ok(true)
}

/// Deletes a node's key index, which the node must then rebuild. Returns whether there was an index to delete.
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
    /// Reserves and kills a random node, chosen from the fixed minority of nodes whose files may be corrupted. Returns
    /// `None` if that node is unavailable or the run is stopping.
    async fn kill(world: &'a World, random: &mut fastrand::Rng) -> Option<Self> {
        let sole_fault = world.sole_fault().await;
        if world.is_stopping.get() {
            return None;
        }
        let nodes = world.cluster.borrow().setup().nodes;
        // Use the highest-numbered nodes as the minority. A node's number doesn't affect its place on the ring.
        let reservation = world.reserve(nodes - random.usize(0..(nodes - 1) / 2))?;
        let data = world.cluster.borrow().data(reservation.node);
        let from = world.recorder.micros();
        world.kill(&[reservation.node]);
        Some(Self { world, reservation, sole_fault, data, from })
    }

    /// Returns whether no other fault has affected the cluster since the victim node was killed. If so, any failure can
    /// be attributed to this fault.
    fn is_sole_fault(&self) -> bool {
        self.sole_fault.still_holds(self.world) && self.world.permanently_down.borrow().is_empty()
    }

    fn record(&self, name: &str, detail: String) {
        self.world.record(name, self.from, &[self.reservation.node], detail);
    }

    /// Returns the keys written by the workloads whose shards have a replica on the victim node.
    async fn keys(&self) -> Vec<String> {
        let Ok(status) = self.world.status().await else { return Vec::new() };
        let is_here = |replica: &kv_client::ReplicaStatus| {
            replica.node.0 == self.world.cluster.borrow().id(self.reservation.node)
        };
        let here = status.shards.iter().filter(|shard| shard.replicas.iter().any(is_here));
        let here: Vec<_> = here.map(|shard| shard.shard).collect();
        let mut keys = self.world.load.borrow().as_ref().map_or_default(Load::keys);
        keys.retain(|key| here.contains(&self.world.arcs.borrow().shard_of(key)));
        keys
    }

    /// Starts the victim node, and records a violation unless it exits with `code` and the end of its log contains
    /// `word`.
    async fn expect_start_refused(&self, code: i32, word: &str) -> Result<(), String> {
        let world = self.world;
        let node = self.reservation.node;
        world.may_exit.borrow_mut().insert(node);
        world.cluster.borrow_mut().spawn(node)?;
        let ended = world.wait_for_exit(node, REFUSAL_TIMEOUT).await;
        let log_tail = world.cluster.borrow().log_tail(node);
        if ended.and_then(|status| status.code()) != Some(code) || !log_tail.contains(word) {
            world.kill(&[node]);
            world.record_violation(format!(
                "node {node} had to refuse its start with exit code {code} and the word {word:?}: {ended:?}, {log_tail}"
            ));
        }
        Ok(())
    }

    /// Checks that every shard that isn't idle accepts a write while the victim node is down.
    async fn check_others_serve(&self) {
        let shards = self.world.arcs.borrow().shards();
        let probes = self.world.probe_busy(&shards).await;
        let silent: Vec<_> = probes.into_iter().filter(|(_, took)| took.is_none()).map(|(shard, _)| shard).collect();
        if !silent.is_empty() && self.is_sole_fault() {
            self.world.record_missed_deadline(format!(
                "without node {} no write was taken by shards {silent:?}",
                self.reservation.node
            ));
        }
    }

    /// Restarts the victim node. If no other fault is active, checks that the node becomes ready in time, and that its
    /// own replicas serve every key of its shards.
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
