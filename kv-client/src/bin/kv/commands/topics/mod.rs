//! The commands that manage topics, and that publish and consume messages.

pub(crate) mod consume;
mod dead;
mod delayed;
pub(crate) mod manage;
pub(crate) mod publish;
pub(crate) mod subscribe;

use std::io::{self, IsTerminal};

use kv_client::{Error, admin::format::count, console::topics::message_line, topic_text::time_ms, topics::Message};
use serde_json::{Value, json};

use super::data::lock::{Signals, listen as signals};
use crate::{
    input,
    output::{Format, LAST_WRITE_MAX, Output, exit::Exit, json_bytes, json_line, shown},
};

/// Prints a transient error, such as an outage, and returns `Ok`. Any other error is returned to the caller.
fn tolerate_transient(error: Error) -> Result<(), Error> {
    if !error.may_pass() {
        return Err(error);
    }
    eprintln!("kv: {error}");
    Ok(())
}

/// Formats a topic message as one line in the selected output format, and appends the line to `text`. For JSON output,
/// `object` supplies additional fields. Raw output contains only the message's value.
fn add_message(text: &mut Vec<u8>, message: &Message, object: impl FnOnce() -> Value, output: &Output) {
    match output.format {
        Format::Table => text.extend((message_line(message) + "\n").bytes()),
        Format::Raw => output.raw_line(text, &[], Some(&message.value)),
        Format::Json => {
            let mut object = object();
            object["partition"] = json!(message.partition);
            object["offset"] = json!(message.offset);
            object["time_ms"] = json!(time_ms(message.time));
            message.key.iter().for_each(|key| json_bytes(&mut object, "key", key));
            json_bytes(&mut object, "value", &message.value);
            json_line(text, &object);
        }
    }
}

fn confirm(yes: bool, question: &str) -> Result<(), Exit> {
    if !yes && !io::stdin().is_terminal() {
        return Err(Exit::Usage(
            "nothing was changed: there is no terminal to prompt on. Confirm with --yes".to_owned(),
        ));
    }
    if yes { Ok(()) } else { input::confirm(&shown(question.as_bytes()), "nothing was changed") }
}

/// Prints how many items a command affected, for example "3 messages purged".
fn report(number: u64, thing: &str, done: &str, output: &Output) -> Result<(), Exit> {
    output.success(&format!("{} {done}", count(number, thing)), &json!({ done: number }), number)
}
