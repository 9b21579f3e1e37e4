//! Resource accounting for bytes, sockets and streams. A charge is released on drop, so no code path can leak it.

use std::{cell::Cell, rc::Rc};

/// A usage counter that holds the sum of all outstanding `Charge`s against it and its child accounts.
#[derive(Default)]
pub(crate) struct Account {
    used: Cell<usize>,
    parent: Option<Rc<Account>>,
}

impl Account {
    /// Creates a child account whose charges also count towards this account.
    pub(crate) fn child(self: &Rc<Self>) -> Rc<Self> {
        Rc::new(Self { used: Cell::new(0), parent: Some(self.clone()) })
    }

    pub(crate) fn used(&self) -> usize {
        self.used.get()
    }

    pub(crate) fn charge(self: &Rc<Self>, amount: usize) -> Charge {
        self.replace(0, amount);
        Charge { account: self.clone(), amount: Cell::new(amount) }
    }

    fn replace(&self, old: usize, new: usize) {
        self.used.set(self.used.get() - old + new);
        if let Some(parent) = &self.parent {
            parent.replace(old, new);
        }
    }
}

/// An amount charged to an `Account`, which is released on drop.
#[must_use]
pub(crate) struct Charge {
    account: Rc<Account>,
    amount: Cell<usize>,
}

impl Charge {
    pub(crate) fn amount(&self) -> usize {
        self.amount.get()
    }

    pub(crate) fn set(&self, amount: usize) {
        self.account.replace(self.amount.replace(amount), amount);
    }

    pub(crate) fn add(&self, amount: usize) {
        self.set(self.amount() + amount);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}
