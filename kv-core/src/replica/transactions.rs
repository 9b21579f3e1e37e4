//! A replica's part in transactions over shards, beside the steps that it takes like other requests.

use super::Replica;
use crate::{
    model::{command::Transaction, error::Error},
    storage::disk::StateStore,
    turn::Context,
};

impl Replica {
    /// Checks that this replica would take a transaction as its primary shard.
    pub(crate) fn check_transaction<S: StateStore>(
        &self,
        transaction: &Transaction,
        cx: &Context<'_, S>,
    ) -> Result<(), Error> {
        self.requests.check_transaction(transaction, None, &self.consensus, &self.machine, cx)
    }

    /// Lets the requests go on whose locks are gone.
    #[inline]
    pub(super) fn unblock<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        if self.requests.can_unblock(&self.machine) {
            let answered = self.requests.unblock(&self.consensus, &self.machine, cx);
            self.check(answered, cx);
        }
    }
}
