//! The data source of `scan`, `count` and `export`: the live cluster or a consistent snapshot.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use bytes::Bytes;
use kv_client::{Client, Count, Keys, Scan, Snapshot, Totals};
use tokio::time::timeout;

use crate::{output::exit::Exit, signals};

/// How long to wait after a signal for a snapshot that is still being opened, so that it can be closed cleanly.
const OPENING_WAIT: Duration = Duration::from_secs(2);

pub(super) enum Source {
    Current(Client),
    Snapshot(Snapshot),
}

impl Source {
    pub(super) fn scan(&self, keys: Keys) -> Scan {
        match self {
            Self::Current(client) => client.scan(keys),
            Self::Snapshot(snapshot) => snapshot.scan(keys),
        }
    }

    pub(super) fn count<'a>(&self, keys: Keys) -> Count<'a> {
        match self {
            Self::Current(client) => client.count(keys),
            Self::Snapshot(snapshot) => snapshot.count(keys),
        }
    }

    pub(super) fn count_by<'a>(&self, prefix: &[u8], separator: &[u8]) -> Count<'a, BTreeMap<Bytes, Totals>> {
        match self {
            Self::Current(client) => client.count_by(prefix, separator),
            Self::Snapshot(snapshot) => snapshot.count_by(prefix, separator),
        }
    }
}

/// Runs `command` against a snapshot of the key range `snapshot_of`, or against the live cluster if `snapshot_of` is
/// `None`. The snapshot is closed no matter how the command ends.
///
/// The command must print through [`Output::write_chunk`](crate::output::Output::write_chunk) or
/// [`Records`](crate::output::records::Records). With a blocking write, a slow consumer of the output would keep the
/// snapshot from being renewed.
pub(super) async fn read(
    client: Client,
    snapshot_of: Option<Keys>,
    command: impl AsyncFnOnce(Source) -> Result<(), Exit>,
) -> Result<(), Exit> {
    let Some(keys) = snapshot_of else { return command(Source::Current(client)).await };
    let stopped = |code| Exit::Status(code, Some("interrupted, so the output is incomplete".to_owned()));
    let mut signal = pin!(signals::exit_code());

    let mut opening = client.snapshot(keys).into_future();
    let snapshot = tokio::select! {
        biased;
        code = &mut signal => {
            if let Ok(Ok(snapshot)) = timeout(OPENING_WAIT, opening).await {
                let _or_it_expires = snapshot.close().await;
            }
            return Err(stopped(code));
        }
        opened = &mut opening => opened?,
    };

    let ended = tokio::select! {
        ended = command(Source::Snapshot(snapshot.clone())) => ended,
        code = signal => Err(stopped(code)),
    };
    let _or_it_expires = snapshot.close().await;
    ended
}
