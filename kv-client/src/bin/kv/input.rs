//! Reads user input: files, confirmation prompts, and the value of a `put`, whose bytes are used verbatim.

use std::{
    ffi::OsStr,
    fs::File,
    io::{self, Read, Write},
    os::{fd::AsFd, unix::ffi::OsStrExt},
    path::Path,
};

use kv_client::VALUE_BYTES_MAX;

use crate::output::{exit::Exit, shown};

/// Opens the file at `path`, or standard input for `-`. Returns it along with a display name for error messages.
///
/// # Errors
/// Fails if the file can't be opened, or is a directory.
pub(crate) fn open(path: &Path) -> Result<(File, String), Exit> {
    let (file, name) = match path.as_os_str().as_bytes() {
        b"-" => (io::stdin().as_fd().try_clone_to_owned().map(File::from), "standard input".to_owned()),
        name => (File::open(path), shown(name)),
    };
    match file {
        Ok(file) if file.metadata().is_ok_and(|is| is.is_dir()) => Err(Exit::Usage(format!("{name} is a directory"))),
        Ok(file) => Ok((file, name)),
        Err(error) => Err(Exit::Usage(format!("{name}: {error}"))),
    }
}

/// Asks a yes/no question on the terminal.
///
/// # Errors
/// Fails with the message `if_declined` unless the user answers "y" or "yes".
pub(crate) fn confirm(question: &str, if_declined: &str) -> Result<(), Exit> {
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    let read = io::stderr().flush().and_then(|()| io::stdin().read_line(&mut answer));
    let is_confirmed = read.is_ok() && ["y", "yes"].contains(&answer.trim().to_lowercase().as_str());
    if is_confirmed { Ok(()) } else { Err(Exit::Failure(if_declined.to_owned())) }
}

/// Returns the value to write, taken from a command-line argument or from a file. In both, `-` stands for standard
/// input.
///
/// # Errors
/// Fails if the file or standard input can't be read, or is larger than [`VALUE_BYTES_MAX`].
pub(crate) fn value(argument: Option<&OsStr>, file: Option<&Path>) -> Result<Vec<u8>, Exit> {
    match (argument, file) {
        (Some(dash), _) if dash == "-" => read(Path::new(dash)),
        (Some(value), _) => Ok(value.as_bytes().to_vec()),
        (None, Some(path)) => read(path),
        (None, None) => Err(Exit::Usage("no value: give it as an argument, with - or with --file".to_owned())),
    }
}

/// Reads a value until EOF, and fails if it exceeds the maximum value size. Stops one byte past the limit, so that an
/// endless input can't exhaust memory.
fn read(path: &Path) -> Result<Vec<u8>, Exit> {
    let (file, name) = open(path)?;
    let mut value = Vec::new();
    let bound = VALUE_BYTES_MAX as u64 + 1;
    file.take(bound).read_to_end(&mut value).map_err(|error| Exit::Failure(format!("{name}: {error}")))?;
    if value.len() > VALUE_BYTES_MAX {
        return Err(Exit::Usage(format!("{name} is longer than the maximum value size of {VALUE_BYTES_MAX} bytes")));
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_file_is_read_verbatim_as_the_value() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&path, b"\xff\n\0").unwrap();
        assert_eq!(value(None, Some(&path)).unwrap(), b"\xff\n\0");
        std::fs::write(&path, vec![0; VALUE_BYTES_MAX + 1]).unwrap();
        assert_matches!(value(None, Some(&path)), Err(Exit::Usage(_)));
        assert_matches!(value(None, Some(Path::new("/no/such/file"))), Err(Exit::Usage(_)));
        assert_eq!(value(Some(OsStr::new("a b")), None).unwrap(), b"a b");
    }
}
