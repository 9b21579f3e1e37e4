//! Scenarios, which define the input of a model run: transactions, single-key writes and splits. A scenario contains no
//! checks and doesn't specify the order of events, because the search tries every order.

/// Number of keys in the model. They are named a, b and c.
pub(super) const KEYS: usize = 3;
/// Maximum number of transactions in a scenario.
pub(super) const TRANSACTIONS_MAX: usize = 3;
/// Maximum number of single-key writes in a scenario.
pub(super) const WRITES_MAX: usize = 2;
/// Maximum number of shards in a scenario, including those created by splits.
pub(super) const SHARDS_MAX: usize = 3;
/// Maximum value of [`Scenario::locks_per_key`].
pub(super) const LOCKS_MAX: usize = 4;

pub(super) const A: usize = 0;
pub(super) const B: usize = 1;
pub(super) const C: usize = 2;

/// The value of a key in the model. Each put in a scenario writes a distinct value, so a value also identifies its
/// revision.
pub(super) type Value = u8;
pub(super) const ABSENT: Value = 0;
/// The initial value of every key.
pub(super) const INITIAL: Value = 1;

/// A shard map in the model: for each key, the index of the shard that owns it.
pub(super) type Map = [usize; KEYS];

#[derive(Clone, Copy)]
pub(super) struct Scenario {
    pub(super) transactions: &'static [Transaction],
    /// The initial shard map, followed by the map after each split.
    pub(super) maps: &'static [Map],
    /// The single-key writes, as (key, value) pairs. Each is applied once. Writing [`ABSENT`] represents a delete or an
    /// expiry.
    pub(super) writes: &'static [(usize, Value)],
    /// Maximum number of times that a key can be locked in the scenario. Further requests to lock that key are ignored.
    /// Apart from this limit, the model may deliver a message any number of times.
    pub(super) locks_per_key: u8,
}

#[derive(Clone, Copy)]
pub(super) struct Transaction {
    /// The transaction's sequence number in the client's session. Only a buggy client gives two requests the same
    /// number.
    pub(super) number: usize,
    pub(super) uses: [KeyAccess; KEYS],
    /// The transaction's primary key: the first key that it writes, or its first key if it is read-only.
    pub(super) primary_key: usize,
}

pub(super) const fn transaction(number: usize, mut uses: [KeyAccess; KEYS]) -> Transaction {
    let mut key = A;
    while key < KEYS {
        uses[key].starts_range = uses[key].scanned.is_some() && (key == A || uses[key - 1].scanned.is_none());
        key += 1;
    }

    let is_read_only = uses[A].action.is_none() && uses[B].action.is_none() && uses[C].action.is_none();
    let mut primary_key = A;
    while !uses[primary_key].is_used() || (uses[primary_key].action.is_none() && !is_read_only) {
        primary_key += 1;
    }
    Transaction { number, uses, primary_key }
}

/// Describes how a transaction compares, reads and writes one key.
#[derive(Clone, Copy)]
pub(super) struct KeyAccess {
    /// The value that the key must have for the transaction to commit, if any.
    pub(super) compare: Option<Value>,
    pub(super) reads: bool,
    /// The value that the transaction writes to the key, if any.
    pub(super) action: Option<Value>,
    /// The value that the transaction's scan saw, if the key is in its range. A transaction has at most one range.
    pub(super) scanned: Option<Value>,
    /// Whether this is the first key of the range. The range's other keys get no locks of their own.
    pub(super) starts_range: bool,
}

pub(super) const UNUSED: KeyAccess =
    KeyAccess { compare: None, reads: false, action: None, scanned: None, starts_range: false };
pub(super) const READ: KeyAccess = UNUSED.and_read();
pub(super) const DELETE: KeyAccess = put(ABSENT);

pub(super) const fn put(value: Value) -> KeyAccess {
    KeyAccess { action: Some(value), ..UNUSED }
}

pub(super) const fn require(value: Value) -> KeyAccess {
    KeyAccess { compare: Some(value), ..UNUSED }
}

pub(super) const fn scanned(value: Value) -> KeyAccess {
    KeyAccess { scanned: Some(value), ..UNUSED }
}

impl KeyAccess {
    pub(super) const fn and_read(self) -> Self {
        Self { reads: true, ..self }
    }

    pub(super) const fn and_put(self, value: Value) -> Self {
        Self { action: Some(value), ..self }
    }

    pub(super) const fn is_used(self) -> bool {
        self.compare.is_some() || self.reads || self.action.is_some() || self.starts_range
    }

    /// Returns whether `value` satisfies this access's comparison. Always true if there is no comparison.
    pub(super) fn accepts(self, value: Value) -> bool {
        self.compare.is_none_or(|required| required == value)
    }

    /// Returns the read result for a key that holds `value`, or `None` if the transaction doesn't read the key.
    pub(super) fn read(self, value: Value) -> Option<Value> {
        self.reads.then_some(value)
    }
}
