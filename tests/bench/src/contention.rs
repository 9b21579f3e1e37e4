//! The transaction workloads, and the levels of concurrency at which they run.

use std::{fmt, str::FromStr};

use crate::{kind::Kind, results::number};

/// The systems that the transaction workloads can run against.
pub const SYSTEMS: [Kind; 3] = [Kind::Kv, Kind::KvBaseline, Kind::Etcd];

/// Metric name for the percentage of calls that failed, usually by exceeding their deadline.
pub const FAILED_PERCENT: &str = "failed %";
/// Metric name for the number of attempts (runs of the transaction's closure) per commit.
pub const ATTEMPTS: &str = "attempts/commit";
/// Metric name for the number of calls that exceeded their deadline.
pub const TIMEOUTS: &str = "timeouts";
/// Metric name for the longest time that a put of the shared key took, in milliseconds.
pub const LONGEST_PUT: &str = "writer's longest put ms";
/// Metric name for the longest time that a two-key transaction took to write the shared key, in milliseconds.
pub const LONGEST_TRANSACTION: &str = "writer's longest transaction ms";

/// What each call of a transaction workload does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Reads one key and increments its value. On kv, this uses `Client::update`.
    Update,
    /// Reads and decrements one stock key, and writes a new order key.
    Sale {
        /// Whether all keys share a hash tag, which places them in one kv shard.
        has_tag: bool,
    },
    /// Reads two random accounts, and moves money from one to the other.
    Transfer {
        /// Number of accounts to choose from.
        accounts: u64,
    },
    /// Takes one item from the stock and writes a new order key, without a read. The server checks the stock.
    BoundedSale,
    /// Writes a new key, on the condition that another key is unchanged.
    Guarded {
        /// How the call depends on the other key.
        guard: Guard,
        /// Who else uses the other key.
        sharing: Sharing,
    },
}

/// How a call depends on a key that it doesn't write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guard {
    /// The call reads the key, as a file system reads the parent directory of a new file.
    Read,
    /// The key is a lock, and the call is fenced by it.
    Fence,
}

/// Who uses the key that guards a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    /// Each caller has its own key.
    Own,
    /// All callers use the same key.
    Shared,
    /// All callers use the same key, and another client overwrites it occasionally.
    Rewritten,
}

/// A named transaction workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Load {
    /// The workload's identifier on the command line.
    pub name: &'static str,
    /// The workload's display name in the manual.
    pub label: &'static str,
    /// What each call does.
    pub operation: Operation,
}

const UPDATE: Load = Load { name: "update", label: "`update` of one key", operation: Operation::Update };
const TAGGED_SALE: Load =
    Load { name: "sale-tagged", label: "flash sale, one hash tag", operation: Operation::Sale { has_tag: true } };
pub(crate) const SALE: Load = Load { name: "sale", label: "flash sale", operation: Operation::Sale { has_tag: false } };
const FEW_ACCOUNTS: Load =
    Load { name: "transfer-10", label: "10 accounts", operation: Operation::Transfer { accounts: 10 } };
const SOME_ACCOUNTS: Load =
    Load { name: "transfer-1000", label: "1,000 accounts", operation: Operation::Transfer { accounts: 1_000 } };
pub(crate) const MANY_ACCOUNTS: Load =
    Load { name: "transfer-100000", label: "100,000 accounts", operation: Operation::Transfer { accounts: 100_000 } };

pub(crate) const BOUNDED_SALE: Load =
    Load { name: "sale-bounded", label: "flash sale, checked by the server", operation: Operation::BoundedSale };

const OWN_READ: Load = guarded("read-own", "each reads its own key", Guard::Read, Sharing::Own);
const SHARED_READ: Load = guarded("read-shared", "all read one key", Guard::Read, Sharing::Shared);
const REWRITTEN_READ: Load =
    guarded("read-rewritten", "all read one key, which has a writer", Guard::Read, Sharing::Rewritten);
const OWN_FENCE: Load = guarded("fence-own", "each has its own fence", Guard::Fence, Sharing::Own);
const SHARED_FENCE: Load = guarded("fence-shared", "all carry one fence", Guard::Fence, Sharing::Shared);

const fn guarded(name: &'static str, label: &'static str, guard: Guard, sharing: Sharing) -> Load {
    Load { name, label, operation: Operation::Guarded { guard, sharing } }
}

/// The workloads whose calls read a key or carry a fence.
pub const GUARDED_LOADS: [Load; 5] = [OWN_READ, SHARED_READ, REWRITTEN_READ, OWN_FENCE, SHARED_FENCE];

/// All transaction workloads, in the order in which they run. The workloads of one group run in the same rounds, so
/// that their rates can be compared with each other.
pub const GROUPS: [&[Load]; 7] = [
    &[UPDATE],
    &[TAGGED_SALE],
    &[SALE, BOUNDED_SALE],
    &[FEW_ACCOUNTS],
    &[SOME_ACCOUNTS],
    &[MANY_ACCOUNTS],
    &GUARDED_LOADS,
];

/// Returns the workloads of all [`GROUPS`].
pub fn loads() -> impl Iterator<Item = Load> {
    GROUPS.into_iter().flatten().copied()
}

/// The workloads for which the manual compares kv with etcd, at each of [`COMPARED_CALLERS`].
pub(crate) const COMPARED_LOADS: [Load; 3] = [MANY_ACCOUNTS, FEW_ACCOUNTS, SALE];
/// The levels of concurrency at which the manual compares kv with etcd.
pub const COMPARED_CALLERS: [Callers; 3] = [ONE_CALLER, FEW_CALLERS, MANY_CALLERS];

/// The workloads with hot keys, for which the manual compares each of [`HOT_CALLERS`] with a single caller.
pub(crate) const HOT_LOADS: [Load; 4] = [UPDATE, TAGGED_SALE, SALE, FEW_ACCOUNTS];
pub(crate) const HOT_CALLERS: [Callers; 2] = [MANY_CALLERS, MANY_CLIENTS];

/// The levels of concurrency at which the manual shows [`BOUNDED_SALE`].
pub(crate) const BOUNDED_CALLERS: [Callers; 4] = [ONE_CALLER, FEW_CALLERS, MANY_CALLERS, MANY_CLIENTS];
/// The level of concurrency at which the manual shows [`GUARDED_LOADS`].
pub(crate) const GUARDED_CALLERS: Callers = Callers { count: 64, clients: 1 };

pub(crate) const ONE_CALLER: Callers = Callers { count: 1, clients: 1 };
const FEW_CALLERS: Callers = Callers { count: 16, clients: 1 };
pub(crate) const MANY_CALLERS: Callers = Callers { count: 1_000, clients: 1 };
const MANY_CLIENTS: Callers = Callers { count: 1_000, clients: 16 };

impl Load {
    /// Returns the levels of concurrency at which the manual shows this workload for the system `kind`, which may be
    /// none.
    pub fn published_callers(&self, kind: Kind) -> Vec<Callers> {
        let mut callers = Vec::new();
        if COMPARED_LOADS.contains(self) {
            callers.extend(COMPARED_CALLERS);
        }
        if HOT_LOADS.contains(self) && kind.is_kv() {
            callers.push(ONE_CALLER);
            callers.extend(HOT_CALLERS);
        }
        if *self == BOUNDED_SALE {
            callers.extend(BOUNDED_CALLERS);
        }
        if GUARDED_LOADS.contains(self) {
            callers.push(GUARDED_CALLERS);
        }
        callers.sort_unstable();
        callers.dedup();
        callers
    }

    /// Returns the workload that makes the same calls without sharing their guard, or `None` if there is none.
    pub(crate) fn unshared(&self) -> Option<Self> {
        match self.operation {
            Operation::Guarded { sharing: Sharing::Own, .. } => None,
            Operation::Guarded { guard: Guard::Read, .. } => Some(OWN_READ),
            Operation::Guarded { guard: Guard::Fence, .. } => Some(OWN_FENCE),
            _ => None,
        }
    }

    /// Returns the workload name under which the results for the given concurrency are saved.
    pub fn result_name(&self, callers: Callers) -> String {
        format!("{} {}/{}", self.name, callers.count, callers.clients)
    }
}

/// A level of concurrency: a number of closed-loop tasks, divided evenly among client instances. It is parsed from
/// `COUNT` or `COUNT/CLIENTS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Callers {
    /// Total number of tasks, each with one call in flight.
    pub count: usize,
    /// Number of client instances. They share no connections or state, like clients in separate processes.
    pub clients: usize,
}

impl FromStr for Callers {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (count, clients) = text.split_once('/').unwrap_or((text, "1"));
        match (count.parse(), clients.parse()) {
            (Ok(count), Ok(clients)) if (1..=count).contains(&clients) => Ok(Self { count, clients }),
            _ => Err("expected COUNT or COUNT/CLIENTS, with at least one caller per client"),
        }
    }
}

impl fmt::Display for Callers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = number(self.count as f64, 0);
        if self.clients == 1 { f.write_str(&count) } else { write!(f, "{count} in {} clients", self.clients) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_client_needs_a_caller() {
        assert_eq!("1000".parse(), Ok(MANY_CALLERS));
        assert_eq!("1000/16".parse(), Ok(Callers { count: 1_000, clients: 16 }));
        for invalid in ["0", "2/3", "2/0", "2/", "many"] {
            assert!(invalid.parse::<Callers>().is_err(), "{invalid}");
        }
    }
}
