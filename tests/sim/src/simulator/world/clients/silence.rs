//! Times out requests to a node that has sent the client nothing at all for a while, as kv-client's connections do.

use kv_core::{
    router::{LastResult, SILENCE_TIMEOUT_MICROS},
    types::RequestId,
};

use crate::simulator::world::{Event, World};

impl World {
    /// Times out a request if its node has sent the client nothing for the silence timeout. Otherwise schedules another
    /// check for when that timeout would expire.
    pub(crate) fn check_silence(&mut self, client: usize, request: RequestId) {
        let here = &self.clients[client];
        let Some((_, node)) = here.requests.get(&request) else { return };

        match here.last_contact.get(node).map(|heard_at| heard_at + SILENCE_TIMEOUT_MICROS) {
            Some(silent_at) if silent_at > self.now => self.queue.push(silent_at, Event::Silence { client, request }),
            _ => self.client_unanswered(client, request, LastResult::NoAnswer),
        }
    }
}
