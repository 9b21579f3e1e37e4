//! Creates a new administrator for an operator who lost all tokens, through a Unix socket in a node's data directory.
//!
//! The client sends a user name and shuts down its write half. The node responds in JSON with a token or an error
//! message. The node listens only while authentication is on, and serves only root and its own OS user. Both can read
//! its data anyway.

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

use kv_common::text::shown_path;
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
/// Timeout for serving one client of the admin socket. Clients are served one at a time.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before reopening the admin socket after an error.
const ERROR_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The admin socket's response: either the new token and the members that haven't confirmed it, or an error message.
type Answer = Result<(String, Vec<u64>), String>;

/// Creates an administrator with all permissions through the node that is running in the data directory `data`.
/// Replaces any user with the same name. Returns the new token and the members that haven't confirmed it. This function
/// blocks.
///
/// # Errors
/// Fails if no node with authentication enabled is running in that directory, or if the meta shard has no leader.
pub fn new_administrator(data: &Path, name: &str) -> Result<(String, Vec<NodeId>), Failure> {
    if !is_name(name) {
        return Err(Failure::new(Trouble::Configuration, UserChangeError::Name.to_string()));
    }
    let mut stream = with_socket_path(data, |path| net::UnixStream::connect(path)).map_err(|error| {
        let advice = "the node must be running with authentication on, and this command must run as the same OS user";
        Failure::new(Trouble::DataDirectory, format!("{}: {error}; {advice}", shown_path(data.join(SOCKET))))
    })?;
    let mut ask = || -> io::Result<Answer> {
        stream.set_read_timeout(Some(2 * CALL_TIMEOUT))?;
        stream.write_all(name.as_bytes())?;
        stream.shutdown(Shutdown::Write)?;
        Ok(serde_json::from_reader(&stream)?)
    };
    match ask().unwrap_or_else(|error| Err(format!("the node did not respond: {error}"))) {
        Ok((token, unconfirmed)) => Ok((token, unconfirmed.into_iter().map(NodeId).collect())),
        Err(reason) => Err(Failure::new(Trouble::Internal, format!("{reason}; it is safe to run this again"))),
    }
}

/// Waits until authentication is enabled, then serves the admin socket.
pub(crate) async fn serve(shared: Arc<Shared>) {
    drop(shared.security.users.subscribe().wait_for(Option::is_some).await);
    shared.identity.until_bootstrapped().await;
    while let Err(error) = listen(&shared).await {
        tracing::warn!(%error, "{SOCKET} can't be used, so `kv-server new-administrator` can't reach this node");
        sleep(ERROR_RETRY_DELAY).await;
    }
}

async fn listen(shared: &Arc<Shared>) -> io::Result<()> {
    let data = shared.guard.root().clone();
    let (listener, owner) = spawn_blocking(move || with_socket_path(&data.proc_fd_path(), bind)).await??;
    loop {
        let (stream, _) = listener.accept().await?;
        // Check the peer's uid, because the socket's file mode is only set shortly after it is created.
        if stream.peer_cred().is_ok_and(|caller| [0, owner].contains(&caller.uid())) {
            let _caller_went_away = timeout(CALL_TIMEOUT, answer(stream, shared)).await;
        }
    }
}

/// Binds the admin socket at `path`. Returns the listener and the uid of the socket's owner.
fn bind(path: &Path) -> io::Result<(UnixListener, u32)> {
    // Remove a stale socket. Some programs copy a socket as an empty regular file.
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

/// Calls `with` with the path of the admin socket. A Unix socket address is limited to about 100 bytes, so a longer
/// path is shortened by going through `/proc`.
fn with_socket_path<T>(data: &Path, with: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let path = data.join(SOCKET);
    let directory = File::open(data)?;
    match net::SocketAddr::from_pathname(&path) {
        Ok(_) => with(&path),
        Err(_) => with(format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd()).as_ref()),
    }
}
