//! The playground's WebSocket server. It runs on its own thread until the process exits.

use std::{thread, time::Duration};

use kv_client::ticket;
use kv_server::{
    Failure, Trouble,
    sockets::{Settings, SocketServer},
};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::run::Session;
use crate::{output::print_error, serve::new_runtime};

const RIGHTS: &str = r#"{"user":"playground","all":true}"#;
/// TTL of the playground's WebSocket authentication ticket. Every start issues a new ticket, so without a TTL, old
/// tickets would accumulate in a `--data` directory.
const TICKET_TTL: Duration = Duration::from_hours(7 * 24);
const TICKET_WAIT: Duration = Duration::from_mins(1);
/// Maximum number of WebSocket connections in the playground. The nodes need the rest of the process's file
/// descriptors.
const SOCKETS_MAX: usize = 1_000;

pub(super) struct Sockets {
    pub(super) url: String,
    /// A WebSocket authentication ticket with all permissions.
    pub(super) ticket: String,
}

impl Sockets {
    /// Starts the WebSocket server on a free port, and waits until it is ready.
    pub(super) async fn start(session: &Session, origins: Vec<String>) -> Result<Self, Failure> {
        let internal = |message: String| Failure::new(Trouble::Internal, message);
        let ticket = ticket::generate();
        let put = session.client.put(ticket::key_of(&ticket).map_err(internal)?, RIGHTS);
        put.ttl(TICKET_TTL).deadline(TICKET_WAIT).await.map_err(|error| internal(error.to_string()))?;

        let mut settings = Settings::new(session.cluster.url());
        // Ignore any token in the environment, which would be meant for another cluster.
        settings.token = Some(String::new());
        settings.listen = "127.0.0.1:0".to_owned();
        settings.origins = origins;
        settings.limits.sockets = SOCKETS_MAX;

        let (report, bound) = oneshot::channel();
        let runtime = new_runtime()?;
        thread::spawn(move || {
            let _entered = runtime.enter();
            let server = SocketServer::bind(settings);
            let _sent = report.send(server.as_ref().map(|it| (it.url(), it.started())).map_err(Failure::clone));
            if let Ok(server) = server
                && let Err(failure) = runtime.block_on(server.run(CancellationToken::new()))
            {
                print_error(format_args!("the socket server stopped: {failure}"));
            }
        });

        let (url, started) = bound.await.map_err(|error| internal(error.to_string()))??;
        started.await;
        Ok(Self { url, ticket })
    }

    /// Returns a shell command that exports the server's URL and ticket as environment variables.
    pub(super) fn export_line(&self) -> String {
        format!("export KV_SOCKETS={} KV_TICKET={}", self.url, self.ticket)
    }
}
