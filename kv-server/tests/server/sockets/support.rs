//! Test helpers: a socket server backed by an in-memory store, and a runtime with a paused clock.

use std::{
    cell::{Cell, RefCell},
    net::Ipv4Addr,
    ops::Range,
    panic,
    sync::Once,
    time::Duration,
};

use futures_util::future::LocalBoxFuture;
use kv_client::{
    Client, KeyEntry,
    testing::MemoryKv,
    topics::{Topic, TopicOptions},
};
use kv_server::sockets::{Limits, Service, Statistics};
use ring::digest::{SHA256, digest};
use tokio::{io::duplex, runtime, task::LocalSet, time::sleep};

use super::client::{ORIGIN, Socket};

pub(super) const ADA: &str =
    r#"{"user":"ada","subscribe":["room.*"],"publish":["room.7"],"read":["profile/"],"write":["profile/ada/"]}"#;
pub(super) const ALL: &str = r#"{"user":"backend","all":true}"#;

pub(super) const SECOND: Duration = Duration::from_secs(1);
/// A minimal sleep that lets the server finish all pending work. This works because the paused clock advances only when
/// all tasks are idle.
pub(super) const MOMENT: Duration = Duration::from_millis(1);
/// Buffer size in bytes of an in-memory test connection, per direction.
pub(super) const PIPE_BYTES: usize = 32 * 1024;

thread_local! {
    static SERVICES: RefCell<Vec<Service>> = const { RefCell::new(Vec::new()) };
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `test` with a paused clock. Afterwards checks that no task panicked, and that every server released all its
/// resources.
pub(super) fn paused(test: impl Future<Output = ()>) {
    run_and_check(Box::pin(test));
}

fn run_and_check(test: LocalBoxFuture<'_, ()>) {
    // Record panics with a hook. Tokio catches a task's panic, so the test would otherwise see only a closed socket.
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let earlier = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            HAS_PANICKED.set(true);
            earlier(panic);
        }));
    });
    HAS_PANICKED.set(false);
    SERVICES.take();
    // Seed this thread's RNG, which the server uses for its random delays.
    fastrand::seed(1);

    let runtime = runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        test.await;
        for service in SERVICES.take() {
            expect_freed(&service).await;
        }
    });
    assert!(!HAS_PANICKED.get(), "a task of the server has panicked");
}

async fn expect_freed(service: &Service) {
    // A feed lingers after its last socket has closed, so check again later.
    for pause in [MOMENT, 35 * SECOND] {
        sleep(pause).await;
        let now = service.statistics();
        if now.sockets + now.anonymous_sockets + now.streams + now.unshared_streams + now.feeds + now.memory_bytes == 0
        {
            return;
        }
    }
    panic!("all clients have left, but the server has {:?}", service.statistics());
}

pub(super) struct TestServer {
    pub(super) kv: MemoryKv,
    pub(super) client: Client,
    /// A handle to the test topic `room.7`. The topic only exists once a test or a constructor has created it.
    pub(super) room: Topic,
    pub(super) service: Service,
}

impl TestServer {
    pub(super) async fn start() -> Self {
        let kv = MemoryKv::new();
        Self::on(&kv, kv.client(), |_| {}).await
    }

    pub(super) async fn with_room() -> Self {
        Self::limited(|_| {}).await
    }

    /// Starts a test server with its limits adjusted by `change`, and creates the topic `room.7`.
    pub(super) async fn limited(change: fn(&mut Limits)) -> Self {
        let kv = MemoryKv::new();
        let server = Self::on(&kv, kv.client(), change).await;
        server.room.create(TopicOptions::default()).await.unwrap();
        server
    }

    /// Starts another test server on the same store, with its limits adjusted by `change`.
    pub(super) async fn another_server(&self, change: fn(&mut Limits)) -> Self {
        Self::on(&self.kv, self.kv.client(), change).await
    }

    /// Starts a test server that accesses the in-memory store `kv` through `client`. `change` adjusts the server's
    /// limits.
    pub(super) async fn on(kv: &MemoryKv, client: Client, change: fn(&mut Limits)) -> Self {
        let mut limits = Limits::default();
        change(&mut limits);
        let service = Service::start(client, limits, &[ORIGIN.to_owned()]).unwrap();
        SERVICES.with_borrow_mut(|services| services.push(service.clone()));
        sleep(MOMENT).await;
        Self { kv: kv.clone(), client: kv.client(), room: kv.client().topic("room.7"), service }
    }

    /// Opens a connection to the server without performing the WebSocket upgrade.
    pub(super) async fn dial(&self) -> Socket {
        let (near, far) = duplex(PIPE_BYTES);
        self.service.accept(far, (Ipv4Addr::LOCALHOST, 0).into()).await;
        Socket::new(Box::new(near))
    }

    pub(super) async fn connect(&self) -> Socket {
        self.dial().await.upgrade("").await
    }

    pub(super) async fn connect_from_page(&self) -> Socket {
        self.dial().await.upgrade(&format!("Origin: {ORIGIN}\r\n")).await
    }

    /// Opens a WebSocket and authenticates it with a new ticket that grants `rights`.
    pub(super) async fn login(&self, rights: &str) -> Socket {
        let mut socket = self.connect().await;
        assert_eq!(socket.hello(&issue(&self.client, rights).await).await, "ok");
        socket
    }

    /// Opens a WebSocket as a new user, and subscribes to the topic `room.7` starting at the position `from`.
    pub(super) async fn follow(&self, from: &str) -> Socket {
        let mut socket = self.login(&ADA.replace("ada", &fastrand::u64(..).to_string())).await;
        socket.subscribe("room.7", from).await;
        socket
    }

    /// Publishes each of `numbers` as a message to the topic `room.7`.
    pub(super) async fn publish(&self, numbers: Range<u64>) {
        self.publish_padded(numbers, 0).await;
    }

    /// Publishes each of `numbers` as a message to the topic `room.7`, padded with `spaces` trailing spaces.
    pub(super) async fn publish_padded(&self, numbers: Range<u64>, spaces: usize) {
        for number in numbers {
            self.room.publish(number.to_string() + &" ".repeat(spaces)).await.unwrap();
        }
    }

    pub(super) async fn entries(&self) -> Vec<KeyEntry> {
        self.client.scan(..).await.unwrap()
    }

    /// Lets the server finish all pending work, and then returns its statistics.
    pub(super) async fn statistics(&self) -> Statistics {
        sleep(MOMENT).await;
        self.service.statistics()
    }
}

/// Issues a ticket that grants `rights` for one day, as an application's backend would.
pub(super) async fn issue(client: &Client, rights: &str) -> String {
    let ticket = format!("{:064x}", fastrand::u128(..));
    client.put(key_of(&ticket), rights.to_owned()).ttl(86_400 * SECOND).await.unwrap();
    ticket
}

pub(super) fn key_of(ticket: &str) -> String {
    let hash = digest(&SHA256, ticket.as_bytes());
    hash.as_ref().iter().fold("tickets/".to_owned(), |key, byte| format!("{key}{byte:02x}"))
}
