//! `scan`, `count` and `export` read the current entries, or with `--snapshot` those of one moment.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use bytes::Bytes;
use kv_client::{Client, Count, Keys, Scan, Snapshot, Totals};
use tokio::time::timeout;

use crate::{output::exit::Exit, signals};

/// After a signal, an opening that is under way gets this time, so that its snapshot can be closed.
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

/// Runs a command, on a snapshot if its keys are given. The snapshot is closed however the command ends.
///
/// The command must write by [`Output::part`](crate::output::Output::part), or a slow reader would stop the renewals.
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
