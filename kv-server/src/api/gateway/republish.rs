//! Repeats a publish whose answer was lost with its shard's leader, if a deduplication id makes that safe.
//!
//! Unlike a session, an id protects only for its topic's window, and is remembered only if the publish succeeded. So the
//! attempts end with the window, and a refusal of a later attempt leaves the outcome unknown.

use std::time::Duration;

use kv_core::{
    error::{Error, Outcome},
    io::Operation,
    topic::{Extra, TopicAction, TopicCommand},
    types::{Position, Time},
};
use kv_proto::{
    convert::entry_from_wire,
    v1::{self, result::Result as Answered, transact_response},
};
use tokio::time::sleep;

use super::route::{Reply, Route};
use crate::{convert::operation_from_wire, support::clock};

/// The pause between two repetitions.
const PAUSE: Duration = Duration::from_millis(50);

/// The command of a publish that has an id and no session.
pub(super) fn deduplicated_publish(operation: &Operation) -> Option<&TopicCommand> {
    let Operation::Transact(transaction) = operation else { return None };
    let command = transaction.topic.as_deref().filter(|_| transaction.session.is_none())?;
    matches!(&command.action, TopicAction::Publish(publishing) if publishing.id.is_some()).then_some(command)
}

impl Route<'_> {
    /// Runs such a publish, and repeats it while its outcome is unknown.
    pub(super) async fn publish(
        &mut self,
        command: &TopicCommand,
        key: Position,
        call: &v1::op::Operation,
        operation: &Operation,
    ) -> Result<Answered, Error> {
        let began = clock::now();
        let unknown = match self.ask(key, call, operation).await {
            Err(error) if error.outcome() == Outcome::Unknown && !self.is_here_only => error,
            result => return result.and_then(Reply::into_wire),
        };

        // The read of the window also waits for the next leader.
        while let Some(window_end) = self.window_end(command, key, began).await {
            self.deadline = self.deadline.min(window_end);
            if clock::now() >= self.deadline {
                break;
            }

            match self.ask(key, call, operation).await.and_then(Reply::into_wire) {
                Ok(answer) if is_committed(&answer) => return Ok(answer),
                Err(error) if error.outcome() == Outcome::Unknown => sleep(PAUSE).await,
                _ => break,
            }
        }
        Err(unknown)
    }

    /// Until when the partition remembers an id that came at `began`. `None` if that can't be read in time.
    async fn window_end(&self, command: &TopicCommand, key: Position, began: Time) -> Option<Time> {
        if clock::now() >= self.deadline {
            return None;
        }

        let request = v1::GetRequest { key: command.partition.extra().as_bytes().clone(), ..Default::default() };
        let call = v1::op::Operation::Get(request);
        let operation = operation_from_wire(Some(call.clone())).ok()?;
        let answer = self.ask(key, &call, &operation).await.and_then(Reply::into_wire);
        let Ok(Answered::Get(read)) = answer else { return None };

        let entry = read.entry.map(entry_from_wire).transpose().ok()?;
        let extra = entry.map(Extra::decode).transpose().ok()?.unwrap_or_default();
        Some(began.plus_micros(extra.tuning.dedup_window.millis() * 1_000))
    }
}

fn is_committed(answer: &Answered) -> bool {
    let Answered::Transact(response) = answer else { return false };
    matches!(response.outcome, Some(transact_response::Outcome::Committed(_)))
}
