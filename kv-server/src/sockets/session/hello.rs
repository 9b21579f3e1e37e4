//! Handles `hello`, the first call on a socket, which authenticates it with a ticket.

use std::rc::Rc;

use kv_client::ErrorKind;
use tokio_websockets::{CloseCode, Message};

use super::{ONLY_TEXT, caller::Caller, connection::Connection};
use crate::sockets::{
    hub::{
        AdmittedSocket,
        socket::CloseReason,
        tickets::{TICKET_ENDED, Ticket},
    },
    protocol::{
        self, Request,
        failure::{Failure, Result},
        object::Object,
    },
};

/// Maximum size of a message in bytes before the socket has authenticated.
pub(super) const BYTES_MAX: usize = 4 * 1024;
/// Maximum number of WebSocket pings and pongs that a client may send before it authenticates with the `hello` call.
const CONTROL_FRAMES_MAX: usize = 8;
const MISSING: CloseReason = CloseReason::ByServer(CloseCode::POLICY_VIOLATION, "send hello first, within 5 seconds");

/// Waits for the `hello` call, authenticates its ticket, and responds. Later messages are not read until this
/// completes.
pub(super) async fn handshake(
    admitted: &AdmittedSocket,
    connection: &mut Connection,
    has_origin: bool,
) -> std::result::Result<(Rc<Caller>, Ticket), CloseReason> {
    let socket = &admitted.socket;
    let first = admitted.while_anonymous(first_text(connection)).await;
    let first = first.unwrap_or(Err(socket.ending().unwrap_or(MISSING)));
    let first = first.inspect_err(|ending| super::log_close(admitted, *ending))?;

    let (id, request) = protocol::read(first.as_payload());
    let (caller, ticket) = authenticate(admitted, request, has_origin).await.map_err(|failure| {
        let ending = match failure.kind {
            ErrorKind::Denied | ErrorKind::Invalid => {
                CloseReason::ByServer(CloseCode::POLICY_VIOLATION, "hello was refused")
            }
            _ => CloseReason::ByServer(CloseCode::SERVICE_OVERLOAD, "hello failed; connect again"),
        };
        super::log_refusal(admitted, &failure.message);
        connection.send(Message::text(id.answer(&Err(failure))));
        ending
    })?;

    if let Some(ending) = socket.ending() {
        return Err(ending);
    }

    admitted.leave_anonymous();
    connection.limit_messages(caller.limits.request_bytes);
    let limits = Object::default()
        .with("request_bytes", caller.limits.request_bytes)
        .with("open_calls", caller.limits.open_calls)
        .with("streams", caller.limits.streams)
        .with("batch_messages", caller.limits.batch_messages);
    let holder = Object::default().with("user", caller.rights.user.as_str()).with("all", caller.rights.all);
    caller.answer(&id, Ok(holder.with("chains", true).with("limits", limits).into()));
    Ok((Rc::new(caller), ticket))
}

async fn first_text(connection: &mut Connection) -> std::result::Result<Message, CloseReason> {
    for _ in 0..=CONTROL_FRAMES_MAX {
        match connection.receive().await? {
            message if message.is_text() => return Ok(message),
            message if message.is_binary() => return Err(ONLY_TEXT),
            _ => {}
        }
    }
    Err(MISSING)
}

async fn authenticate(
    admitted: &AdmittedSocket,
    request: Result<Request>,
    has_origin: bool,
) -> Result<(Caller, Ticket)> {
    let Request { method, mut params } = request?;
    if method != "hello" {
        return Err(Failure::denied("the first call must be hello, with a ticket"));
    }
    let text = params.required_text("ticket")?;
    params.finish()?;

    let (ticket, rights) = Ticket::redeem(&admitted.hub, &admitted.socket, &text).await?;
    admitted.socket.user.get_or_init(|| rights.user.clone());
    if ticket.has_changed() {
        return Err(Failure::new(ErrorKind::Unavailable, TICKET_ENDED));
    }
    if rights.all && has_origin {
        return Err(Failure::denied(
            "a ticket with `all` is for backends, and this socket has sent an Origin; give pages narrow tickets",
        ));
    }
    Ok((Caller::new(admitted, rights)?, ticket))
}
