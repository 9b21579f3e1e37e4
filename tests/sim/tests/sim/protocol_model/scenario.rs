//! A scenario models the input of a run: transactions, single writes and splits. It judges nothing, and it leaves out the order
//! of events, because the search tries every order.

/// The keys are a, b and c.
pub(super) const KEYS: usize = 3;
/// The most transactions in a scenario.
pub(super) const TRANSACTIONS_MAX: usize = 3;
/// The most single writes in a scenario.
pub(super) const WRITES_MAX: usize = 2;
/// The most shards in a scenario, with those that splits make.
pub(super) const SHARDS_MAX: usize = 3;
/// The highest [`Scenario::locks_per_key`].
pub(super) const LOCKS_MAX: usize = 4;

pub(super) const A: usize = 0;
pub(super) const B: usize = 1;
pub(super) const C: usize = 2;

/// Each put in a scenario has a value of its own, so a value also stands for its revision.
pub(super) type Value = u8;
pub(super) const ABSENT: Value = 0;
/// Every key holds this value at first.
pub(super) const INITIAL: Value = 1;

/// The shard that owns each key.
pub(super) type Map = [usize; KEYS];

#[derive(Clone, Copy)]
pub(super) struct Scenario {
    pub(super) transactions: &'static [Transaction],
    /// The first map, and the map after each split.
    pub(super) maps: &'static [Map],
    /// Single writes as (key, value). Each happens once. A write of [`ABSENT`] is a delete or an expiry.
    pub(super) writes: &'static [(usize, Value)],
    /// A key that has had this many locks ignores further Prepares. No other bound limits how often a message arrives.
    pub(super) locks_per_key: u8,
}

#[derive(Clone, Copy)]
pub(super) struct Transaction {
    /// Its number in the client's session. Only a faulty client gives two requests one number.
    pub(super) number: usize,
    pub(super) uses: [KeyAccess; KEYS],
    /// The first key that it writes, or its first key if it writes none.
    pub(super) primary_key: usize,
}

pub(super) const fn transaction(number: usize, uses: [KeyAccess; KEYS]) -> Transaction {
    let is_read_only = uses[A].action.is_none() && uses[B].action.is_none() && uses[C].action.is_none();
    let mut primary_key = A;
    while !uses[primary_key].is_used() || (uses[primary_key].action.is_none() && !is_read_only) {
        primary_key += 1;
    }
    Transaction { number, uses, primary_key }
}

/// A transaction's use of one key.
#[derive(Clone, Copy)]
pub(super) struct KeyAccess {
    /// The key must hold this value.
    pub(super) compare: Option<Value>,
    pub(super) reads: bool,
    /// The key gets this value.
    pub(super) action: Option<Value>,
}

pub(super) const UNUSED: KeyAccess = KeyAccess { compare: None, reads: false, action: None };
pub(super) const READ: KeyAccess = UNUSED.and_read();
pub(super) const DELETE: KeyAccess = put(ABSENT);

pub(super) const fn put(value: Value) -> KeyAccess {
    KeyAccess { action: Some(value), ..UNUSED }
}

pub(super) const fn require(value: Value) -> KeyAccess {
    KeyAccess { compare: Some(value), ..UNUSED }
}

impl KeyAccess {
    pub(super) const fn and_read(self) -> Self {
        Self { reads: true, ..self }
    }

    pub(super) const fn and_put(self, value: Value) -> Self {
        Self { action: Some(value), ..self }
    }

    pub(super) const fn is_used(self) -> bool {
        self.compare.is_some() || self.reads || self.action.is_some()
    }

    /// Whether the compare holds for this value.
    pub(super) fn accepts(self, value: Value) -> bool {
        self.compare.is_none_or(|required| required == value)
    }

    /// The answer for a key that holds this value.
    pub(super) fn read(self, value: Value) -> Option<Value> {
        self.reads.then_some(value)
    }
}
