//! Prints JSON lines that `kv import` can read, in such a way that an unfinished output is never valid JSON.
//!
//! A pipeline hides the exit code of its first command, and a killed process can't mark its output. So the end of the
//! last line is held back until more lines follow or the output is complete.

use std::{
    fs::File,
    io::{self, IsTerminal, Write},
    os::fd::AsFd,
};

use nix::libc::PIPE_BUF;
use serde_json::Value;

use super::{exit::Exit, json_line, write_error};

const LINE_END: &[u8] = b"}\n";

/// Writes JSON objects to standard output, one per line. Unless the output is a terminal, the last object stays
/// unclosed until [`Self::finish`] is called.
#[derive(Debug, Default)]
pub(crate) struct Records {
    held_back: Vec<u8>,
}

impl Records {
    /// Writes `objects`, on a blocking thread like [`Output::write_chunk`](super::Output::write_chunk).
    pub(crate) async fn write(&mut self, objects: impl IntoIterator<Item = Value>) -> Result<(), Exit> {
        let mut text = std::mem::take(&mut self.held_back);
        objects.into_iter().for_each(|object| json_line(&mut text, &object));
        if !io::stdout().is_terminal() {
            self.held_back = text.split_off(text.len().saturating_sub(LINE_END.len()));
        }
        write(text).await
    }

    /// Returns whether the output so far ends with an unclosed object.
    pub(crate) fn is_open(&self) -> bool {
        !self.held_back.is_empty()
    }

    /// Closes the last object.
    pub(crate) async fn finish(&mut self) -> Result<(), Exit> {
        write(std::mem::take(&mut self.held_back)).await
    }
}

async fn write(text: Vec<u8>) -> Result<(), Exit> {
    // Bypass the buffer of `io::stdout`, which would split the text at the end of a line.
    let writing = move || write_in_pieces(File::from(io::stdout().as_fd().try_clone_to_owned()?), &text);
    tokio::task::spawn_blocking(writing).await.unwrap_or_else(|error| Err(error.into())).map_err(write_error)
}

/// Writes `text` in pieces that a pipe accepts atomically, and that end within an object. If the process is killed
/// while it waits for a slow reader, the output therefore never ends with a complete line.
fn write_in_pieces(mut out: impl Write, mut text: &[u8]) -> io::Result<()> {
    while text.len() > PIPE_BUF {
        let is_at_line_end = text[PIPE_BUF - 1..=PIPE_BUF].contains(&b'\n');
        let (piece, rest) = text.split_at(if is_at_line_end { PIPE_BUF - LINE_END.len() } else { PIPE_BUF });
        out.write_all(piece)?;
        text = rest;
    }
    out.write_all(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Collects the text written so far, and checks it after every write.
    struct Pipe(Vec<u8>);

    impl Write for Pipe {
        fn write(&mut self, piece: &[u8]) -> io::Result<usize> {
            assert!(piece.len() <= PIPE_BUF);
            self.0.extend(piece);
            assert!(!self.0.trim_ascii_end().ends_with(b"}"), "complete after {} bytes", self.0.len());
            Ok(piece.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn no_piece_ends_with_a_complete_object() {
        for length in 0..130 {
            let lines = format!("{{\"key\":\"{}\"}}\n", "k".repeat(length)).repeat(1_000);
            let text = lines.as_bytes().strip_suffix(LINE_END).unwrap();
            let mut pipe = Pipe(Vec::new());
            write_in_pieces(&mut pipe, text).unwrap();
            assert_eq!(pipe.0, text);
        }
    }
}
