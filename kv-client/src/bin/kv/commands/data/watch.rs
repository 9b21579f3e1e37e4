//! `watch`: prints changes to keys as they happen.
//!
//! Invariant: the resume token printed on exit covers only events that were written out completely. If a signal arrives
//! and the output stays blocked for more than a second, a watch resumed from that token repeats the events of the
//! unfinished write, and misses none.

use std::pin::pin;

use futures_util::FutureExt;
use kv_client::{
    Client, ErrorKind, Event, WatchToken, Watching,
    console::{Told, options::Watch},
};
use serde_json::json;
use tokio::time::timeout;

use crate::output::{Format, LAST_WRITE_MAX, Output, exit::Exit, json_bytes, json_line, pipe::Pipe};

/// Approximate maximum size of one write to standard output, in bytes. Watch events that have already arrived are
/// batched up to this size.
const BATCH_BYTES: usize = 64 * 1024;

/// Runs `kv watch` until a signal arrives, the cluster rejects the watch or standard output is closed. Keeps retrying
/// through outages of any length.
pub(crate) async fn run(client: Client, watch: Watch, output: &Output) -> Result<(), Exit> {
    let mut watching = watch.start(&client).await?;
    let mut written = watching.token();
    let ended = follow(&mut watching, &mut written, &watch, output).await;
    let resume = format!("To resume from here, watch the same keys with --after {written}");
    match ended {
        Ok(()) => {
            eprintln!("{resume}");
            Ok(())
        }
        Err(Exit::Error(error)) => Err(Exit::stopped(error, resume)),
        Err(other) => Err(other),
    }
}

async fn follow(watching: &mut Watching, written: &mut WatchToken, watch: &Watch, output: &Output) -> Result<(), Exit> {
    let mut text = Vec::new();
    let mut signalled = pin!(crate::signals::interrupted());
    let pipe = Pipe::of_output();
    match output.format {
        Format::Json => json_line(&mut text, &json!({ "event": "started", "token": written.to_string() })),
        Format::Table => eprintln!("watching; press Ctrl-C to stop"),
        Format::Raw => {}
    }

    loop {
        // Batch the events that have already arrived into one write. `written` advances only after a write completes,
        // so a watch that resumes from it misses nothing.
        let ready = if text.len() < BATCH_BYTES { watching.next().now_or_never() } else { None };
        if !matches!(ready, Some(Some(Ok(_)))) {
            let mut writing = pin!(output.write_chunk(std::mem::take(&mut text)));
            tokio::select! {
                // Polling for the signals first installs their handlers before anything is printed.
                biased;
                () = &mut signalled => {
                    if timeout(LAST_WRITE_MAX, writing).await.is_ok_and(|result| result.is_ok()) {
                        *written = watching.token();
                    }
                    return Ok(());
                }
                result = &mut writing => result?,
            }
            *written = watching.token();
        }

        let next = match ready {
            Some(next) => next,
            None => tokio::select! {
                next = watching.next() => next,
                () = &mut signalled => return Ok(()),
                () = pipe.closed() => return Err(Exit::OutputClosed),
            },
        };
        let event = match next {
            Some(Err(error)) if !matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Denied) => {
                eprintln!("kv: {error}");
                continue;
            }
            Some(event) => event?,
            None => return Ok(()),
        };

        if event == Event::HistoryLost && !watch.catch_up {
            eprintln!("kv: the watch missed changes; with --catch-up, it can usually resume without listing all keys");
        }

        let fields = Told::of(&event, watch.keys_only);
        match (output.format, fields.key) {
            (Format::Json, _) => json_line(&mut text, &as_json(&fields, &watching.token())),
            _ if fields.is_progress() => {}
            (Format::Table, _) => text.extend((fields.line() + "\n").bytes()),
            (Format::Raw, Some((key, _))) => output.raw_line(&mut text, &[fields.kind.as_bytes(), key], fields.value),
            (Format::Raw, None) => output.raw_line(&mut text, &[fields.kind.as_bytes()], None),
        }
    }
}

fn as_json(fields: &Told, token: &WatchToken) -> serde_json::Value {
    let mut object = json!({ "event": fields.kind, "token": token.to_string() });
    if let Some((key, revision)) = fields.key {
        json_bytes(&mut object, "key", key);
        object["revision"] = json!(revision.0);
    }
    if let Some(value) = fields.value {
        json_bytes(&mut object, "value", value);
    }
    object
}
