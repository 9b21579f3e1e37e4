//! Tests of a port's memory limit with real connection state and response streams.

use std::{sync::Arc, task::Context, time::Duration};

use bytes::Bytes;

use crate::{
    net::{
        admission::{ConnectionState, Demand, PortMemory, Resource, memory::STALL_TIMEOUT},
        replies::response_stream::{ResponseSender, tests::fill},
    },
    telemetry::metrics::UnreadCounters,
};

const MIB: usize = 1024 * 1024;

fn memory(mib: usize) -> Arc<PortMemory> {
    PortMemory::new(mib * MIB, UnreadCounters::unregistered())
}

#[test]
fn above_the_limit_the_fullest_stream_is_closed_and_its_memory_freed() {
    let memory = memory(16);
    let few = ConnectionState::open(&memory, None);
    let most = ConnectionState::open(&memory, None);
    let (modest_sender, mut messages) = ResponseSender::new(&few);
    let (small, _small) = ResponseSender::new(&most);
    let (large, _large) = ResponseSender::new(&most);
    fill(&modest_sender, 6);
    fill(&small, 2);
    fill(&large, 7);
    assert!(!large.is_closed(), "all is within the bound");
    fill(&modest_sender, 1);
    fill(&small, 2);
    assert!(large.is_closed());
    assert!(!small.is_closed());
    assert!(!modest_sender.is_closed());
    assert!(memory.bytes() < 12 * MIB, "{} bytes", memory.bytes());
    drop((large, _large, small, _small));
    while messages.try_next().is_some() {}
    assert_eq!(memory.bytes(), 0);
}

#[test]
fn the_connection_that_holds_the_most_is_aborted() {
    let memory = memory(16);
    let calls = ConnectionState::open(&memory, None);
    let streams = ConnectionState::open(&memory, None);
    let (sender, _messages) = ResponseSender::new(&streams);
    fill(&sender, 5);
    let mut held: Vec<_> = (0..10).map(|_| calls.call(0).hold(Bytes::from(vec![7; MIB]))).collect();
    let context = Context::from_waker(std::task::Waker::noop());
    assert!(calls.poll_aborted(&context).is_pending());
    // This brings usage to twice the limit, all caused by one connection.
    held.extend((0..20).map(|_| calls.call(0).hold(Bytes::from(vec![7; MIB]))));
    assert!(calls.poll_aborted(&context).is_ready());
    assert!(streams.poll_aborted(&context).is_pending());
    assert!(!sender.is_closed());
    assert_eq!(held[0], vec![7; MIB]);
    drop(held);
    assert!(memory.bytes() < 6 * MIB);
}

#[tokio::test(start_paused = true)]
async fn the_largest_stalled_connection_pays_although_a_reader_holds_more() {
    let memory = memory(16);
    let connections = [7, 5, 3].map(|mib| {
        let connection = ConnectionState::open(&memory, None);
        (connection.call(0).hold(Bytes::from(vec![7; mib * MIB])), connection)
    });
    tokio::time::advance(STALL_TIMEOUT).await;
    connections[0].1.record_sent(1_000);
    // The reply to a ping is no progress.
    connections[1].1.record_sent(17);

    let _newcomer = ConnectionState::open(&memory, None).call(0).hold(Bytes::from(vec![7; 2 * MIB]));
    assert_eq!(connections.map(|(_, connection)| connection.is_aborted()), [false, true, false]);
}

#[tokio::test(start_paused = true)]
async fn many_small_stalled_connections_pay_for_a_reader_or_a_writer() {
    for resource in [Resource::UnsentReplies, Resource::PartialBytes] {
        let memory = memory(8);
        let stalled = |_| ConnectionState::open(&memory, None).charge(Resource::UnsentFeeds, MIB / 32);
        let stalled: Vec<_> = (0..255).map(stalled).collect();
        tokio::time::advance(STALL_TIMEOUT).await;

        let healthy = ConnectionState::open(&memory, None);
        assert!(healthy.admit_unreserved(Demand::Value(MIB)));
        let _message = healthy.charge(resource, MIB);
        assert!(!healthy.is_aborted(), "{resource:?}");
        assert_eq!(stalled.iter().filter(|held| held.connection().is_aborted()).count(), 31);
    }
}

#[tokio::test(start_paused = true)]
async fn a_scan_waits_while_a_client_may_be_reading_from_its_own_buffers() {
    for (accepted_bytes, wait_seconds) in [(0, 3), (2 * MIB, 11), (100 * MIB, 18)] {
        let memory = memory(8);
        let reader = ConnectionState::open(&memory, None);
        let _pages = reader.charge(Resource::UnsentScans, 7 * MIB);
        reader.record_sent(accepted_bytes);

        let began = tokio::time::Instant::now();
        let other = ConnectionState::open(&memory, None);
        drop(other.admit(Demand::Value(MIB)).await.unwrap());
        assert!(began.elapsed() < STALL_TIMEOUT + Duration::from_secs(1), "a get must meet its deadline");
        other.admit(Demand::Scan(2 * MIB)).await.unwrap();
        assert_eq!(began.elapsed().as_secs(), wait_seconds);
    }
}

#[test]
fn readers_with_a_backlog_leave_memory_for_the_next_one() {
    let memory = memory(64);
    let mut held = Vec::new();
    let mut admitted = || {
        let connection = ConnectionState::open(&memory, None);
        let before = held.len();
        while connection.admit_unreserved(Demand::Value(MIB)) {
            held.push(connection.call(0).hold(Bytes::from(vec![0; MIB])));
        }
        held.len() - before
    };
    assert_eq!([(); 7].map(|()| admitted()), [24, 12, 6, 3, 2, 1, 1]);
}

#[test]
fn a_paused_stream_does_not_hold_up_the_gets_of_its_connection() {
    let connection = ConnectionState::open(&memory(16), None);
    let _events = connection.call(0).streaming(false).hold(Bytes::from(vec![0; 12 * MIB]));
    assert!(connection.admit_unreserved(Demand::Value(MIB)));
}

#[tokio::test(start_paused = true)]
async fn reserved_memory_never_closes_a_connection() {
    let memory = memory(8);
    let connection = ConnectionState::open(&memory, None);
    let _events = connection.call(0).streaming(false).hold(Bytes::from(vec![0; 15 * MIB / 2]));
    let _reservation = connection.admit(Demand::Value(MIB)).await.unwrap();
    assert!(!connection.is_aborted());
    assert!(!ConnectionState::open(&memory, None).admit_unreserved(Demand::Value(MIB)));
}
