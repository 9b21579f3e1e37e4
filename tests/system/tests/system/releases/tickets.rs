//! Checks the WebSocket tickets issued by release 0.1.4 and later (see `tests/system/releases/tickets`). The current
//! WebSocket server must grant exactly the permissions they were issued with.

use std::{fs, net::Ipv4Addr, path::Path};

use kv_client::Client;
use kv_server::sockets::{Limits, Service};
use kv_tests::harness::until;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
    task::LocalSet,
};

use super::data::WAIT;

const UPGRADE: &str = "GET / HTTP/1.1\r\nHost: kv\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Protocol: kv.v1\r\n\r\n";

// Values for the first two bytes of a WebSocket frame header.
const FINAL_TEXT: u8 = 0x81;
const MASKED: u8 = 0x80;
const LENGTH_FOLLOWS: u8 = 126;

pub(super) async fn check_tickets(client: &Client, folder: &Path) {
    let entries = client.scan_prefix("tickets/").await.unwrap();
    let lifetimes = entries.iter().filter_map(|entry| entry.ttl);
    assert_eq!(Vec::from_iter(lifetimes.map(|left| (left.as_secs_f64() / 86_400.0).round() as u64)), [300]);

    LocalSet::new().run_until(check_rights(client, folder)).await;
}

async fn check_rights(client: &Client, folder: &Path) {
    let service = Service::start(client.clone(), Limits::default(), &[]).unwrap();
    let (_, hello) = authenticate(&service, &folder.join("revoked.ticket")).await;
    assert_eq!(outcome(&hello), "Denied");

    let (mut backend, hello) = authenticate(&service, &folder.join("backend.ticket")).await;
    assert_eq!(hello["result"]["user"], "backend", "{hello}");
    let created = backend.call("create_topic", json!({"topic": "room.7", "timeout": "60s"})).await.unwrap();
    assert_eq!(outcome(&created), "ok", "{created}");

    let (mut ada, hello) = authenticate(&service, &folder.join("ada.ticket")).await;
    assert_eq!(hello["result"]["user"], "ada", "{hello}");
    let calls = [
        ("get", json!({"key": "key-1"}), "ok"),
        ("get", json!({"key": "profile/ada/name"}), "Denied"),
        ("put", json!({"key": "profile/ada/name", "value": "Ada"}), "ok"),
        ("put", json!({"key": "key-1", "value": "Ada"}), "Denied"),
        ("publish", json!({"topic": "room.7", "value": "hello"}), "ok"),
        ("publish", json!({"topic": "room.8", "value": "hello"}), "Denied"),
        ("history", json!({"topic": "room.7"}), "ok"),
        ("history", json!({"topic": "jobs"}), "Denied"),
    ];
    check_outcomes(&mut ada, calls).await;
}

/// Checks that the WebSocket ticket of the fixture's user `ada` grants access to the individual keys that it names, and
/// to no similar keys. Only the fixtures from release 0.1.5 and later have per-key permissions.
pub(super) async fn check_single_keys(client: &Client, folder: &Path) {
    let calls = [
        ("get", json!({"key": "score/7"}), "ok"),
        ("get", json!({"key": "score/71"}), "Denied"),
        ("get", json!({"key": "seat/7"}), "Denied"),
        ("put", json!({"key": "seat/7", "value": "Ada"}), "ok"),
        ("put", json!({"key": "seat/71", "value": "Ada"}), "Denied"),
        ("put", json!({"key": "score/7", "value": "Ada"}), "Denied"),
    ];
    let check = async {
        let service = Service::start(client.clone(), Limits::default(), &[]).unwrap();
        let (mut ada, _) = authenticate(&service, &folder.join("ada.ticket")).await;
        check_outcomes(&mut ada, calls).await;
    };
    LocalSet::new().run_until(check).await;
}

async fn check_outcomes(socket: &mut Socket, calls: impl IntoIterator<Item = (&str, Value, &str)>) {
    for (method, mut params, expected) in calls {
        params["timeout"] = "60s".into();
        let answer = socket.call(method, params).await.unwrap();
        assert_eq!(outcome(&answer), expected, "{method}: {answer}");
    }
}

/// Opens a WebSocket and authenticates with the ticket in `file`, retrying if the server's short handshake timeout
/// expires. Returns the socket and the server's response.
async fn authenticate(service: &Service, file: &Path) -> (Socket, Value) {
    let ticket = fs::read_to_string(file).unwrap();
    let attempt = async || {
        let mut socket = Socket::open(service).await.ok_or(Value::Null)?;
        let hello = socket.call("hello", json!({"ticket": ticket.trim()})).await.ok_or(Value::Null)?;
        if matches!(outcome(&hello), "ok" | "Denied") { Ok((socket, hello)) } else { Err(hello) }
    };
    until(WAIT, attempt).await.expect("the server judges the ticket")
}

/// Returns the error kind of a JSON-RPC response, or `ok` if it succeeded.
fn outcome(answer: &Value) -> &str {
    answer.get("error").map_or("ok", |error| error["data"]["kind"].as_str().unwrap())
}

/// A minimal WebSocket client that only supports small messages. Its methods return `None` once the server has closed
/// the connection.
struct Socket(DuplexStream);

impl Socket {
    async fn open(service: &Service) -> Option<Self> {
        let (mut near, far) = duplex(4_096);
        service.accept(far, (Ipv4Addr::LOCALHOST, 0).into()).await;
        near.write_all(UPGRADE.as_bytes()).await.ok()?;

        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            response.push(near.read_u8().await.ok()?);
        }
        response.starts_with(b"HTTP/1.1 101").then_some(Self(near))
    }

    async fn call(&mut self, method: &str, params: Value) -> Option<Value> {
        let request = json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).to_string();

        // Pad the request so that it always uses the 16-bit length encoding. An all-zero mask leaves the payload
        // unchanged.
        let request = format!("{request:255}");
        let [high, low] = u16::try_from(request.len()).unwrap().to_be_bytes();
        self.0.write_all(&[FINAL_TEXT, MASKED | LENGTH_FOLLOWS, high, low, 0, 0, 0, 0]).await.ok()?;
        self.0.write_all(request.as_bytes()).await.ok()?;

        loop {
            let message = self.next_message().await?;
            if message["id"] == 1 {
                return Some(message);
            }
        }
    }

    async fn next_message(&mut self) -> Option<Value> {
        loop {
            let kind = self.0.read_u8().await.ok()?;
            let length = match self.0.read_u8().await.ok()? {
                LENGTH_FOLLOWS => self.0.read_u16().await.ok()?,
                length => length.into(),
            };

            let mut payload = vec![0; length.into()];
            self.0.read_exact(&mut payload).await.ok()?;
            if kind == FINAL_TEXT {
                return Some(serde_json::from_slice(&payload).unwrap());
            }
        }
    }
}
