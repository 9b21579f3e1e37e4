//! The attacker process. It opens the number of connections that the attack kind specifies, and replaces every
//! connection that the server closes, until stdin is closed.
//!
//! The process prints `ready` once all connections are open, or after a timeout. Before it exits, it prints a summary
//! as JSON ([`Tally`]).

mod calls;
mod floods;
mod frames;
mod holds;
mod http;

use std::{cell::Cell, io, net::SocketAddr, rc::Rc, time::Duration};

use rustix::process::{Resource, Rlimit, getrlimit, nice, setrlimit};
use serde::{Deserialize, Serialize};
use tokio::{
    net::{TcpSocket, TcpStream},
    sync::Semaphore,
    task::LocalSet,
    time::{sleep, timeout},
};

use crate::{
    kinds::{Attack, Kind, Port},
    options::Options,
};

/// Maximum number of concurrent connection attempts. Attempts that overflow the listen backlog would have to wait a
/// second before they are retried.
const CONNECTING_MAX: usize = 64;
/// Timeout for establishing a TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to wait for all connections to open. After that, the attacker reports `ready` even if the server
/// accepted fewer.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before an attacker replaces a closed connection. Without it, the test would measure the kernel's cost of
/// setting up connections.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);

/// Connection and traffic counters of the attacker process.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Tally {
    /// Number of connections that were established.
    pub(crate) opened: u64,
    /// Number of connection attempts that failed or timed out.
    pub(crate) refused: u64,
    /// Number of connections that the server closed.
    pub(crate) ended: u64,
    /// Peak number of simultaneously open connections.
    pub(crate) open_max: u64,
    /// Total number of bytes sent on all connections.
    pub(crate) sent_bytes: u64,
}

/// State shared by all the tasks of an attack, each of which drives one connection.
pub(super) struct AttackState {
    target: SocketAddr,
    tally: Cell<Tally>,
    open: Cell<u64>,
    connecting: Semaphore,
    port: Port,
}

impl AttackState {
    /// Adds `bytes` to the total number of bytes sent.
    fn sent(&self, bytes: usize) {
        self.count(|tally| tally.sent_bytes += bytes as u64);
    }

    fn count(&self, change: impl FnOnce(&mut Tally)) {
        let mut tally = self.tally.get();
        change(&mut tally);
        self.tally.set(tally);
    }

    async fn connect(&self) -> io::Result<TcpStream> {
        let _turn = self.connecting.acquire().await.map_err(io::Error::other)?;
        let stream = timeout(CONNECT_TIMEOUT, TcpSocket::new_v4()?.connect(self.target)).await??;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

/// Runs the attack named `kind` until stdin is closed, then prints a summary.
///
/// # Errors
/// Fails if `kind` is unknown or the target address is invalid.
pub(crate) async fn run(kind: &str, options: &Options) -> Result<(), String> {
    let kind = Kind::named(kind).ok_or_else(|| format!("there is no kind {kind}"))?;
    let target = options.target.parse().map_err(|error| format!("{}: {error}", options.target))?;
    nice(19).map_err(|error| error.to_string())?;
    raise_file_limit();

    let state = Rc::new(AttackState {
        target,
        tally: Cell::default(),
        open: Cell::new(0),
        connecting: Semaphore::new(CONNECTING_MAX),
        port: kind.port,
    });
    let tasks = LocalSet::new();
    for number in 0..kind.connections {
        let state = Rc::clone(&state);
        let random = fastrand::Rng::with_seed(options.seed ^ (number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        tasks.spawn_local(run_attacker(state, kind.attack, number, random));
    }

    tasks
        .run_until(async {
            let all = async {
                while state.open.get() < kind.connections as u64 {
                    sleep(Duration::from_millis(20)).await;
                }
            };
            // A timeout is fine, because the server may limit the number of connections.
            let _begun = timeout(READY_TIMEOUT, all).await;
            println!("ready");
            let end = tokio::task::spawn_blocking(|| io::copy(&mut io::stdin(), &mut io::sink()));
            end.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
        })
        .await?;

    println!("{}", serde_json::to_string(&state.tally.get()).map_err(|error| error.to_string())?);
    Ok(())
}

/// Raises this process's open file limit to 65,536. If that isn't permitted (it may require root), raises it to the
/// hard limit instead.
fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = Some(65_536);
    let more = Rlimit { current: wanted, maximum: wanted.max(limit.maximum) };
    if setrlimit(Resource::Nofile, more).is_err() {
        // If this fails too, `open_max` in the summary shows how many connections could be opened.
        let _raised = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    }
}

/// Runs one attacker, which connects, attacks until the connection closes, and reconnects, forever.
async fn run_attacker(state: Rc<AttackState>, attack: Attack, number: usize, mut random: fastrand::Rng) {
    loop {
        match state.connect().await {
            Err(_) => state.count(|tally| tally.refused += 1),
            Ok(stream) => {
                state.open.set(state.open.get() + 1);
                let open = state.open.get();
                state.count(|tally| {
                    tally.opened += 1;
                    tally.open_max = tally.open_max.max(open);
                });
                // Whatever the result, the server closed the connection, since attackers only stop when their process
                // exits.
                let _ended = attack_on(&state, attack, stream, number, &mut random).await;
                state.open.set(state.open.get() - 1);
                state.count(|tally| tally.ended += 1);
            }
        }
        sleep(RECONNECT_DELAY).await;
    }
}

async fn attack_on(
    state: &AttackState,
    attack: Attack,
    stream: TcpStream,
    number: usize,
    random: &mut fastrand::Rng,
) -> io::Result<()> {
    match (attack, state.port) {
        (Attack::Idle, Port::Http) => holds::silent(stream).await,
        (Attack::Idle, _) if number.is_multiple_of(2) => holds::silent(stream).await,
        (Attack::Idle, _) => holds::hold_after_handshake(state, stream, &[]).await,
        (Attack::HalfOpen, _) => holds::half_open(state, stream).await,
        (Attack::Slow, Port::Http) => holds::byte_by_byte(state, stream, &http::slow_request()).await,
        (Attack::Slow, _) => holds::byte_by_byte(state, stream, &calls::slow_call(state.port)).await,
        (Attack::Streams, _) => holds::hold_after_handshake(state, stream, &calls::open_streams(state.port)).await,
        (Attack::Unfinished, _) => calls::unfinished(state, stream).await,
        (Attack::BigMessages, _) => calls::big_messages(state, stream, number).await,
        (Attack::NeverReads, _) => calls::never_reads(state, stream).await,
        (Attack::BigHeaders, Port::Http) => floods::flood(state, stream, http::HEADERS_BEGIN, &http::headers()).await,
        (Attack::Scrapes, _) => http::scrapes(state, stream).await,
        (Attack::Garbage, port) => {
            let noise: Vec<u8> = (0..65_536).map(|_| random.u8(..)).collect();
            let begin = if number.is_multiple_of(2) || port == Port::Http { &[][..] } else { frames::PREFACE };
            floods::flood(state, stream, begin, &noise).await
        }
        (flood, _) => {
            let (begin, again) = floods::of(flood, state.port);
            floods::send_forever(state, stream, begin, again).await
        }
    }
}
