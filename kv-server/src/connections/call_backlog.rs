//! Counts the values of single gets that are on their way from the first loop to another.
//!
//! With one loop, the core's bound for the answers of a turn limits them, since their calls run before the next turn. Another
//! loop may lag by many turns, and would then have to encode all that they have answered.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use kv_core::{error::Error, io::Answer};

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

    /// Counts the value of a get. Past the limit a long value is replaced by a refusal, which is safe for a read.
    pub(crate) fn admit(&self, result: Result<Answer, Error>) -> (Result<Answer, Error>, Option<Untaken>) {
        let bytes = match &result {
            Ok(Answer::Got { entry: Some(entry), .. } | Answer::GotTtl { entry: Some(entry), .. }) => {
                entry.value.as_bytes().len()
            }
            _ => 0,
        };
        if bytes < COUNTED_BYTES_MIN {
            return (result, None);
        }
        if self.bytes.load(Ordering::Relaxed) >= self.bytes_max {
            return (
                Err(Error::overloaded("too many long values wait to be sent; ask again a little later", 50)),
                None,
            );
        }
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        (result, Some(Untaken(Arc::clone(&self.bytes), bytes)))
    }
}

impl Drop for Untaken {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connections::response_stream::tests::got;

    #[test]
    fn long_values_are_refused_until_earlier_ones_are_taken() {
        let backlog = CallBacklog::new(10_000);
        let first = [(); 2].map(|()| backlog.admit(got(6_000)));
        assert!(first.iter().all(|(result, _)| result.is_ok()));
        assert!(backlog.admit(got(6_000)).0.is_err() && backlog.admit(got(100)).0.is_ok());
        drop(first);
        assert!(backlog.admit(got(6_000)).0.is_ok());
    }
}
