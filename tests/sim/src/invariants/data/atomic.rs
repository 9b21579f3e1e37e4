//! Atomicity (specific to kv): a transaction, an increment or a write with a TTL executes at most once, between its
//! request and its response. The client receives the outcome of that execution, and only receives "not applied" if the
//! command was not executed and never will be.
//!
//! The model executes each command at a single point in time, with all its comparisons, reads and writes, and every
//! replica must reach the model's outcome and state. Together, these properties make the commands strictly
//! serializable.

use std::collections::BTreeMap;

use kv_core::{
    command::{Command, CommandOutcome, Previous, Transacted, encode_batch},
    counter::IncrementError,
    error::{Error, ErrorKind, Outcome},
    io::Answer,
    types::{LogIndex, Term},
};
use kv_judge::history::Moment;

/// The name under which violations of atomicity are reported.
pub const NAME: &str = "atomic";

/// Checks that each command executes at most once and that its client receives the right outcome. Every tracked command
/// in a run must be unique.
#[derive(Debug, Default)]
pub struct AtomicityChecker(BTreeMap<Vec<u8>, Call>);

#[derive(Debug)]
struct Call {
    at: Moment,
    run_outcome: Option<CommandOutcome>,
    is_refused: bool,
    /// If the write was acknowledged before it committed (an async write), the index and term of its log entry
    /// according to that acknowledgement. `blocked` lists the log entries in which a transaction's lock blocked the
    /// write.
    accepted: Option<(LogIndex, Term)>,
    blocked: Vec<(LogIndex, Term)>,
}

/// Encodes a command without its request id (session and sequence number), which can change between retries. The result
/// identifies the command across all attempts.
fn identity_of(command: &Command) -> Vec<u8> {
    let mut command = command.clone();
    match &mut command {
        Command::Write(write) => write.session = None,
        Command::Transact(transaction) => transaction.session = None,
        _ => {}
    }
    encode_batch(&[command]).to_vec()
}

impl AtomicityChecker {
    /// Records that a client is about to send `command`. Returns `false` if an identical command was sent before. The
    /// client must then not send it, because the checker needs commands to be unique.
    #[must_use]
    pub fn called(&mut self, command: &Command, at: Moment) -> bool {
        self.0
            .entry(identity_of(command))
            .or_insert(Call { at, run_outcome: None, is_refused: false, accepted: None, blocked: Vec::new() })
            .at
            == at
    }

    /// Records that a command was executed. Returns the time at which the client invoked the command, or `None` if the
    /// checker doesn't track it.
    ///
    /// # Errors
    /// Fails if the command was already executed, or if its client was told that it never would be.
    pub fn ran(&mut self, command: &Command, outcome: CommandOutcome) -> Result<Option<Moment>, String> {
        let Some(call) = self.0.get_mut(&identity_of(command)) else { return Ok(None) };
        if call.run_outcome.is_some() || call.is_refused {
            return Err(format!("{command:?} is run with {outcome:?}, after {call:?}"));
        }
        call.run_outcome = Some(outcome);
        Ok(Some(call.at))
    }

    /// Records that a write was blocked by a transaction's lock at the time it was to be applied. `entry` is the index
    /// and term of the write's Raft log entry.
    ///
    /// # Errors
    /// Fails if that log entry was already acknowledged to the client as an async write.
    pub fn blocked(&mut self, command: &Command, entry: (LogIndex, Term)) -> Result<(), String> {
        let Some(call) = self.0.get_mut(&identity_of(command)) else { return Ok(()) };
        call.blocked.push(entry);
        if call.accepted == Some(entry) { Err(format!("{command:?} meets a lock, after {call:?}")) } else { Ok(()) }
    }

    /// Checks the result that a client received for a command.
    ///
    /// # Errors
    /// Fails if the result doesn't match the outcome of the command's execution.
    pub fn answered(&mut self, command: &Command, result: &Result<Answer, Error>) -> Result<(), String> {
        let call = self.0.get_mut(&identity_of(command)).ok_or("an answer without a call")?;

        let is_correct = match (result, &call.run_outcome) {
            (Ok(Answer::Accepted { token }), _) => {
                !call.blocked.contains(call.accepted.insert((token.index, token.term)))
            }
            (
                Ok(Answer::Written { revision, previous, .. }),
                Some(CommandOutcome::Written { revision: ran, previous: held }),
            ) => revision == ran && (previous == held || *previous == Previous::Unavailable),
            (Ok(Answer::Counted { revision, number }), ran) => {
                *ran == Some(CommandOutcome::Incremented { revision: *revision, number: *number })
            }
            (Ok(Answer::Transacted(told)), Some(CommandOutcome::Transacted(ran))) => match (&**told, &**ran) {
                (
                    Transacted::Committed { revisions, reads: None, topic },
                    Transacted::Committed { revisions: ran, topic: result, .. },
                ) => revisions == ran && topic == result,
                _ => told == ran,
            },
            (Ok(_), _) => false,
            (Err(error), Some(CommandOutcome::IncrementFailed(IncrementError::OutOfBounds { value })))
                if error.outcome() == Outcome::NotApplied =>
            {
                error.kind() == ErrorKind::Conflict && error.counter() == Some(*value)
            }
            (Err(error), ran) if error.kind() == ErrorKind::Conflict => {
                error.counter().is_none() && *ran == error.current().map(|current| CommandOutcome::Conflict { current })
            }
            (Err(error), _) if error.outcome() == Outcome::Unknown => true,
            (Err(error), Some(CommandOutcome::IncrementFailed(_) | CommandOutcome::TooLarge)) => {
                error.kind() == ErrorKind::Invalid
            }
            (Err(_), ran) => {
                call.is_refused = true;
                ran.is_none()
            }
        };

        if is_correct {
            Ok(())
        } else {
            Err(format!("{command:?} is answered with {result:?}, and has run with {:?}", call.run_outcome))
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_core::types::{Revision, ShardId, Token};

    use super::*;
    use crate::invariants::facts::versions::testing::at;

    #[test]
    fn a_second_execution_or_a_mismatched_response_is_rejected() {
        let command = Command::Transact(Box::default());
        let committed = |revision| {
            Box::new(Transacted::Committed { revisions: vec![Revision(revision)], reads: None, topic: None })
        };
        let ran = CommandOutcome::Transacted(committed(7));
        let refused = Err(Error::overloaded("full", 1));
        let called = || {
            Some(AtomicityChecker::default())
                .and_then(|mut atomic| atomic.called(&command, at(1)).then_some(atomic))
                .unwrap()
        };

        let mut atomic = called();
        atomic.answered(&command, &Ok(Answer::Transacted(committed(7)))).expect_err("it has not run");
        assert_eq!(atomic.ran(&command, ran.clone()), Ok(Some(at(1))));
        assert_eq!(atomic.answered(&command, &Ok(Answer::Transacted(committed(7)))), Ok(()));
        atomic.answered(&command, &Ok(Answer::Transacted(committed(8)))).expect_err("another outcome");
        atomic.ran(&command, ran.clone()).expect_err("twice");
        atomic.answered(&command, &refused).expect_err("it has run");

        let mut atomic = called();
        assert_eq!(atomic.answered(&command, &refused), Ok(()));
        atomic.ran(&command, ran).expect_err("after it was refused for good");

        let mut atomic = called();
        let token = Token { shard: ShardId(1), term: Term(2), index: LogIndex(3) };
        assert_eq!(atomic.blocked(&command, (LogIndex(2), Term(2))), Ok(()));
        assert_eq!(atomic.answered(&command, &Ok(Answer::Accepted { token })), Ok(()));
        atomic.blocked(&command, (token.index, token.term)).expect_err("its entry commits, and it does nothing");
    }
}
