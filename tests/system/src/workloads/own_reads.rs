//! Reads that one specific node must serve from its own replicas. They are recorded in the history like any other
//! client's reads.
//!
//! kv-client would send a read to any suitable node, but a node whose files were corrupted has to show that it holds
//! the same data as the others.

use std::time::Duration;

use kv_core::{
    error::{ErrorKind, Outcome},
    types::Revision,
};
use kv_judge::history::{Answer, Call, Consistency, Name, ObservedEntry, recorder::Recorder};
use kv_proto::{
    HERE_ONLY,
    v1::{self, kv_client::KvClient},
};
use tonic::{Request, metadata::MetadataValue, transport::Channel};

use super::caller::{micros, value};

/// Maximum staleness allowed for the bounded reads.
const AGE_MAX: Duration = Duration::from_millis(500);
/// Timeout for each read.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads each of `keys` from the local replicas of the node behind `channel`, and records the reads as client `number`.
/// Returns the keys that couldn't be read, each with its error message.
pub async fn read_at(channel: Channel, recorder: &Recorder, number: u64, keys: &[String]) -> Vec<(String, String)> {
    let mut client = KvClient::new(channel);

    let mut unanswered = Vec::new();
    for key in keys {
        let mut request = Request::new(v1::GetRequest {
            key: key.clone().into(),
            consistency: v1::Consistency::Bounded.into(),
            age_ms_max: u64::try_from(AGE_MAX.as_millis()).unwrap_or(u64::MAX),
        });
        request.set_timeout(READ_TIMEOUT);
        // Without this header, the node may forward the read to a more suitable node.
        request.metadata_mut().insert(HERE_ONLY, MetadataValue::from(0_u64));

        let call = Call::Get { key: Name::of(key.as_bytes()), consistency: Consistency::Bounded(micros(AGE_MAX)) };
        let recorded = recorder.invoke(number, &call);
        let answer = match client.get(request).await {
            Ok(response) => read(&response.into_inner()),
            Err(status) => {
                unanswered.push((key.clone(), status.message().to_owned()));
                // Reads have no side effects, so the error kind doesn't matter to the checkers.
                Answer::Failed { kind: ErrorKind::Internal, outcome: Outcome::NotApplied, current: None }
            }
        };
        recorder.complete(recorded, &answer, &[]);
    }
    unanswered
}

fn read(response: &v1::GetResponse) -> Answer {
    let entry = response.entry.as_ref();
    Answer::Read {
        entry: entry.map(|entry| ObservedEntry { revision: Revision(entry.revision), value: value(&entry.value) }),
        at: Some(Revision(response.revision)),
        age_micros: response.age_ms.map_or(u64::MAX, |age| age.saturating_mul(1_000)),
    }
}
