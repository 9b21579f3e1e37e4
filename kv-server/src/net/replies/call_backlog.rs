//! Counts the values in answers to single calls and scans that are on their way from the first loop to another.
//!
//! With one loop, the core's bound for the answers of a turn limits them, since their calls run before the next turn. Another
//! loop may lag by many turns, and would then have to encode all that they have answered.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use kv_core::{
    error::Error,
    io::{Answer, Operation},
};

use crate::convert::values_in;

/// Shorter values cost about as much as their refusal would, and are neither counted nor refused.
const COUNTED_BYTES_MIN: usize = 4 * 1024;

/// The bytes that no call has taken yet, and their limit.
pub(crate) struct CallBacklog {
    bytes: Arc<AtomicUsize>,
    bytes_max: usize,
}

/// A value that counts in a [`CallBacklog`] until this is dropped.
pub(crate) struct Untaken(Arc<AtomicUsize>, usize);

impl CallBacklog {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes: Arc::default(), bytes_max }
    }

    /// The refusal of a write that may bring values, if the limit is reached. Its answer could not be refused any more.
    pub(crate) fn refusal(&self, operation: &Operation) -> Option<Error> {
        let may_bring_values = match operation {
            Operation::Transact(transaction) => !transaction.reads.is_empty(),
            Operation::Write { write, .. } => write.return_previous,
            _ => false,
        };
        (may_bring_values && self.is_full()).then(too_many_long_answers)
    }

    fn is_full(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) >= self.bytes_max
    }

    /// Counts the values of an answer. Past the limit long ones are replaced by a refusal where that is safe: for a read.
    pub(crate) fn admit(&self, result: Result<Answer, Error>) -> (Result<Answer, Error>, Option<Untaken>) {
        let (bytes, is_read) = result.as_ref().map_or((0, false), values_in);
        if bytes < COUNTED_BYTES_MIN {
            return (result, None);
        }
        if is_read && self.is_full() {
            return (Err(too_many_long_answers()), None);
        }
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        (result, Some(Untaken(Arc::clone(&self.bytes), bytes)))
    }
}

/// The refusal of an answer for which there is no room yet.
pub(crate) fn too_many_long_answers() -> Error {
    Error::overloaded("too many long values wait to be sent; ask again a little later", 50)
}

impl Drop for Untaken {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::replies::response_stream::tests::{got, page};

    #[test]
    fn long_values_are_refused_until_earlier_ones_are_taken() {
        let backlog = CallBacklog::new(10_000);
        let first = [(); 2].map(|()| backlog.admit(got(6_000)));
        assert!(first.iter().all(|(result, _)| result.is_ok()));
        assert!(backlog.admit(got(6_000)).0.is_err() && backlog.admit(got(100)).0.is_ok());
        assert!(backlog.admit(page(6_000)).0.is_err());
        drop(first);
        assert!(backlog.admit(got(6_000)).0.is_ok());
    }
}
