//! The accounts that are left to do when an operation is answered.

use std::sync::Arc;

use kv_core::error::Error;
use kv_proto::v1::{previous::State, result::Result as Answered};

use super::meter::Meter;
use crate::audit::OpenLine;

/// Goes with an operation whose user has limits, or that is audited.
pub(crate) struct Ticket {
    meter: Option<Arc<Meter>>,
    line: Option<OpenLine>,
}

impl Ticket {
    /// `None` if there is nothing to do.
    pub(crate) fn new(meter: Option<Arc<Meter>>, line: Option<OpenLine>) -> Option<Box<Self>> {
        (meter.is_some() || line.is_some()).then(|| Box::new(Self { meter, line }))
    }

    /// Counts the value in the answer, and audits the outcome.
    pub(crate) fn answered(self, result: &Result<Answered, Error>) {
        let value = match result {
            Ok(Answered::Get(got)) => got.entry.as_ref().map(|entry| &entry.value),
            Ok(Answered::Write(written)) => {
                match written.previous.as_ref().and_then(|previous| previous.state.as_ref()) {
                    Some(State::Entry(entry)) => Some(&entry.value),
                    _ => None,
                }
            }
            Ok(_) => None,
            Err(error) => error.current_entry().map(|entry| entry.value.as_bytes()),
        };
        if let (Some(meter), Some(value)) = (&self.meter, value) {
            meter.owe(value.len());
        }
        if let Some(line) = self.line {
            line.end(result.as_ref().err());
        }
    }
}
