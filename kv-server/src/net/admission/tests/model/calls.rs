//! The model's stand-in for the gateway and the shards. Each call uses admission in the way that the real one does.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join;
use kv_core::{error::Error, io::Answer, range::KeyRange, scan::PAGE_ENTRIES_MAX, types::UserId};
use kv_proto::limits::DEADLINE_MAX;
use tokio::time::{Instant, sleep};

use super::{
    MIB,
    link::{Link, Reader},
};
use crate::{
    net::{
        admission::{
            ConnectionState, Demand, OpenCall, PortMemory, ScanMemory, TopicMemory, ledger::Ledger, tests::watch_data,
        },
        replies::mailbox::{Backlog, MailboxItem, WatchLimits},
    },
    telemetry::metrics::{Metrics, UnreadCounters},
};

const FIRST_PAGE_ENTRIES: usize = 128;

/// A call, with the size in bytes of each value that it reads.
#[derive(Clone, Copy, Debug)]
pub(super) enum Call {
    Get(usize),
    Scan { entries: usize, bytes: usize, is_snapshot: bool },
    Claim(usize),
    Watch(usize),
    Subscription(usize),
}

pub(super) struct Node {
    pub(super) memory: Arc<PortMemory>,
    watches: WatchLimits,
}

async fn read_from_shard(bytes: usize) -> Result<((), usize), Error> {
    sleep(Duration::from_millis(1)).await;
    Ok(((), bytes))
}

fn zeros(bytes: usize) -> Bytes {
    static ZEROS: [u8; MIB] = [0; MIB];
    Bytes::from_static(&ZEROS[..bytes])
}

impl Node {
    pub(super) fn new(limit_bytes: usize) -> Self {
        let memory = PortMemory::new(limit_bytes, UnreadCounters::unregistered());
        Self { memory, watches: WatchLimits::new(1_000, &Metrics::new()) }
    }

    pub(super) fn connect(&self) -> Arc<ConnectionState> {
        ConnectionState::open(&self.memory, None)
    }

    /// Describes what the connections hold, if anything.
    pub(super) fn held(&self) -> Option<String> {
        Some(format!("{:?}", self.memory.ledger)).filter(|held| *held != format!("{:?}", Ledger::default()))
    }

    /// Runs `call` until `reader` has read its whole response.
    pub(super) async fn run(&self, link: &Link, call: Call, reader: &Reader) -> Result<(), Error> {
        let connection = &link.connection;
        let open = connection.call(0);
        if !matches!(call, Call::Get(_)) {
            let is_watch = matches!(call, Call::Watch(_));
            open.keep(connection.admit(Demand::Stream { is_watch, is_proxied: false }).await?);
        }

        match call {
            Call::Get(bytes) => {
                read_from_shard(bytes).await?;
                if !connection.admit_unreserved(Demand::Value(bytes)) {
                    let _reservation = connection.admit(Demand::Value(bytes)).await?;
                    read_from_shard(bytes).await?;
                }
                link.send(open.hold(zeros(bytes)), reader).await;
            }
            Call::Claim(bytes) => {
                let memory = TopicMemory::open(connection, Some(2 * MIB), DEADLINE_MAX).await?;
                memory.read(Instant::now() + DEADLINE_MAX, || read_from_shard(bytes)).await?;
                drop(memory);
                link.send(open.streaming(false).hold(zeros(bytes)), reader).await;
            }
            Call::Subscription(bytes) => {
                let memory = TopicMemory::open(connection, None, DEADLINE_MAX).await?;
                for _message_and_predecessor in 0..2 {
                    memory.read(Instant::now(), || read_from_shard(bytes)).await?;
                }
                memory.release_reservation();
                link.send(open.streaming(false).hold(zeros(bytes)), reader).await;
            }
            Call::Watch(bytes) => {
                let _event = self.await_event(connection, bytes).await?;
                link.send(open.streaming(false).hold(zeros(bytes)), reader).await;
            }
            Call::Scan { entries, bytes, is_snapshot } => {
                let _snapshot = if is_snapshot { connection.admit(Demand::Snapshot).await.ok() } else { None };
                scan(link, &open.streaming(true), entries, bytes, reader).await?;
            }
        }
        Ok(())
    }

    async fn await_event(&self, connection: &Arc<ConnectionState>, bytes: usize) -> Result<MailboxItem, Error> {
        let mailbox = self.watches.admit(UserId::NOBODY, KeyRange::default(), false, Backlog::new(connection), 1)?;
        let mut poll = watch_data::poll(&mailbox);
        loop {
            read_from_shard(bytes).await?;
            poll.answer(Ok(Answer::Changes(Some(watch_data::change(bytes)))));
            match mailbox.take().unwrap() {
                MailboxItem::Retry(deferred) => poll = deferred.until_reserved().await,
                event => return Ok(event),
            }
        }
    }
}

/// Sends a scan's pages. Like the HTTP/2 library, it asks for the next page while the previous one is being sent.
async fn scan(link: &Link, call: &OpenCall, mut entries: usize, bytes: usize, reader: &Reader) -> Result<(), Error> {
    let mut memory = ScanMemory::new(&link.connection);
    let mut page_entries = FIRST_PAGE_ENTRIES;
    let mut surplus_bytes = 0;
    let mut previous = Bytes::new();

    while entries > 0 {
        let count = page_entries.min(entries).min(MIB / bytes);
        let page_bytes = count * bytes;
        // The shards return more than the page needs, and the surplus stays buffered.
        let buffered_bytes = (page_bytes * 2 / 3).min((entries - count) * bytes);
        let fetched_bytes = (page_bytes + buffered_bytes).saturating_sub(surplus_bytes);
        let next = async {
            loop {
                memory.fetch(read_from_shard(fetched_bytes)).await?;
                memory.page_charge().set(fetched_bytes);
                match memory.finish_round(fetched_bytes, page_bytes, count == entries) {
                    Ok(()) => return Ok::<_, Error>(call.hold(zeros(page_bytes))),
                    Err(demand) => memory.wait_to_restart(demand).await?,
                }
            }
        };
        previous = join(next, link.send(previous, reader)).await.0?;
        surplus_bytes = surplus_bytes + fetched_bytes - page_bytes;
        entries -= count;
        page_entries = PAGE_ENTRIES_MAX;
    }
    link.send(previous, reader).await;
    Ok(())
}
