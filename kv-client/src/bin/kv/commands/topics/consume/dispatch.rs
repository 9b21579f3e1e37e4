//! Delivers a message to a child command.

use std::{
    ffi::{OsStr, OsString},
    io::{Seek, Write},
    os::unix::ffi::OsStrExt,
    process::Command,
};

use kv_client::topics::Delivery;

use crate::{
    commands::data::lock::{not_started, processes::ProcessTree},
    output::exit::Exit,
};

/// Maximum size of a message key passed in a command's environment, in bytes. An oversized variable would prevent the
/// command from starting.
const KEY_BYTES_MAX: usize = 4 * 1024;

/// Starts `command` with the message's value on its standard input and the message's metadata in its environment.
pub(super) fn start(command: &[OsString], delivery: &Delivery) -> Result<ProcessTree, Exit> {
    let (program, arguments) = command.split_first().ok_or_else(|| Exit::Usage("the command is missing".to_owned()))?;

    // Use an anonymous file, not a pipe. If `kv` were killed, a pipe would close early, and the command would mistake a
    // partial message for the whole.
    let input = tempfile::tempfile()
        .and_then(|mut file| file.write_all(&delivery.value).and_then(|()| file.rewind()).map(|()| file))
        .map_err(|error| Exit::Failure(format!("can't write the message to a temporary file: {error}; set TMPDIR")))?;
    let key = delivery.key.as_deref().filter(|key| key.len() <= KEY_BYTES_MAX && !key.contains(&0));
    let mut command = Command::new(program);
    command.args(arguments).stdin(input).env("KV_MESSAGE_KEY", OsStr::from_bytes(key.unwrap_or_default()));
    command.env("KV_MESSAGE_PARTITION", delivery.partition.to_string());
    command.env("KV_MESSAGE_OFFSET", delivery.offset.to_string());
    command.env("KV_MESSAGE_ATTEMPTS", delivery.attempts().to_string());
    ProcessTree::start(&mut command).map_err(|error| not_started(program, &error))
}
