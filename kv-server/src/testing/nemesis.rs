//! Injects random faults into a [`TestCluster`], for tests of applications. They need neither root nor other programs.
//!
//! A seed always draws the same faults, but not the same results, since the nodes run on real threads. *Not included*:
//! loss of unsynced data (a killed node keeps everything that it wrote), loss of single packets, and clock faults.

use std::{collections::BTreeSet, fmt, time::Duration};

use tokio::time::sleep;

use super::cluster::TestCluster;
use crate::support::stop::Failure;

/// Additional time for each sync of a slow disk, in milliseconds.
const DELAY_MS: std::ops::Range<u64> = 1..200;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Nemesis {
    /// Kills a node, and starts it again.
    Kill,
    /// Kills all nodes at once, and starts them again.
    KillAll,
    /// Stalls a node with its connections open.
    Pause,
    /// Partitions the nodes into two groups.
    Partition,
    /// Cuts either all links from a node or all links to it.
    OneWay,
    /// Partitions the nodes into two groups that share one node.
    Bridge,
    /// Cuts and restores a node's links several times a second.
    Flap,
    /// Slows down each sync of a node's log.
    SlowLog,
    /// Makes the disk of a node's log stop answering.
    StalledLog,
    /// Makes a sync of a node's log fail, which ends the node, and starts it again.
    FailedSync,
    /// Fills a node's disk.
    FullDisk,
}

impl Nemesis {
    /// All kinds.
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

/// A fault that was injected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Its kind.
    pub nemesis: Nemesis,
    /// The affected nodes. For a partition these are one of its sides, for a bridge the shared node.
    pub nodes: Vec<u64>,
    /// Its duration.
    pub lasted: Duration,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of {:?} for {} ms", self.nemesis, self.nodes, self.lasted.as_millis())
    }
}

impl TestCluster {
    /// Injects `faults` faults of these kinds, one after the other, and ends each of them. Afterwards the cluster is
    /// healthy once its nodes have reconnected ([`TestCluster::ready`]). Run the application's load at the same time.
    ///
    /// A fault lasts up to `lasts_max`, followed by a pause of up to the same length. With two seconds, some faults are
    /// longer than an election and some are shorter.
    ///
    /// # Errors
    /// If a node can't be started again.
    ///
    /// # Panics
    /// If no kind is given.
    pub async fn torment(
        &mut self,
        kinds: &[Nemesis],
        seed: u64,
        faults: usize,
        lasts_max: Duration,
    ) -> Result<Vec<Fault>, Failure> {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut made = Vec::new();
        for _ in 0..faults {
            let nemesis = kinds[random.usize(0..kinds.len())];
            let lasted = lasts_max.mul_f64(random.f64());
            let nodes = self.inject(nemesis, lasted, &mut random).await?;
            made.push(Fault { nemesis, nodes, lasted });
            sleep(lasts_max.mul_f64(random.f64())).await;
        }
        Ok(made)
    }

    /// Injects and ends one fault.
    async fn inject(
        &mut self,
        nemesis: Nemesis,
        lasts: Duration,
        random: &mut fastrand::Rng,
    ) -> Result<Vec<u64>, Failure> {
        let mut nodes: Vec<u64> = self.nodes().collect();
        random.shuffle(&mut nodes);
        let (one, others) = nodes.split_first().map(|(one, others)| (*one, others.to_vec())).unwrap_or_default();
        let mut struck = vec![one];

        match nemesis {
            Nemesis::Kill => self.kill(one)?,
            Nemesis::KillAll => {
                nodes.iter().try_for_each(|node| self.kill(*node))?;
                struck = nodes;
            }
            Nemesis::Pause => self.with_faults(one, |faults| faults.pause()),

            Nemesis::Partition => {
                let side = &nodes[..random.usize(1..nodes.len().max(2))];
                self.partition(side, &nodes[side.len()..])?;
                struck = side.to_vec();
            }
            Nemesis::OneWay => {
                let hears = random.bool();
                for other in &others {
                    if hears { self.cut_one_way(one, *other)? } else { self.cut_one_way(*other, one)? }
                }
            }
            Nemesis::Bridge => {
                let (left, right) = others.split_at(others.len() / 2);
                self.partition(left, right)?;
            }
            Nemesis::Flap => {
                let period = Duration::from_millis(random.u64(50..300));
                for _ in 0..(lasts.as_millis() / period.as_millis() / 2) {
                    self.partition(&[one], &others)?;
                    sleep(period).await;
                    self.heal();
                    sleep(period).await;
                }
                return Ok(struck);
            }

            Nemesis::SlowLog => {
                let delay = Duration::from_millis(random.u64(DELAY_MS));
                self.with_faults(one, |faults| faults.slow_log(delay));
            }
            Nemesis::StalledLog => self.with_faults(one, |faults| faults.stall_log()),
            Nemesis::FailedSync => self.with_faults(one, |faults| faults.fail_log()),
            Nemesis::FullDisk => self.with_faults(one, |faults| faults.fill_disk(true)),
        }

        sleep(lasts).await;
        // The node ends in any case, even if no sync has happened in that time.
        if nemesis == Nemesis::FailedSync {
            self.kill(one)?;
        }
        self.relieve()?;
        Ok(struck)
    }

    /// Ends all faults: restores links, disks and stalled nodes, and starts nodes that have ended.
    ///
    /// # Errors
    /// If a node can't be started again.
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
            // A node may have ended by itself.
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
