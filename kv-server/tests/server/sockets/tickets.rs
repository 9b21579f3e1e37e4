//! Tests the ticket lifecycle: validation at `hello`, expiry, renewal and revocation, including during outages.

use kv_client::{ErrorKind, testing::Failure};
use tokio::time::{Instant, sleep};

use super::{
    client::{Socket, lines, summarize},
    support::{ADA, ALL, SECOND, TestServer, issue, key_of, paused},
};

const INVALID_RIGHTS: &str = r#"
    no JSON
    {}
    ["ada",true]
    {"user":""}
    {"user":"ada\nbob"}
    {"user":"ada","user":"bob"}
    {"user":"ada","admin":true}
    {"user":"ada","all":"true"}
    {"user":"ada","all":true,"read":["a/"]}
    {"user":"ada","read":"a/"}
    {"user":"ada","read":[""]}
    {"user":"ada","read":["t"]}
    {"user":"ada","read":["a/","tickets/"]}
    {"user":"ada","read":["topics/room.7/"]}
    {"user":"ada","write":[""]}
    {"user":"ada","write":["topics"]}
    {"user":"ada","write":["tickets/0"]}
    {"user":"ada","subscribe":["*.7"]}
    {"user":"ada","publish":["room.**"]}
    {"user":"ada","read":["profile/*"]}
    {"user":"ada","publish":[""]}
    {"user":"ada","all":true,"read_keys":["a"]}
    {"user":"ada","read_keys":["topics/room.7/x"]}
    {"user":"ada","write_keys":["tickets/0"]}
"#;

async fn expect_refusal(mut socket: Socket, ticket: &str, why: &str) {
    let answer = socket.ask(&format!(r#"hello {{"ticket":"{ticket}"}}"#)).await;
    assert!(["Denied", "Invalid"].contains(&summarize(&answer).as_str()), "{why}: {answer}");
    assert!(!answer.to_string().contains(ticket), "{answer}");
    assert_eq!(socket.closed().await, 1008, "{why}");
}

/// Opens a WebSocket and authenticates with a new login ticket that expires after `seconds`. Returns the socket and the
/// key under which the ticket is stored.
pub(super) async fn login_for(server: &TestServer, seconds: u32) -> (Socket, String) {
    let ticket = issue(&server.client, ADA).await;
    server.client.renew(key_of(&ticket), seconds * SECOND).await.unwrap();
    let mut socket = server.connect().await;
    assert_eq!(socket.hello(&ticket).await, "ok");
    (socket, key_of(&ticket))
}

#[test]
fn invalid_tickets_are_refused() {
    paused(async {
        let server = TestServer::start().await;
        let long_user = format!(r#"{{"user":"{}"}}"#, "a".repeat(129));
        let too_large = format!(r#"{{"user":"ada","read":[{}"a/"]}}"#, r#""a/","#.repeat(1700));
        for rights in [lines(INVALID_RIGHTS), vec![&long_user, &too_large]].concat() {
            let ticket = issue(&server.client, rights).await;
            expect_refusal(server.connect().await, &ticket, rights).await;
        }

        for ticket in ["a".repeat(42), "a".repeat(129)] {
            server.client.put(key_of(&ticket), ADA).ttl(60 * SECOND).await.unwrap();
            expect_refusal(server.connect().await, &ticket, "a wrong length").await;
        }

        let key = key_of(&issue(&server.client, ADA).await);
        expect_refusal(server.connect().await, &key["tickets/".len()..], "the hash of a ticket").await;
    });
}

#[test]
fn only_a_backends_ticket_may_last_forever_and_no_page_may_use_it() {
    paused(async {
        let server = TestServer::start().await;
        let narrow = issue(&server.client, ADA).await;
        let all = issue(&server.client, ALL).await;
        assert_eq!(server.connect_from_page().await.hello(&narrow).await, "ok");
        expect_refusal(server.connect_from_page().await, &all, "an origin").await;

        for ticket in [&narrow, &all] {
            server.client.remove_ttl(key_of(ticket)).await.unwrap();
        }
        expect_refusal(server.connect().await, &narrow, "no time to live").await;
        let mut backend = server.connect().await;
        assert_eq!(backend.hello(&all).await, "ok");
        backend.expect_quiet(4000).await;
    });
}

#[test]
fn calls_wait_for_hello_and_a_second_hello_changes_no_permission() {
    const PUT: &str = r#"put {"key":"profile/ada/a","value":"1"}"#;
    paused(async {
        let server = TestServer::start().await;
        let mut rude = server.connect().await;
        rude.send(PUT).await;
        assert_eq!(rude.closed().await, 1008);

        let mut refused = server.connect().await;
        refused.send(&format!(r#"hello {{"ticket":"{:064}"}}"#, 0)).await;
        refused.send(PUT).await;
        assert_eq!(refused.closed().await, 1008);
        assert_eq!(server.entries().await, []);

        let mut eager = server.connect().await;
        eager.send(&format!(r#"hello {{"ticket":"{}"}}"#, issue(&server.client, ADA).await)).await;
        eager.send(PUT).await;
        assert_eq!(eager.answer().await["result"]["user"], "ada");
        assert_eq!(summarize(&eager.answer().await), "ok");

        assert_eq!(eager.hello(&issue(&server.client, ALL).await).await, "Invalid");
        eager.script(r#"get {"key":"secret"} -> Denied"#).await;
    });
}

#[test]
fn a_socket_lasts_as_long_as_its_renewed_ticket() {
    paused(async {
        let server = TestServer::start().await;
        let (mut socket, key) = login_for(&server, 30).await;
        for _ in 0..3 {
            socket.expect_quiet(29).await;
            server.client.renew(&key, 30 * SECOND).await.unwrap();
        }

        let renewed = Instant::now();
        assert_eq!(socket.closed().await, 1008);
        assert_eq!(renewed.elapsed().as_secs(), 30);
    });
}

#[test]
fn a_change_of_a_ticket_closes_only_its_sockets_even_if_the_watch_lost_it() {
    paused(async {
        for case in ["delete", "put", "delete, lost", "put, lost"] {
            let server = TestServer::with_room().await;
            let mut bystander = server.login(ADA).await;
            let ticket = issue(&server.client, ADA).await;
            let mut sockets = [server.connect().await, server.connect().await];
            for socket in &mut sockets {
                assert_eq!(socket.hello(&ticket).await, "ok");
                socket.subscribe("room.7", "now").await;
            }

            // The store responds without yielding, so the server can't see the change before the watch history is
            // discarded.
            if case.starts_with("delete") {
                server.client.delete(key_of(&ticket)).await.unwrap();
            } else {
                server.client.put(key_of(&ticket), ALL).ttl(3600 * SECOND).await.unwrap();
            }
            if case.ends_with("lost") {
                server.kv.forget_history();
            }

            bystander.expect_quiet(1).await;
            server.publish(0..1).await;
            for socket in &mut sockets {
                assert_eq!(socket.closed().await, 1008, "{case}");
                assert_eq!(socket.events.front(), None, "{case}");
            }
            bystander.expect_quiet(60).await;
        }
    });
}

#[test]
fn an_outage_neither_blames_nor_extends_a_ticket() {
    paused(async {
        // The cluster returns `Denied` if the server's own user has lost its permissions.
        for kind in [ErrorKind::Unavailable, ErrorKind::Timeout, ErrorKind::Denied] {
            let server = TestServer::start().await;
            let ticket = issue(&server.client, ADA).await;
            let (mut open, key) = login_for(&server, 30).await;
            let began = Instant::now();

            // After this renewal no watch reports an expiry, and the server could discover the renewal only by reading
            // the ticket.
            server.client.renew(key, 3600 * SECOND).await.unwrap();
            server.kv.fail(Failure::new(kind).always());
            let mut new = server.connect().await;
            assert_eq!(new.hello(&ticket).await, "Unavailable", "{kind:?}");
            assert_eq!(new.closed().await, 1013);
            assert_eq!(open.closed().await, 1013);
            assert_eq!(began.elapsed().as_secs(), 30);

            server.kv.heal();
            assert_eq!(server.connect().await.hello(&ticket).await, "ok");
        }
    });
}

#[test]
fn without_its_watch_a_server_serves_as_long_as_it_can_read_tickets() {
    paused(async {
        let first = TestServer::start().await;
        first.kv.fail(Failure::new(ErrorKind::Unavailable).watches().always());
        let server = first.another_server(|_| {}).await;
        let mut socket = server.login(ADA).await;
        socket.expect_quiet(100).await;
        assert!(server.service.is_ready());

        // The ticket is valid for a day, but the server can no longer detect a revocation.
        server.kv.fail(Failure::new(ErrorKind::Unavailable).always());
        socket.expect_quiet(59).await;
        assert!(!server.service.is_ready());
        assert_eq!(socket.closed().await, 1013);

        server.kv.heal();
        sleep(2 * SECOND).await;
        assert!(server.service.is_ready());
    });
}

#[test]
fn a_denial_of_the_servers_own_user_is_an_outage_to_pages() {
    paused(async {
        let server = TestServer::with_room().await;
        let mut backend = server.login(ALL).await;
        let mut page = server.follow("now").await;
        server.publish(0..1).await;
        server.kv.fail(Failure::new(ErrorKind::Denied).gets().always());
        backend.script(r#"get {"key":"profile/a"} -> Denied"#).await;
        page.script(r#"get {"key":"profile/a"} -> Unavailable"#).await;
        assert_eq!(summarize(&page.expect(r#"{"event":"failed"}"#).await), "Unavailable");

        // Lost watch history makes the server reread all tickets.
        server.client.put("tickets/other", "1").await.unwrap();
        server.kv.forget_history();
        page.listen(SECOND).await;
        assert_eq!(page.close_code, Some(1013));
    });
}
