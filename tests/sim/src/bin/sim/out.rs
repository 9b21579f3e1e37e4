//! Prints to standard output. If the reader closes the pipe, as with `| head`, the process exits instead of panicking.

use std::io::Write;

/// The exit status that a shell reports for a process killed by writing to a closed pipe.
const STATUS_CLOSED_PIPE: i32 = 141;

/// Prints a line to standard output, and exits the process if the write fails.
pub(crate) fn print_line(line: impl std::fmt::Display) {
    if writeln!(std::io::stdout(), "{line}").is_err() {
        std::process::exit(STATUS_CLOSED_PIPE);
    }
}
