//! The messages of the `kv.v1` WebSocket subprotocol, which is JSON-RPC 2.0 without batches. This module only parses
//! and formats text.

pub(super) mod events;

use serde_json::Value;

use self::{
    failure::{Failure, INVALID_REQUEST, PARSE_ERROR, Result},
    params::{Params, must_be},
};
pub(super) use crate::api::json::{failure, object, params};

/// A heartbeat notification that shows a web page that its socket is alive. Browsers don't expose WebSocket pings to
/// pages.
pub(super) const BEAT: &str = r#"{"jsonrpc":"2.0","method":"beat","params":{}}"#;
/// A heartbeat that announces a large message, so that a client on a slow link doesn't mistake the wait for a dead
/// connection.
pub(super) const BEAT_BEFORE_LONG: &str = r#"{"jsonrpc":"2.0","method":"beat","params":{"next":"long"}}"#;
/// A heartbeat notification that announces that the socket is about to close. It guarantees to the client that any call
/// it hasn't received a response to did not take effect.
pub(super) const BEAT_BEFORE_CLOSE: &str = r#"{"jsonrpc":"2.0","method":"beat","params":{"next":"close"}}"#;
/// A notification that asks the client to reconnect to another server.
pub(super) const LEAVE: &str = r#"{"jsonrpc":"2.0","method":"leave","params":{}}"#;

const ID_BYTES_MAX: usize = 64;

/// The JSON-RPC id of a call, stored as JSON text. It also identifies any stream that the call opens.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Id(String);

impl Id {
    /// Parses the parameter `name` as a call id.
    pub(super) fn read(params: &mut Params, name: &str) -> Result<Self> {
        let value = params.required(name)?;
        Self::of(&value).ok_or_else(|| must_be(name, "a whole number, or a string of at most 64 bytes"))
    }

    fn of(value: &Value) -> Option<Self> {
        let is_short_text = value.as_str().is_some_and(|text| text.len() <= ID_BYTES_MAX);
        (is_short_text || value.is_i64() || value.is_u64()).then(|| Self(value.to_string()))
    }

    /// Formats the JSON-RPC response to the call with this id.
    pub(super) fn answer(&self, result: &Result<Value>) -> String {
        let id = &self.0;
        match result {
            Ok(result) => format!(r#"{{"jsonrpc":"2.0","id":{id},"result":{result}}}"#),
            Err(failure) => format!(r#"{{"jsonrpc":"2.0","id":{id},"error":{}}}"#, failure.json()),
        }
    }
}

/// A parsed JSON-RPC request, without its id.
pub(super) struct Request {
    pub(super) method: String,
    pub(super) params: Params,
}

/// Parses a JSON-RPC request. The returned id is `null` if the message has no valid id.
pub(super) fn read(text: &[u8]) -> (Id, Result<Request>) {
    let unreadable = |code, message: String| (Id("null".to_owned()), Err(Failure::invalid(message).with_code(code)));
    let mut fields = match serde_json::from_slice(text) {
        Ok(Value::Object(fields)) => Params::new(fields),
        Ok(_) => return unreadable(INVALID_REQUEST, "send each call as one object, without a batch".to_owned()),
        Err(error) => return unreadable(PARSE_ERROR, format!("the message is not JSON: {error}")),
    };

    match Id::read(&mut fields, "id") {
        Ok(id) => (id, request(fields).map_err(|failure| failure.with_code(INVALID_REQUEST))),
        Err(failure) => unreadable(INVALID_REQUEST, failure.message),
    }
}

fn request(mut fields: Params) -> Result<Request> {
    if fields.required_text("jsonrpc")? != "2.0" {
        return Err(Failure::invalid(r#"`jsonrpc` must be "2.0""#));
    }
    let method = fields.required_text("method")?;
    let params = fields.object("params")?;
    fields.finish()?;
    Ok(Request { method, params })
}
