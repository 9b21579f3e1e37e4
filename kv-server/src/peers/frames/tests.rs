//! Tests both sides of a framed connection over an in-memory pipe, with a paused clock that only advances when all
//! tasks are idle.

use futures_util::stream;
use kv_proto::v1::envelope::Content;
use tokio::{
    io::{DuplexStream, duplex},
    time::sleep,
};
use tonic::Code;

use super::*;
use crate::{
    net::admission::{ConnectionState, PortMemory, UNREAD_BYTES_MAX},
    telemetry::metrics::UnreadCounters,
};

fn batch(messages: u64) -> v1::Envelope {
    let messages = (0..messages).map(|shard| v1::PeerMessage { shard, body: None, cut_keys: None }).collect();
    v1::Envelope { content: Some(Content::Batch(v1::PeerBatch { messages, start: 7 })) }
}

fn state() -> Arc<ConnectionState> {
    ConnectionState::open(&PortMemory::new(UNREAD_BYTES_MAX, UnreadCounters::unregistered()), None)
}

/// Returns both sides of a connection that completed its handshake over an in-memory pipe with a capacity of
/// `pipe_bytes`.
async fn pair(
    pipe_bytes: usize,
    pings: PingFrequency,
) -> (OutboundConnection<DuplexStream>, InboundConnection<DuplexStream>) {
    let (one, other) = duplex(pipe_bytes);
    let callee = async {
        let mut receiving = InboundConnection::open(other, state()).await.unwrap();
        assert_eq!(receiving.next().await.unwrap(), Some(batch(1)));
        receiving.answer(&batch(2)).await.unwrap();
        receiving
    };
    let hello = batch(1);
    let (handshake, receiving) = tokio::join!(OutboundConnection::handshake(one, pings, &hello), callee);
    let (sending, answer) = handshake.unwrap();
    assert_eq!(answer, Some(batch(2)));
    (sending, receiving)
}

/// Returns an inbound connection that was sent the preface followed by `bytes`, along with the sender's end of the
/// pipe.
async fn receiver_after(bytes: &[u8]) -> (InboundConnection<DuplexStream>, DuplexStream) {
    let (mut one, other) = duplex(1 << 20);
    one.write_all(&[PREFACE, bytes].concat()).await.unwrap();
    (InboundConnection::open(other, state()).await.unwrap(), one)
}

#[tokio::test(start_paused = true)]
async fn envelopes_arrive_intact_and_in_order_however_the_bytes_are_split() {
    for pipe_bytes in [1, 3, 5, 4_096, 1 << 20] {
        let (sending, mut receiving) = pair(pipe_bytes, PingFrequency::Frequent).await;
        let sent = [0, 1, 5_000, 2].map(batch);
        let receive = async {
            for envelope in &sent {
                assert_eq!(receiving.next().await.unwrap().as_ref(), Some(envelope));
            }
            assert_eq!(receiving.next().await.unwrap(), None);
        };
        assert_eq!(tokio::join!(sending.send(stream::iter(sent.clone())), receive).0.unwrap(), None);
        assert_eq!(receiving.state.held(Resource::PartialBytes), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_stays_open() {
    for pings in [PingFrequency::Frequent, PingFrequency::Rare] {
        let (sending, mut receiving) = pair(64, pings).await;
        tokio::select! {
            ended = sending.send(stream::pending()) => panic!("{ended:?}"),
            heard = receiving.next() => panic!("{heard:?}"),
            () = sleep(Duration::from_mins(10)) => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_sender_times_out_on_a_dead_link_even_if_it_can_still_write() {
    for (pings, pipe_bytes, secs) in
        [(PingFrequency::Frequent, 8, 3), (PingFrequency::Frequent, 1 << 20, 3), (PingFrequency::Rare, 8, 15)]
    {
        let (sending, _never_read) = pair(pipe_bytes, pings).await;
        let began = Instant::now();
        let ended = sending.send(stream::iter([batch(100)]).chain(stream::pending())).await;
        assert_eq!((ended.unwrap_err().code(), began.elapsed().as_secs()), (Code::DeadlineExceeded, secs));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stall_of_both_ends_does_not_trigger_the_keepalive_timeout() {
    let (sending, mut receiving) = pair(64, PingFrequency::Frequent).await;
    let stall = async {
        sleep(Duration::from_secs(1)).await;
        tokio::time::advance(Duration::from_mins(1)).await;
        sleep(Duration::from_mins(1)).await;
    };
    tokio::select! {
        ended = sending.send(stream::pending()) => panic!("{ended:?}"),
        heard = receiving.next() => panic!("{heard:?}"),
        () = stall => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_partial_frame_counts_as_memory_until_the_receiver_times_out() {
    let (mut receiving, _open) = receiver_after(&[&100_000_u32.to_be_bytes()[..], &[0; 60_000]].concat()).await;
    let state = Arc::clone(&receiving.state);
    let began = Instant::now();
    assert_eq!(receiving.next().await.unwrap_err().code(), Code::DeadlineExceeded);
    assert_eq!((began.elapsed().as_secs(), state.held(Resource::PartialBytes)), (20, 60_000));
    drop(receiving);
    assert_eq!(state.held(Resource::PartialBytes), 0);
}

#[tokio::test(start_paused = true)]
async fn invalid_frames_are_rejected() {
    let too_long = (PEER_MESSAGE_BYTES_MAX as u32 + 1).to_be_bytes();
    let framed = |envelope: v1::Envelope| {
        [(envelope.encoded_len() as u32).to_be_bytes().into(), envelope.encode_to_vec()].concat()
    };
    for (bytes, code) in [
        (&too_long[..], Code::OutOfRange),
        (&[0, 0, 0, 1, 0xff], Code::InvalidArgument),
        (&framed(batch(100_000)), Code::ResourceExhausted),
        // An empty frame before the handshake.
        (&[0; 4], Code::ResourceExhausted),
    ] {
        assert_eq!(receiver_after(bytes).await.0.next().await.unwrap_err().code(), code);
    }
    let zeros = |frames| vec![0; LENGTH_BYTES * frames];
    let bytes = [framed(batch(1)), zeros(EMPTY_FRAMES_MAX), framed(batch(2)), zeros(EMPTY_FRAMES_MAX + 1)].concat();
    let (mut receiving, _open) = receiver_after(&bytes).await;
    assert_eq!([receiving.next().await.unwrap(), receiving.next().await.unwrap()], [Some(batch(1)), Some(batch(2))]);
    assert_eq!(receiving.next().await.unwrap_err().code(), Code::ResourceExhausted);
    let (mut one, other) = duplex(64);
    one.write_all(b"kv frames 2\n").await.unwrap();
    assert!(InboundConnection::open(other, state()).await.is_err_and(|status| status.code() == Code::InvalidArgument));
}
