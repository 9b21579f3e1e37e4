//! Decides how many commands to batch into one Raft entry.
//!
//! An entry is applied atomically, and even a small command can read or write a 1 MiB value. Such commands are
//! therefore charged more than their encoded size, and an entry is also limited by the total size of the values that it
//! may return or rewrite.

use crate::model::{
    command::{Action, Command, Condition, Lifetime, Transaction, Write, estimated_encoded_bytes, two_phase::Step},
    types::LogTime,
};

/// Maximum total size in bytes of the commands in one Raft entry. A single larger command gets an entry of its own.
const ENTRY_BYTES_MAX: usize = 1024 * 1024;
/// Number of extra bytes charged against a Raft entry's size limit for each key lookup that its commands may need when
/// they are applied. This applies to writes, key expiries and transactions.
const LOOKUP_BYTES: usize = ENTRY_BYTES_MAX / 256;

/// Returns how many of `commands` fit into one Raft entry. The result is always at least one. `held_bytes_max` limits
/// the total size of the stored values that the commands may return or rewrite.
pub(super) fn entry_commands<'a>(
    mut commands: impl ExactSizeIterator<Item = &'a Command>,
    held_bytes_max: usize,
) -> usize {
    let all = commands.len();
    // Reserve space for the `Time` command that the leader may insert first.
    let mut bytes = estimated_encoded_bytes(&Command::Time(LogTime(0)));
    let mut held = 0;
    let cut = commands.position(|command| {
        bytes += estimated_encoded_bytes(command);
        // An unconditional put doesn't read the existing record, so only its encoded size counts.
        if !matches!(
            command,
            Command::Write(Write { action: Action::Put(_), condition: Condition::Always, return_previous: false, .. })
        ) {
            bytes += added_bytes(command);
            held += command.held_bytes_max();
        }
        bytes > ENTRY_BYTES_MAX || held > held_bytes_max
    });

    // A single command that exceeds the limits still needs an entry.
    cut.map_or(all, |cut| cut.max(1))
}

fn added_bytes(command: &Command) -> usize {
    match command {
        Command::Write(_) => LOOKUP_BYTES,
        Command::Expire(due) => LOOKUP_BYTES * due.len(),
        Command::Transact(transaction) | Command::Restore(_, transaction) => added_for_keys(transaction),
        Command::Step(step) => match &**step {
            Step::Finish(locks) => LOOKUP_BYTES * locks.len(),
            step => step.transaction().map_or(0, added_for_keys),
        },
        _ => 0,
    }
}

fn added_for_keys(transaction: &Transaction) -> usize {
    let blind = transaction.mutations.iter().filter(|mutation| matches!(mutation.put, Some((_, Lifetime::Forever))));
    // A topic command may delete one record for each message that it refers to.
    let messages = transaction.topic.as_ref().map_or(0, |command| command.action.count());
    LOOKUP_BYTES * (transaction.keys().count() - blind.count() + messages)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{
        command::BATCH_COMMANDS_MAX,
        types::{Key, Ttl, Value},
    };

    #[test]
    fn an_entry_leaves_space_for_the_time_and_limits_commands_that_read() {
        let expiries = vec![Command::Expire(Vec::new()); BATCH_COMMANDS_MAX];
        assert_eq!(entry_commands(expiries.iter(), 0), BATCH_COMMANDS_MAX - 1);
        let commands_per_entry = |action| {
            let key = Key::new("k").unwrap();
            let write = Write { key, action, condition: Condition::Always, return_previous: false, session: None };
            entry_commands(vec![Command::Write(write); 1_000].iter(), 32 << 20)
        };
        assert_eq!(commands_per_entry(Action::Renew(Ttl::from_millis(1).unwrap())), 32);
        assert!((240..256).contains(&commands_per_entry(Action::Increment(1, None, Default::default()))));
        assert_eq!(commands_per_entry(Action::Put(Value::default())), 1_000);
    }
}
