//! Injects random faults into a [`TestCluster`], for testing applications. This requires neither root privileges nor
//! external tools.
//!
//! A given seed always generates the same faults, but the results can differ because the nodes run on real threads.
//! Loss of unsynced data (a killed node keeps everything it wrote), loss of individual packets, and clock faults are
//! not simulated.

use std::{collections::BTreeSet, fmt, time::Duration};

use tokio::time::sleep;

use super::cluster::TestCluster;
use crate::support::stop::Failure;

/// Range of the delay added to each sync of a slow disk, in milliseconds.
const DELAY_MS: std::ops::Range<u64> = 1..200;

/// A kind of fault that can be injected into a test cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Nemesis {
    /// Kills one node and later restarts it.
    Kill,
    /// Kills all nodes at the same time and later restarts them.
    KillAll,
    /// Stalls one node while keeping its connections open.
    Pause,
    /// Partitions the nodes into two groups that can't communicate.
    Partition,
    /// Cuts either all outgoing or all incoming links of one node.
    OneWay,
    /// Partitions the nodes into two groups, except for one node that can still reach both.
    Bridge,
    /// Repeatedly cuts and restores one node's links, several times per second.
    Flap,
    /// Delays every sync of one node's write-ahead log.
    SlowLog,
    /// Makes writes to one node's write-ahead log hang.
    StalledLog,
    /// Makes a sync of one node's write-ahead log fail, which stops the node, and later restarts the node.
    FailedSync,
    /// Makes one node's disk appear full.
    FullDisk,
}

impl Nemesis {
    /// Every kind of fault that can be injected.
    pub const ALL: [Self; 11] = [
        Self::Kill,
        Self::KillAll,
        Self::Pause,
        Self::Partition,
        Self::OneWay,
        Self::Bridge,
        Self::Flap,
        Self::SlowLog,
        Self::StalledLog,
        Self::FailedSync,
        Self::FullDisk,
    ];
}

/// A record of a fault that was injected into a test cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The kind of fault that was injected.
    pub nemesis: Nemesis,
    /// The affected nodes. For a partition, these are the nodes on one side. For a bridge, this is the node that can
    /// reach both sides.
    pub nodes: Vec<u64>,
    /// How long the fault lasted.
    pub lasted: Duration,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of {:?} for {} ms", self.nemesis, self.nodes, self.lasted.as_millis())
    }
}

impl TestCluster {
    /// Injects a series of `faults` random faults of the given `kinds`, and returns a record of each. Run the
    /// application's workload concurrently with this call.
    ///
    /// Each fault is cleared before the next is injected. After the last one, the cluster is healthy as soon as its
    /// nodes have reconnected (see [`TestCluster::ready`]).
    ///
    /// Each fault lasts up to `lasts_max`, and is followed by a pause of up to the same length. If `lasts_max` is two
    /// seconds, some faults last longer than an election and some are shorter.
    ///
    /// # Errors
    /// Fails if a node can't be restarted.
    ///
    /// # Panics
    /// Panics if `kinds` is empty.
    pub async fn torment(
        &mut self,
        kinds: &[Nemesis],
        seed: u64,
        faults: usize,
        lasts_max: Duration,
    ) -> Result<Vec<Fault>, Failure> {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut injected = Vec::new();
        for _ in 0..faults {
            let nemesis = kinds[random.usize(0..kinds.len())];
            let lasted = lasts_max.mul_f64(random.f64());
            let nodes = self.inject(nemesis, lasted, &mut random).await?;
            injected.push(Fault { nemesis, nodes, lasted });
            sleep(lasts_max.mul_f64(random.f64())).await;
        }
        Ok(injected)
    }

    /// Injects one fault for the duration `duration`, recovers from it, and returns the affected nodes.
    async fn inject(
        &mut self,
        nemesis: Nemesis,
        duration: Duration,
        random: &mut fastrand::Rng,
    ) -> Result<Vec<u64>, Failure> {
        let mut nodes: Vec<u64> = self.nodes().collect();
        random.shuffle(&mut nodes);
        let (one, others) = nodes.split_first().map_or_default(|(one, others)| (*one, others.to_vec()));
        let mut affected = vec![one];

        match nemesis {
            Nemesis::Kill => self.kill(one)?,
            Nemesis::KillAll => {
                nodes.iter().try_for_each(|node| self.kill(*node))?;
                affected = nodes;
            }
            Nemesis::Pause => self.with_faults(one, |faults| faults.pause()),

            Nemesis::Partition => {
                let side = &nodes[..random.usize(1..nodes.len().max(2))];
                self.partition(side, &nodes[side.len()..])?;
                affected = side.to_vec();
            }
            Nemesis::OneWay => {
                let can_receive = random.bool();
                for other in &others {
                    if can_receive { self.cut_one_way(one, *other)? } else { self.cut_one_way(*other, one)? }
                }
            }
            Nemesis::Bridge => {
                let (left, right) = others.split_at(others.len() / 2);
                self.partition(left, right)?;
            }
            Nemesis::Flap => {
                let period = Duration::from_millis(random.u64(50..300));
                for _ in 0..(duration.as_millis() / period.as_millis() / 2) {
                    self.partition(&[one], &others)?;
                    sleep(period).await;
                    self.heal();
                    sleep(period).await;
                }
                return Ok(affected);
            }

            Nemesis::SlowLog => {
                let delay = Duration::from_millis(random.u64(DELAY_MS));
                self.with_faults(one, |faults| faults.slow_log(delay));
            }
            Nemesis::StalledLog => self.with_faults(one, |faults| faults.stall_log()),
            Nemesis::FailedSync => self.with_faults(one, |faults| faults.fail_log()),
            Nemesis::FullDisk => self.with_faults(one, |faults| faults.fill_disk(true)),
        }

        sleep(duration).await;
        // Always stop the node, even if no sync occurred during the fault.
        if nemesis == Nemesis::FailedSync {
            self.kill(one)?;
        }
        self.relieve()?;
        Ok(affected)
    }

    /// Clears every kind of [`Nemesis`] fault: restores links and disks, resumes stalled nodes, and restarts stopped
    /// nodes.
    ///
    /// # Errors
    /// Fails if a node can't be restarted.
    pub fn relieve(&mut self) -> Result<(), Failure> {
        self.heal();
        let nodes: BTreeSet<u64> = self.nodes().collect();
        for node in nodes {
            self.with_faults(node, |faults| {
                faults.resume();
                faults.resume_log();
                faults.slow_log(Duration::ZERO);
                faults.fill_disk(false);
                faults.forget_failure();
            });
            // The node may have stopped on its own.
            if self.server(node).is_some_and(|server| server.ending().is_some()) {
                self.kill(node)?;
            }
            if self.server(node).is_none() {
                self.restart(node)?;
            }
        }
        Ok(())
    }

    fn with_faults(&self, node: u64, change: impl FnOnce(&crate::support::faults::Faults)) {
        if let Some(faults) = self.faults(node) {
            change(faults);
        }
    }
}
