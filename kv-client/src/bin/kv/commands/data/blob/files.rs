//! The local side of a blob transfer: a file, or `-` for standard input or output.
//!
//! Reads and writes run on blocking threads, so that the client keeps serving its connections and renewing its lease
//! while a pipe is stalled.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, IsTerminal, Read, Write},
    os::fd::AsFd,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures_util::{Stream, stream};
use kv_client::{Bytes, blobs::PIECE_BYTES};
use kv_common::text::shown_path;
use tokio::task::spawn_blocking;

use super::replacement::Replacement;
use crate::output::{exit::Exit, shown};

/// The file or standard input that `blob put` uploads.
pub(super) struct Source {
    file: File,
    /// The input's size in bytes, or `None` if it is not a regular file, for example a pipe.
    pub(super) size: Option<u64>,
    /// The file's name without its directory; `None` for a pipe or a standard stream.
    pub(super) name: Option<OsString>,
}

impl Source {
    pub(super) fn open(path: &Path) -> Result<Self, Exit> {
        let open = || {
            let file =
                if is_standard(path) { io::stdin().as_fd().try_clone_to_owned()?.into() } else { File::open(path)? };
            let metadata = file.metadata()?;
            if metadata.is_dir() {
                return Err(io::ErrorKind::IsADirectory.into());
            }

            let size = metadata.is_file().then_some(metadata.len());
            let is_descriptor = ["-", "/dev/stdin"].map(Path::new).contains(&path) || path.starts_with("/dev/fd");
            let name = path.file_name().filter(|_| metadata.is_file() && !is_descriptor).map(OsString::from);
            Ok(Self { file, size, name })
        };
        open().map_err(|error: io::Error| Exit::Usage(format!("{} can't be read: {error}", shown_path(path))))
    }

    /// Streams the input in chunks of the size in which blobs are stored, so that the client can write each chunk
    /// without copying it. The last chunk may be smaller.
    pub(super) fn chunks(self) -> impl Stream<Item = io::Result<Vec<u8>>> {
        stream::try_unfold(Some(self.file), |file| async {
            let Some(file) = file else { return Ok(None) };
            let mut chunk = Vec::with_capacity(PIECE_BYTES);
            let read = spawn_blocking(move || {
                let is_full = (&file).take(PIECE_BYTES as u64).read_to_end(&mut chunk)? == PIECE_BYTES;
                Ok(Some((chunk, is_full.then_some(file))))
            });
            read.await?
        })
    }
}

/// The file or standard output that `blob get` writes to. An existing regular file is replaced only once the download
/// is complete.
pub(super) struct Sink {
    file: Arc<File>,
    path: PathBuf,
    replacement: Option<Replacement>,
}

impl Sink {
    pub(super) async fn open(path: &Path) -> Result<Self, Exit> {
        Self::create(path.to_owned()).await.map_err(|error| not_written(path, &error))
    }

    async fn create(path: PathBuf) -> io::Result<Self> {
        let (file, replacement) = match fs::symlink_metadata(&path) {
            _ if is_standard(&path) => (io::stdout().as_fd().try_clone_to_owned()?.into(), None),
            // Write directly, since a rename would replace the device, pipe or symlink itself. Opening a named pipe
            // blocks until it has a reader.
            Ok(old) if !old.is_file() => {
                let path = path.clone();
                (spawn_blocking(move || File::create(path)).await??, None)
            }
            // Create the temporary file on this thread. On another thread, it could be created after a signal has
            // already stopped the command.
            old => {
                let (file, replacement) = Replacement::begin(&path, old.ok())?;
                (file, Some(replacement))
            }
        };
        Ok(Self { file: Arc::new(file), path, replacement })
    }

    pub(super) fn is_terminal(&self) -> bool {
        self.file.is_terminal()
    }

    /// Returns a message that tells the user what state the output is in after a failed download.
    pub(super) fn state(&self) -> &'static str {
        if self.replacement.is_some() { "The file is unchanged." } else { "The output is incomplete; discard it." }
    }

    pub(super) async fn write(&mut self, chunk: Bytes) -> Result<(), Exit> {
        let chunk = if self.is_terminal() { escaped(&chunk) } else { chunk };
        let mut file = self.file.clone();
        let written = async { spawn_blocking(move || file.write_all(&chunk)).await? };
        written.await.map_err(|error| not_written(&self.path, &error))
    }

    pub(super) fn finish(self) -> Result<(), Exit> {
        let Some(replacement) = self.replacement else { return Ok(()) };
        replacement.finish(&self.file).map_err(|error| not_written(&self.path, &error))
    }
}

/// Escapes all control characters except newlines, so that a terminal does not interpret them.
fn escaped(chunk: &[u8]) -> Bytes {
    chunk.split(|byte| *byte == b'\n').map(shown).collect::<Vec<_>>().join("\n").into()
}

fn is_standard(path: &Path) -> bool {
    path.as_os_str() == "-"
}

fn not_written(path: &Path, error: &io::Error) -> Exit {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Exit::OutputClosed,
        _ if is_standard(path) => Exit::Failure(format!("standard output: {error}")),
        _ => Exit::Failure(format!("{} can't be written: {error}", shown_path(path))),
    }
}
