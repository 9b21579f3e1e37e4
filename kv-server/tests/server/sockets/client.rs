//! A WebSocket test client that shares no code with the server. It reads from the socket only on demand, so a test can
//! simulate a stalled client.

use std::{collections::VecDeque, ops::Range, time::Duration};

use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{Instant, timeout, timeout_at},
};

use crate::tls::support::{Stream, TIMEOUT};

// The first byte of each frame type: the FIN bit and the opcode.
pub(super) const TEXT: u8 = 0x81;
pub(super) const BINARY: u8 = 0x82;
pub(super) const CLOSE: u8 = 0x88;
pub(super) const PING: u8 = 0x89;
pub(super) const PONG: u8 = 0x8a;
const FINAL: u8 = 0x80;

/// The WebSocket close code that browsers report when a connection ends without a close frame.
pub(super) const DROPPED: u16 = 1006;

pub(super) const ORIGIN: &str = "https://app.example";
/// A WebSocket upgrade request with the example key from RFC 6455. The final empty line is omitted, so that tests can
/// append headers.
pub(super) const UPGRADE: &str = "GET / HTTP/1.1\r\nHost: kv\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Protocol: kv.v1\r\n";

pub(super) struct Socket {
    io: Box<dyn Stream>,
    unparsed: Vec<u8>,
    fragments: Vec<u8>,
    /// The id of the most recent call. If that call opened a stream, this is also the stream's id.
    pub(super) last_id: u64,
    pub(super) answers: VecDeque<Value>,
    /// The watch and subscription events that the test has not consumed yet, except `progress` events. Each has an
    /// added `stream` field with the id of the stream that it came from.
    pub(super) events: VecDeque<Value>,
    /// The method names of all JSON-RPC notifications received so far.
    pub(super) notifications: Vec<String>,
    pub(super) pongs: Vec<Vec<u8>>,
    pub(super) longest_message_bytes: usize,
    pub(super) close_code: Option<u16>,
}

impl Socket {
    /// Wraps a connection that has not been upgraded to a WebSocket yet.
    pub(super) fn new(io: Box<dyn Stream>) -> Self {
        Self {
            io,
            unparsed: Vec::new(),
            fragments: Vec::new(),
            last_id: 0,
            answers: VecDeque::new(),
            events: VecDeque::new(),
            notifications: Vec::new(),
            pongs: Vec::new(),
            longest_message_bytes: 0,
            close_code: None,
        }
    }

    /// Performs the WebSocket upgrade, appending `headers` to the request. Panics unless the server accepts it.
    pub(super) async fn upgrade(mut self, headers: &str) -> Self {
        let response = self.http(&format!("{UPGRADE}{headers}\r\n")).await;
        assert!(response.starts_with("HTTP/1.1 101"), "{response}");
        self
    }

    /// Sends a raw HTTP request and returns the response's status line and headers, or `no response` if the connection
    /// closes or times out first.
    pub(super) async fn http(&mut self, request: &str) -> String {
        self.write(request.as_bytes()).await;
        loop {
            if let Some(end) = self.unparsed.windows(4).position(|bytes| bytes == b"\r\n\r\n") {
                return String::from_utf8(self.unparsed.drain(..end + 4).collect()).unwrap();
            }
            let read = timeout(TIMEOUT, self.io.read_buf(&mut self.unparsed)).await;
            let Ok(Ok(1..)) = read else { return "no response".to_owned() };
        }
    }

    pub(super) async fn write(&mut self, bytes: &[u8]) {
        // Ignore write errors: the next read shows whether the server closed the connection, and why.
        let _ = timeout(TIMEOUT, self.io.write_all(bytes)).await.expect("the server reads");
        let _ = self.io.flush().await;
    }

    /// Sends a call such as `get {"key":"a"}` with the next request id, without waiting for the response.
    pub(super) async fn send(&mut self, call: &str) {
        self.last_id += 1;
        self.write(&frame(TEXT, request(self.last_id, call).as_bytes())).await;
    }

    /// Sends a call and returns the whole JSON-RPC response, whether it is a result or an error.
    pub(super) async fn ask(&mut self, call: &str) -> Value {
        self.send(call).await;
        let answer = self.answer().await;
        assert_eq!(answer["id"], self.last_id, "{call:.200}: {answer}");
        answer
    }

    /// Sends a call, asserts that it succeeded, and returns its result.
    pub(super) async fn call(&mut self, call: &str) -> Value {
        let mut answer = self.ask(call).await;
        assert_eq!(summarize(&answer), "ok", "{call:.200}: {answer}");
        answer["result"].take()
    }

    /// Runs a test script with one `CALL -> EXPECTED` per line. `EXPECTED` is either a JSON pattern for the call's
    /// result, or a summary of the response as returned by [`summarize`].
    pub(super) async fn script(&mut self, script: &str) {
        for line in lines(script) {
            let (call, expected) = line.split_once(" -> ").unwrap();
            let answer = self.ask(call).await;
            match serde_json::from_str(expected) {
                Ok(pattern) => {
                    let fits = answer.get("result").is_some_and(|result| matches(result, &pattern));
                    assert!(fits, "{line:.300}: {answer}");
                }
                Err(_) => assert_eq!(summarize(&answer), expected, "{call:.200}: {answer}"),
            }
        }
    }

    pub(super) async fn hello(&mut self, ticket: &str) -> String {
        summarize(&self.ask(&format!(r#"hello {{"ticket":"{ticket}"}}"#)).await)
    }

    /// Subscribes to `topic`, and returns the position at which the subscription starts.
    pub(super) async fn subscribe(&mut self, topic: &str, from: &str) -> String {
        let result = self.call(&format!(r#"subscribe {{"topic":"{topic}","from":"{from}"}}"#)).await;
        text(&result["position"]).to_owned()
    }

    pub(super) async fn answer(&mut self) -> Value {
        self.read_until(TIMEOUT, |socket| !socket.answers.is_empty()).await;
        self.answers.pop_front().unwrap_or_else(|| panic!("no answer; close code {:?}", self.close_code))
    }

    pub(super) async fn event(&mut self) -> Value {
        self.read_until(TIMEOUT, |socket| !socket.events.is_empty()).await;
        self.events.pop_front().unwrap_or_else(|| panic!("no event; close code {:?}", self.close_code))
    }

    /// Asserts that the next events match `patterns`, which has one JSON object per line. Only the fields in a pattern
    /// are compared. Returns the last event.
    pub(super) async fn expect(&mut self, patterns: &str) -> Value {
        let mut event = Value::Null;
        for line in lines(patterns) {
            event = self.event().await;
            let pattern: Value = line.parse().unwrap();
            for (name, expected) in pattern.as_object().unwrap() {
                assert!(matches(&event[name], expected), "expected {line}, got {event}");
            }
        }
        event
    }

    /// Asserts that the next events are the topic messages at `offsets`, and that each message's value starts with its
    /// offset. Returns the subscription's resume position after the last event.
    pub(super) async fn expect_messages(&mut self, offsets: Range<u64>) -> String {
        let mut event = Value::Null;
        for offset in offsets {
            event = self.event().await;
            assert_eq!(event["offset"], offset.to_string(), "{:.300}", event.to_string());
            assert_eq!(text(&event["value"]).split(' ').next(), event["offset"].as_str());
        }
        text(&event["position"]).to_owned()
    }

    /// Reads for the given number of seconds, and asserts that the socket stayed open and received no responses or
    /// events. Heartbeats and other notifications are allowed.
    pub(super) async fn expect_quiet(&mut self, seconds: u64) {
        self.listen(Duration::from_secs(seconds)).await;
        assert_eq!(self.close_code, None);
        assert_eq!(self.answers.front(), None);
        assert_eq!(self.events.front(), None);
    }

    /// Reads until the server closes the socket, and returns the close code.
    pub(super) async fn closed(&mut self) -> u16 {
        self.listen(TIMEOUT).await;
        self.close_code.expect("the server closes the socket")
    }

    /// Reads and buffers incoming messages until `time` has passed or the socket closes.
    pub(super) async fn listen(&mut self, time: Duration) {
        self.read_until(time, |_| false).await;
    }

    pub(super) fn count(&self, notification: &str) -> usize {
        self.notifications.iter().filter(|method| *method == notification).count()
    }

    pub(super) async fn read_until(&mut self, time: Duration, is_done: fn(&Self) -> bool) {
        let deadline = Instant::now() + time;
        while !is_done(self) && self.close_code.is_none() {
            match take_frame(&mut self.unparsed) {
                Some((PING, payload)) => self.write(&frame(PONG, &payload)).await,
                Some((PONG, payload)) => self.pongs.push(payload),
                Some((CLOSE, payload)) => {
                    self.close_code = Some(u16::from_be_bytes([payload[0], payload[1]]));
                    self.write(&frame(CLOSE, &payload)).await;
                    let _ = self.io.shutdown().await;
                }
                Some((first_byte, payload)) => self.receive(first_byte, &payload),
                None => match timeout_at(deadline, self.io.read_buf(&mut self.unparsed)).await {
                    Ok(Ok(1..)) => {}
                    Ok(_) => self.close_code = Some(DROPPED),
                    Err(_) => return,
                },
            }
        }
    }

    fn receive(&mut self, first_byte: u8, payload: &[u8]) {
        assert_eq!(first_byte | FINAL, if self.fragments.is_empty() { TEXT } else { FINAL });
        self.fragments.extend(payload);
        if first_byte & FINAL == 0 {
            return;
        }

        let message = String::from_utf8(std::mem::take(&mut self.fragments)).unwrap();
        self.longest_message_bytes = self.longest_message_bytes.max(message.len());
        let mut message: Value = message.parse().unwrap();
        assert_eq!(message["jsonrpc"], "2.0");
        let Some(method) = message["method"].as_str() else { return self.answers.push_back(message) };
        self.notifications.push(method.to_owned());

        let Value::Array(events) = message["params"]["events"].take() else { return };
        for mut event in events {
            event["stream"] = message["params"]["stream"].clone();
            // Drop progress events, because a watch may send them at any time.
            if event["event"] != "progress" {
                self.events.push_back(event);
            }
        }
    }
}

/// Builds the JSON-RPC request for a call such as `get {"key":"a"}`.
pub(super) fn request(id: u64, call: &str) -> String {
    let (method, params) = call.split_once(' ').unwrap();
    format!(r#"{{"jsonrpc":"2.0","id":{id},"method":"{method}","params":{params}}}"#)
}

/// Encodes a client-to-server WebSocket frame. The masking key is zero, so the payload is unchanged.
pub(super) fn frame(first_byte: u8, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u64).to_be_bytes();
    let (marker, extended) = match payload.len() {
        0..126 => (length[7], &length[8..]),
        126..65_536 => (126, &length[6..]),
        _ => (127, &length[..]),
    };
    [&[first_byte, 0x80 | marker], extended, &[0; 4], payload].concat()
}

/// Removes the first server frame from `bytes`, and returns its first byte and its payload. Returns `None` if the frame
/// is incomplete.
fn take_frame(bytes: &mut Vec<u8>) -> Option<(u8, Vec<u8>)> {
    let length = match bytes.get(1)? {
        0..126 => 1..2,
        126 => 2..4,
        127 => 2..10,
        _ => panic!("the server masked a frame"),
    };
    let start = length.end;
    let end = start + bytes.get(length)?.iter().fold(0, |sum, byte| sum * 256 + usize::from(*byte));

    let frame = (bytes[0], bytes.get(start..end)?.to_vec());
    bytes.drain(..end);
    Some(frame)
}

/// Summarizes a response or event as `ok`, or as its error kind. The error's outcome is appended unless it is
/// `NotApplied`, for example `Timeout Unknown`.
pub(super) fn summarize(answer: &Value) -> String {
    let Some(error) = answer.get("error") else { return "ok".to_owned() };
    assert_ne!(text(&error["message"]), "");
    let kind = text(&error["data"]["kind"]);
    match text(&error["data"]["outcome"]) {
        "NotApplied" => kind.to_owned(),
        outcome => format!("{kind} {outcome}"),
    }
}

/// Checks whether a JSON value matches `pattern`, in which `"*"` matches any string and `"N"` matches any number.
fn matches(value: &Value, pattern: &Value) -> bool {
    match (value, pattern) {
        (Value::Object(fields), Value::Object(patterns)) => {
            fields.len() == patterns.len() && patterns.iter().all(|(name, pattern)| matches(&value[name], pattern))
        }
        (Value::Array(items), Value::Array(patterns)) => {
            items.len() == patterns.len() && items.iter().zip(patterns).all(|(item, pattern)| matches(item, pattern))
        }
        (Value::String(_), _) if pattern == "*" => true,
        (Value::Number(_), _) if pattern == "N" => true,
        _ => value == pattern,
    }
}

#[track_caller]
pub(super) fn text(value: &Value) -> &str {
    value.as_str().expect("the value is a string")
}

/// Returns the trimmed, non-empty lines of `table`.
pub(super) fn lines(table: &str) -> Vec<&str> {
    table.lines().map(str::trim).filter(|line| !line.is_empty()).collect()
}
