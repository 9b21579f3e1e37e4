//! Tests well-formed and malformed WebSocket upgrades, frames and JSON-RPC envelopes.

use serde_json::Value;

use super::{
    client::{BINARY, CLOSE, ORIGIN, PING, TEXT, UPGRADE, frame, lines, request, summarize},
    support::{ADA, SECOND, TestServer, issue, paused},
};

#[test]
fn an_upgrade_needs_its_headers_and_a_listed_origin() {
    let changed = |old: &str, new: &str| UPGRADE.replace(old, new) + "\r\n";
    let added = |header: &str| format!("{UPGRADE}{header}\r\n\r\n");
    let cases = [
        (changed("GET /", "GET /any/path?x"), 101),
        (changed("Connection: Upgrade", "connection: keep-alive, upgrade"), 101),
        (changed("kv.v1", "kv.v2, kv.v1"), 101),
        (added("Sec-WebSocket-Extensions: permessage-deflate"), 101),
        (added(&format!("Cookie: {}", "x".repeat(16_000))), 101),
        (added(&format!("Cookie: {}", "x".repeat(16_384))), 431),
        (changed("GET", "POST"), 405),
        (changed("websocket", "h2c"), 426),
        (changed("13", "8"), 426),
        (changed("kv.v1", "kv.v10"), 400),
        (changed("dGhl", ""), 400),
        (changed("Host: kv\r\n", ""), 400),
        (changed("1.1", "1.0"), 400),
        (added("Content-Length: 1"), 400),
        ("\x16\x03\x01".to_owned(), 400),
        (added("Origin: null"), 403),
        (added("Origin:"), 403),
        (added("Origin: http://app.example"), 403),
        (added(&format!("Origin: {ORIGIN}:8443")), 403),
        (added(&format!("Origin: {ORIGIN}.other.example")), 403),
        (added(&format!("Origin: {ORIGIN}\r\nOrigin: https://other.example")), 403),
    ];

    paused(async {
        let server = TestServer::start().await;
        for (request, status) in cases {
            let response = server.dial().await.http(&request).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{request:.300}{response}");
            assert!(!response.contains("deflate"), "{response}");
            for header in ["Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n", "Protocol: kv.v1\r\n"] {
                assert_eq!(response.contains(header), status == 101, "{response}");
            }
        }
    });
}

#[test]
fn a_message_may_come_early_and_in_fragments() {
    paused(async {
        let server = TestServer::start().await;
        let hello = request(1, &format!(r#"hello {{"ticket":"{}"}}"#, issue(&server.client, ADA).await));
        let (start, end) = hello.as_bytes().split_at(20);
        let parts = [format!("{UPGRADE}\r\n").into(), frame(0x01, start), frame(PING, b"there?"), frame(0x80, end)];

        let mut socket = server.dial().await;
        socket.write(&parts.concat()).await;
        socket.http("").await;
        assert_eq!(summarize(&socket.answer().await), "ok");
        assert_eq!(socket.pongs, [b"there?"]);
    });
}

#[test]
fn a_bad_frame_closes_its_socket_with_the_reason() {
    let cases = [
        ("a goodbye", frame(CLOSE, &1000_u16.to_be_bytes()), 1000),
        ("no mask", vec![TEXT, 2, b'{', b'}'], 1002),
        ("compression", frame(TEXT | 0x40, b"{}"), 1002),
        ("an unknown opcode", frame(0x83, b""), 1002),
        ("an end without a start", frame(0x80, b"{}"), 1002),
        ("a long ping", frame(PING, &[0; 126]), 1002),
        ("binary data", frame(BINARY, b"{}"), 1003),
        ("no UTF-8", frame(TEXT, b"\xff"), 1007),
        ("a terabyte to come", vec![TEXT, 0xff, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0], 1009),
        ("many fragments", [frame(0x01, b" "), frame(0, &[b' '; 1024]).repeat(64)].concat(), 1009),
    ];

    paused(async {
        let server = TestServer::start().await;
        for (name, bytes, code) in cases {
            for mut socket in [server.connect().await, server.login(ADA).await] {
                socket.write(&bytes).await;
                assert_eq!(socket.closed().await, code, "{name}");
            }
        }

        let mut endless = server.connect().await;
        endless.write(&[frame(0x01, b""), frame(0, b"").repeat(10_000)].concat()).await;
        endless.listen(SECOND).await;
        assert!(endless.close_code.is_some(), "empty fragments count too");
    });
}

#[test]
fn a_bad_envelope_gets_an_error_and_its_socket_stays_open() {
    // Each line has the expected error code, the expected response id, and the message to send.
    const CASES: &str = r#"
        -32700 null {"jsonrpc":"2.0","id":1,PUT
        -32700 null NESTED
        -32600 null 7
        -32600 null [{"jsonrpc":"2.0","id":1,PUT}]
        -32600 null {"jsonrpc":"2.0",PUT}
        -32600 null {"jsonrpc":"2.0","id":null,PUT}
        -32600 null {"jsonrpc":"2.0","id":1.5,PUT}
        -32600 null {"jsonrpc":"2.0","id":"LONG",PUT}
        -32600 1 {"id":1,PUT}
        -32600 1 {"jsonrpc":"1.0","id":1,PUT}
        -32600 1 {"jsonrpc":"2.0","id":1,PUT,"if_revision":"7"}
        -32600 -1 {"jsonrpc":"2.0","id":-1,"method":"get","params":["profile/"]}
        -32601 "\"}" {"jsonrpc":"2.0","id":"\"}","method":"consume","params":{}}
    "#;
    let cases = CASES
        .replace("PUT", r#""method":"put","params":{"key":"profile/ada/a","value":"1"}"#)
        .replace("NESTED", &"[".repeat(60_000))
        .replace("LONG", &"x".repeat(65));

    paused(async {
        let mut socket = TestServer::start().await.login(ADA).await;
        for case in lines(&cases) {
            let words: Vec<_> = case.split(' ').collect();
            socket.write(&frame(TEXT, words[2].as_bytes())).await;
            let answer = socket.answer().await;
            assert_eq!(answer["error"]["code"].to_string(), words[0], "{case:.200}");
            assert_eq!(answer.get("id").map(Value::to_string).unwrap(), words[1], "{case:.200}");
        }
        socket.script(r#"get {"key":"profile/ada/a"} -> null"#).await;
    });
}
