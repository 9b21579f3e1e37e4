//! A new administrator for an operator who has lost all tokens, through a socket in a node's data directory.
//!
//! The caller sends a name and closes its half. The node answers with a token or a reason, in JSON. It listens only while
//! authentication is on, and serves only its own user of the system, and root. Both can read its data anyway.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write},
    net::Shutdown,
    os::{
        fd::AsRawFd,
        unix::{
            fs::{MetadataExt, PermissionsExt},
            net,
        },
    },
    path::Path,
    sync::Arc,
    time::Duration,
};

use kv_client::text::shown_path;
use kv_core::{
    error::Error,
    types::NodeId,
    users::{NAME_BYTES_MAX, Rights, UserChange, UserChangeError, is_name},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

use crate::{
    access::{Caller, token},
    admin::user_store,
    shared::Shared,
    support::stop::{Failure, Trouble},
};

const SOCKET: &str = "admin.sock";
/// Time for one caller. The next one waits meanwhile.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause after a failure of the socket.
const ERROR_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The token and the members that have not confirmed it, or the reason why there is none.
type Answer = Result<(String, Vec<u64>), String>;

/// Asks the node that runs in this data directory for an administrator with all rights. It replaces a user of the same name.
/// Returns its token, and the members that have not confirmed it. This function blocks.
///
/// # Errors
/// If no node with authentication runs there, or the meta shard has no leader.
pub fn new_administrator(data: &Path, name: &str) -> Result<(String, Vec<NodeId>), Failure> {
    if !is_name(name) {
        return Err(Failure::new(Trouble::Configuration, UserChangeError::Name.to_string()));
    }
    let mut stream = with_socket_path(data, |path| net::UnixStream::connect(path)).map_err(|error| {
        let advice = "the node must run with authentication on, and this command as its user";
        Failure::new(Trouble::DataDirectory, format!("{}: {error}; {advice}", shown_path(data.join(SOCKET))))
    })?;
    let mut ask = || -> io::Result<Answer> {
        stream.set_read_timeout(Some(2 * CALL_TIMEOUT))?;
        stream.write_all(name.as_bytes())?;
        stream.shutdown(Shutdown::Write)?;
        Ok(serde_json::from_reader(&stream)?)
    };
    match ask().unwrap_or_else(|error| Err(format!("the node has not answered: {error}"))) {
        Ok((token, unconfirmed)) => Ok((token, unconfirmed.into_iter().map(NodeId).collect())),
        Err(reason) => Err(Failure::new(Trouble::Internal, format!("{reason}; it is safe to run this again"))),
    }
}

/// Listens from the time at which authentication is on.
pub(crate) async fn serve(shared: Arc<Shared>) {
    drop(shared.security.users.subscribe().wait_for(Option::is_some).await);
    shared.identity.until_bootstrapped().await;
    while let Err(error) = listen(&shared).await {
        tracing::warn!(%error, "{SOCKET} can't be used, so `kv-server new-administrator` does not reach this node");
        sleep(ERROR_RETRY_DELAY).await;
    }
}

async fn listen(shared: &Arc<Shared>) -> io::Result<()> {
    let data = shared.guard.root().clone();
    let (listener, owner) = spawn_blocking(move || with_socket_path(&data.alias(), bind)).await??;
    loop {
        let (stream, _) = listener.accept().await?;
        // The socket has its mode only a moment after it exists.
        if stream.peer_cred().is_ok_and(|caller| [0, owner].contains(&caller.uid())) {
            let _caller_went_away = timeout(CALL_TIMEOUT, answer(stream, shared)).await;
        }
    }
}

/// The socket, and the user of the system who owns it.
fn bind(path: &Path) -> io::Result<(UnixListener, u32)> {
    // Some programs copy a socket as an empty file.
    if fs::metadata(path).is_ok_and(|old| old.len() == 0) {
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok((listener, fs::metadata(path)?.uid()))
}

async fn answer(mut stream: UnixStream, shared: &Arc<Shared>) -> io::Result<()> {
    let mut name = String::new();
    (&mut stream).take(NAME_BYTES_MAX as u64 + 1).read_to_string(&mut name).await?;
    let adding = async {
        let (token, user) = token::new_user(&name, Rights::all())?;
        let changed = user_store::change(
            shared,
            &Caller::LOCAL,
            UserChange::NewAdministrator(user),
            Instant::now() + CALL_TIMEOUT,
        )
        .await?;
        Ok((token, changed.unconfirmed))
    };
    let answer: Answer = adding.await.map_err(|error: Error| error.to_string());
    stream.write_all(&serde_json::to_vec(&answer)?).await
}

/// Calls `with` with the socket's path. An address has room for about 100 bytes, so a longer path goes through `/proc`.
fn with_socket_path<T>(data: &Path, with: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let path = data.join(SOCKET);
    let directory = File::open(data)?;
    match net::SocketAddr::from_pathname(&path) {
        Ok(_) => with(&path),
        Err(_) => with(format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd()).as_ref()),
    }
}
