//! Prints to the standard output. If its reader has gone away (`| head`), the program ends without a panic.

use std::io::Write;

/// The exit status that a shell reports for a program that wrote into a closed pipe.
const STATUS_CLOSED_PIPE: i32 = 141;

/// Prints a line.
pub(crate) fn print_line(line: impl std::fmt::Display) {
    if writeln!(std::io::stdout(), "{line}").is_err() {
        std::process::exit(STATUS_CLOSED_PIPE);
    }
}
