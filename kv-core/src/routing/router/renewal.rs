//! Recognizes *renewals*: the writes that keep a lock, a registration or a claimed message alive.
//!
//! A delayed renewal costs its client what it holds, so renewals take priority over the client's other operations, both
//! in the client and in a user's rate limit. A renewal can neither read nor write a value, so it can't replace them.

use crate::model::{
    command::{Action, Condition, Transaction},
    topic::{TopicAction, Verdict},
};

/// Returns whether a write only renews the time to live of a key at a known revision.
///
/// Unconditional renewals don't count. Caches send them in bulk, and would crowd out the renewals of locks.
#[must_use]
pub fn renews_key(action: &Action, condition: &Condition, return_previous: bool) -> bool {
    matches!((action, condition), (Action::Renew(_), Condition::RevisionIs(_))) && !return_previous
}

/// Returns whether a transaction only extends the visibility timeouts of claimed messages.
#[must_use]
pub fn renews_deliveries(transaction: &Transaction) -> bool {
    let Transaction { requirements, ranges, reads, mutations, increments, topic: Some(command), session: _ } =
        transaction
    else {
        return false;
    };
    let TopicAction::Ack(_, settlements) = &command.action else { return false };
    let has_keys = requirements.len() + ranges.len() + reads.len() + mutations.len() + increments.len() > 0;
    !has_keys && settlements.iter().all(|settlement| matches!(settlement.verdict, Verdict::Extend(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{
        topic::{Name, Partition, Settlement, TopicCommand},
        types::{Key, Revision, Ttl},
    };

    #[test]
    fn a_renewal_of_a_key_is_conditional_and_returns_no_value() {
        let (renew, revision) = (Action::Renew(Ttl::clamped(1)), Condition::RevisionIs(Revision(1)));
        assert!(renews_key(&renew, &revision, false));
        assert!(!renews_key(&renew, &revision, true));
        assert!(!renews_key(&renew, &Condition::Always, false));
        assert!(!renews_key(&Action::Delete, &revision, false));
    }

    #[test]
    fn a_renewal_of_deliveries_carries_no_other_work() {
        let name = Name::new("t").unwrap();
        let settle = |verdicts: &[Verdict]| {
            let settlements = verdicts.iter().map(|&verdict| Settlement { offset: 0, token: 0, verdict }).collect();
            let action = TopicAction::Ack(name.clone(), settlements);
            let command = TopicCommand { partition: Partition::new(&name, 0).unwrap(), topic_id: 0, action };
            Transaction { topic: Some(Box::new(command)), ..Transaction::default() }
        };
        let extend = Verdict::Extend(Ttl::clamped(1));
        assert!(renews_deliveries(&settle(&[extend, extend])));
        assert!(!renews_deliveries(&settle(&[extend, Verdict::Done])));
        assert!(!renews_deliveries(&Transaction { reads: vec![Key::new("k").unwrap()], ..settle(&[extend]) }));
    }
}
