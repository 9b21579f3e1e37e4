//! A randomized test in which clients chat through three servers, while the clients stall and reconnect, the store
//! fails, and memory is scarce.
//!
//! Every client's transcript must equal the topic, and the topic must contain each published message exactly once, at
//! the acknowledged offset. `KV_SOCKET_SEEDS` sets the number of runs.

use std::collections::BTreeMap;

use fastrand::Rng;
use kv_client::{
    ErrorKind,
    testing::Failure,
    topics::{Received, Start},
};
use serde_json::Value;

use super::{
    client::{Socket, UPGRADE, summarize, text},
    support::{ADA, MOMENT, TestServer, issue, paused},
};

const STEPS: usize = 600;

/// A simulated chat client that follows the protocol's rules for resuming subscriptions and retrying publishes.
#[derive(Default)]
struct Member {
    ticket: String,
    socket: Option<Socket>,
    position: String,
    transcript: Vec<String>,
    /// The iteration of the test's main loop at which this client stops stalling. Until then, the client does nothing.
    stalled_until: usize,
    /// The sequence number of the publish for which this client is still awaiting an acknowledgement, if any.
    unconfirmed: Option<usize>,
    /// The topic offset of each of this client's acknowledged publishes, keyed by the publish's sequence number.
    confirmed: BTreeMap<usize, usize>,
    duplicates: usize,
    /// Whether to inject a deliberate bug, in which the client retries a publish with a different deduplication id than
    /// it first used.
    changes_ids: bool,
}

impl Member {
    async fn reconnect(&mut self, server: &TestServer) {
        self.socket = None;
        let mut socket = server.dial().await;
        if socket.http(&format!("{UPGRADE}\r\n")).await.starts_with("HTTP/1.1 503") {
            return;
        }
        socket.send(&format!(r#"hello {{"ticket":"{}"}}"#, self.ticket)).await;
        socket.send(&format!(r#"subscribe {{"topic":"room.7","from":"{}"}}"#, self.position)).await;
        self.socket = Some(socket);
        self.publish(true).await;
    }

    async fn publish(&mut self, is_resend: bool) {
        let (Some(socket), Some(number)) = (&mut self.socket, self.unconfirmed) else { return };
        let value = value_of(number);
        let id = if is_resend && self.changes_ids { STEPS + number } else { number };
        let call = format!(r#"publish {{"topic":"room.7","id":"{id}","value":"{value}","resend":{is_resend}}}"#);
        socket.send(&call).await;
    }

    /// Processes up to `events` of the received subscription events, and then all received responses. Drops the socket
    /// if any response is an error.
    async fn read(&mut self, events: usize) {
        let Some(mut socket) = self.socket.take() else { return };
        socket.listen(100 * MOMENT).await;
        for event in socket.events.drain(..events.min(socket.events.len())) {
            if event["event"] != "trouble" {
                assert_eq!(event["offset"], self.transcript.len().to_string(), "{:.300}", event.to_string());
                self.transcript.push(text(&event["value"]).to_owned());
                self.position = text(&event["position"]).to_owned();
            }
        }

        if socket.answers.drain(..).all(|answer| self.accept(&answer)) && socket.close_code.is_none() {
            self.socket = Some(socket);
        }
    }

    fn accept(&mut self, answer: &Value) -> bool {
        if let Some(offset) = answer["result"]["offset"].as_str() {
            self.confirmed.insert(self.unconfirmed.take().unwrap(), offset.parse().unwrap());
            self.duplicates += usize::from(answer["result"]["duplicate"] == true);
        }
        let verdict = summarize(answer);
        assert!(["ok", "Unavailable", "Overloaded"].contains(&verdict.trim_end_matches(" Unknown")), "{answer}");
        verdict == "ok"
    }
}

/// Returns the message value for the publish with the given sequence number. The sizes vary. The largest values don't
/// fit in one batch of WebSocket notifications, and a few of them fill a connection's buffer.
fn value_of(number: usize) -> String {
    number.to_string() + &" ".repeat([0, 0, 0, 100, 100, 3_000, 17_000][number % 7])
}

async fn chat(servers: &[TestServer], members: &mut [Member], random: &mut Rng) {
    let failure = Failure::new(ErrorKind::Unavailable);
    for step in 0..STEPS {
        let server = &servers[random.usize(..servers.len())];
        let member = &mut members[random.usize(..members.len())];
        match random.u8(..40) {
            0 => server.kv.fail(failure.clone().gets().times(random.u32(1..5))),
            1 => server.kv.fail(failure.clone().transactions()),
            2 => server.kv.fail(failure.clone().transactions().after_the_fact()),
            _ if step < member.stalled_until => {}
            3 => member.stalled_until = step + random.usize(..250),
            4..7 => member.reconnect(server).await,
            _ if member.socket.is_none() => member.reconnect(server).await,
            7..35 if member.unconfirmed.is_none() => {
                member.unconfirmed = Some(step);
                member.publish(false).await;
            }
            _ => member.read(random.usize(..12)).await,
        }
    }

    servers[0].kv.heal();
    for _ in 0..50 {
        for member in &mut *members {
            if member.socket.is_none() {
                member.reconnect(&servers[random.usize(..servers.len())]).await;
            }
            member.read(usize::MAX).await;
        }
    }
}

async fn check(server: &TestServer, members: &[Member]) {
    let mut subscriber = server.room.subscribe().from(Start::Oldest).await.unwrap();
    let mut topic = Vec::new();
    for _ in 0..server.room.describe().await.unwrap().messages() {
        let Some(Ok(Received::Message(message))) = subscriber.next().await else { panic!("a message is missing") };
        topic.push(message.text().unwrap().to_owned());
    }

    for member in members {
        assert_eq!(member.unconfirmed, None);
        assert!(member.transcript == topic, "{} of {} messages", member.transcript.len(), topic.len());
        for (number, offset) in &member.confirmed {
            assert!(topic[*offset] == value_of(*number), "publish {number} is not at {offset}");
        }
    }
    let published: usize = members.iter().map(|member| member.confirmed.len()).sum();
    assert_eq!(topic.len(), published, "each publish is stored once");
}

#[test]
#[ignore = "slow"]
fn every_transcript_equals_the_topic() {
    let mut duplicates = 0;
    let mut catch_ups = 0;
    let mut refusals = 0;
    for seed in 0..std::env::var("KV_SOCKET_SEEDS").map_or(3, |seeds| seeds.parse().unwrap()) {
        println!("seed {seed}");
        paused(async {
            let roomy = TestServer::with_room().await;
            let small = roomy.another_server(|limits| limits.memory_bytes = 128 << 10).await;
            let tiny = roomy.another_server(|limits| limits.memory_bytes = 48 << 10).await;
            let mut members = Vec::new();
            for user in ["a", "b", "c", "d", "e", "f"] {
                let ticket = issue(&roomy.client, &ADA.replace("ada", user)).await;
                members.push(Member { ticket, position: "start".to_owned(), ..Member::default() });
            }

            let servers = [roomy, small, tiny];
            chat(&servers, &mut members, &mut Rng::with_seed(seed)).await;
            check(&servers[0], &members).await;

            duplicates += members.iter().map(|member| member.duplicates).sum::<usize>();
            catch_ups += servers[2].statistics().await.catch_ups;
            refusals += servers[2].statistics().await.refusals;
        });
    }

    // The runs prove little unless they exercise the difficult code paths.
    println!("{duplicates} duplicates, {catch_ups} catch-ups, {refusals} refusals");
    assert!(duplicates > 0);
    assert!(catch_ups > 0);
    assert!(refusals > 0);
}

#[test]
#[should_panic = "each publish is stored once"]
fn the_check_fails_without_deduplication() {
    paused(async {
        let servers = [TestServer::with_room().await];
        let ticket = issue(&servers[0].client, ADA).await;
        let mut members = [Member { ticket, position: "start".to_owned(), changes_ids: true, ..Member::default() }];
        chat(&servers, &mut members, &mut Rng::with_seed(0)).await;
        check(&servers[0], &members).await;
    });
}
