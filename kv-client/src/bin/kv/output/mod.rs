//! Prints results to standard output, as tables for humans, JSON for programs or raw bytes for pipes.

pub(crate) mod exit;
pub(crate) mod pipe;
pub(crate) mod progress;
pub(crate) mod records;

use std::{
    cell::Cell,
    io::{self, IsTerminal, Write},
    time::Duration,
};

use comfy_table::{Table, presets};
pub(crate) use kv_client::console::shown;
use kv_common::json_bytes::Rule;
use memchr::{memchr, memchr2};
use serde_json::{Value, json};

use self::exit::Exit;

/// How long to let a pending write to standard output finish once a signal has arrived. The write is not abandoned
/// immediately, because the reading process may already have received all of its data.
pub(crate) const LAST_WRITE_MAX: Duration = Duration::from_secs(1);

/// The output format for command results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// Human-readable tables
    Table,
    /// A JSON object; scan and watch print one object per line
    Json,
    /// The value's exact bytes, a bare number, or lines of tab-separated fields
    Raw,
}

/// Writes results to standard output.
#[derive(Debug)]
pub(crate) struct Output {
    /// The output format selected with `--output`. The default is a table on a terminal, and raw otherwise.
    pub(crate) format: Format,
    is_terminal: bool,
    /// Whether the user chose the format. Only then may an entry span several raw lines.
    is_chosen: bool,
    /// Whether [`Output::raw_line`] altered a key or value to keep it on one line.
    has_altered: Cell<bool>,
}

impl Output {
    /// Creates an output with the given format. The default is a table if standard output is a terminal, and raw
    /// otherwise.
    pub(crate) fn new(format: Option<Format>) -> Self {
        let is_terminal = io::stdout().is_terminal();
        let usual = if is_terminal { Format::Table } else { Format::Raw };
        Self {
            format: format.unwrap_or(usual),
            is_terminal,
            is_chosen: format.is_some(),
            has_altered: Cell::new(false),
        }
    }

    /// Writes `bytes` to standard output verbatim.
    ///
    /// # Errors
    /// Fails if the write fails, for example because the reader closed the pipe.
    pub(crate) fn bytes(&self, bytes: &[u8]) -> Result<(), Exit> {
        write(bytes)
    }

    /// Writes one chunk of a large result to standard output. The write runs on a blocking thread, so connections and
    /// signals are still served while a slow reader stalls it.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Output::bytes`].
    pub(crate) async fn write_chunk(&self, bytes: Vec<u8>) -> Result<(), Exit> {
        if bytes.is_empty() {
            return Ok(());
        }
        let written = tokio::task::spawn_blocking(move || write(&bytes)).await;
        written.unwrap_or_else(|error| Err(Exit::Failure(format!("standard output: {error}"))))
    }

    /// Appends a raw output line to `text`: the fields and the value, separated by tabs. They are escaped on a
    /// terminal.
    ///
    /// Unless the user asked for raw output, an entry is always exactly one line, since a script would take further
    /// lines for other entries. A value's final newline then ends the line, and a field or value that would still break
    /// the line is escaped. Both make the line ambiguous, which [`Output::check_exact`] reports.
    pub(crate) fn raw_line(&self, text: &mut Vec<u8>, fields: &[&[u8]], value: Option<&[u8]>) {
        // A message has no fields. Its final newline is its line ending, as in the input of `kv publish`.
        let loses_newline = !self.is_chosen && !fields.is_empty() && value.is_some_and(|value| value.ends_with(b"\n"));
        let has_separator = |field: &[u8]| memchr2(b'\t', b'\n', field).is_some();
        let fields = fields.iter().map(|field| (*field, !self.is_chosen && has_separator(field)));
        let value = value.map(|value| match self.escapes(value) {
            false if !self.is_chosen => (value.trim_suffix(b"\n"), false),
            is_escaped => (value, is_escaped),
        });

        for (field, is_escaped) in fields.chain(value) {
            if (is_escaped || loses_newline) && !self.has_altered.replace(true) {
                eprintln!("kv: a tab or line break in a key or value is escaped or dropped; -o json prints it exactly");
            }
            match is_escaped || self.is_terminal {
                true => text.extend_from_slice(shown(field).as_bytes()),
                false => text.extend_from_slice(field),
            }
            text.push(b'\t');
        }
        text.pop();
        text.push(b'\n');
    }

    /// Fails if [`Output::raw_line`] altered any entry, so that a script doesn't mistake the output for the stored
    /// data. Commands that list data call this after their last line. Commands that write don't, because a script
    /// would retry the write.
    pub(crate) fn check_exact(&self) -> Result<(), Exit> {
        let message = "the output is complete, but not exact; pass -o json, or -o raw for unescaped bytes";
        if self.has_altered.get() { Err(Exit::Failure(message.to_owned())) } else { Ok(()) }
    }

    /// Returns whether `value` has several lines, and is therefore escaped in the default output to a pipe or file.
    pub(crate) fn escapes(&self, value: &[u8]) -> bool {
        !self.is_chosen && !self.is_terminal && memchr(b'\n', value.trim_suffix(b"\n")).is_some()
    }

    /// Writes a line to standard output.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Output::bytes`].
    pub(crate) fn line(&self, line: impl std::fmt::Display) -> Result<(), Exit> {
        self.bytes(format!("{line}\n").as_bytes())
    }

    /// Prints the result of a successful command: `OK` and `summary` as a table, `object` as JSON, or the number `raw`.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Output::bytes`].
    pub(crate) fn success(&self, summary: &str, object: &Value, raw: u64) -> Result<(), Exit> {
        match self.format {
            Format::Table => self.line(format!("OK  {summary}")),
            Format::Raw => self.line(raw),
            Format::Json => {
                let mut line = Vec::new();
                json_line(&mut line, object);
                self.bytes(&line)
            }
        }
    }
}

/// Writes a line to standard error. Unlike `eprintln!`, does not panic if the write fails, for example on a full disk.
pub(crate) fn log(line: impl std::fmt::Display) {
    let _nowhere_to_report = writeln!(io::stderr(), "{line}");
}

fn write(bytes: &[u8]) -> Result<(), Exit> {
    let mut out = io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).map_err(write_error)
}

fn write_error(error: io::Error) -> Exit {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Exit::OutputClosed,
        _ => Exit::Failure(format!("standard output: {error}")),
    }
}

/// Formats a header and rows as a borderless table.
pub(crate) fn table<const COLUMNS: usize>(header: [&str; COLUMNS], rows: Vec<[String; COLUMNS]>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header.to_vec());
    for row in rows {
        table.add_row(row.to_vec());
    }
    for column in 0..COLUMNS {
        if let Some(column) = table.column_mut(column) {
            column.set_padding((0, 2));
        }
    }
    table.trim_fmt()
}

/// Formats a byte count in the largest binary unit that fits, rounding down, for example "5 GiB".
pub(crate) fn bytes(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let index = (0..units.len()).rev().find(|index| bytes >> (10 * index) > 0).unwrap_or(0);
    format!("{} {}", bytes >> (10 * index), units[index])
}

/// Adds `bytes` to a JSON object: as a string in the field `name` if they are valid UTF-8, and otherwise hex-encoded in
/// `{name}_hex`.
pub(crate) fn json_bytes(object: &mut Value, name: &str, bytes: &[u8]) {
    let (name, text) = Rule::Utf8OrHex.field(name, bytes);
    object[&*name] = json!(text);
}

/// Appends `object` to `text` as one line of JSON. Escapes all control characters, including those that JSON allows but
/// that a terminal would interpret.
pub(crate) fn json_line(text: &mut Vec<u8>, object: &Value) {
    let line = serde_json::to_string(object).expect("a JSON value can be serialized");
    // JSON only allows DEL and the C1 controls, whose UTF-8 begins with 0xc2. Most lines have neither byte.
    let may_have_controls = memchr2(0x7f, 0xc2, line.as_bytes()).is_some();
    let mut rest = line.as_str();
    while may_have_controls
        && let Some((at, control)) = rest.char_indices().find(|(_, character)| character.is_control())
    {
        text.extend_from_slice(format!("{}\\u{:04x}", &rest[..at], u32::from(control)).as_bytes());
        rest = &rest[at + control.len_utf8()..];
    }
    text.extend_from_slice(rest.as_bytes());
    text.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_utf8_bytes_stay_readable() {
        let mut object = json!({});
        json_bytes(&mut object, "value", "g\u{fc}n".as_bytes());
        json_bytes(&mut object, "key", b"\xff\x00");
        assert_eq!(object, json!({ "value": "g\u{fc}n", "key_hex": "ff00" }));
        assert_eq!((shown("\u{fc}".as_bytes()), shown(b"a\n")), ("\u{fc}".to_owned(), "a\\n".to_owned()));
    }

    #[test]
    fn a_terminal_gets_no_control_characters() {
        let mut text = Vec::new();
        json_line(&mut text, &json!("\u{1b}\u{7f}\u{9b}\u{fc}"));
        let terminal = Output { is_terminal: true, ..Output::new(Some(Format::Raw)) };
        terminal.raw_line(&mut text, &[b"a\tb"], Some(b"\x1b[2J"));
        assert_eq!(String::from_utf8(text).unwrap(), "\"\\u001b\\u007f\\u009b\u{fc}\"\na\\tb\t\\x1b[2J\n");
    }

    #[test]
    fn bytes_are_shown_in_the_greatest_unit() {
        assert_eq!([bytes(0), bytes(1_023), bytes(1_024), bytes(5 << 30)], ["0 B", "1023 B", "1 KiB", "5 GiB"]);
    }

    #[test]
    fn a_table_has_no_borders_and_no_trailing_space() {
        let text = table(["NODE", "X"], vec![["1".into(), "yes".into()], ["12".into(), String::new()]]);
        assert_eq!(text, "NODE  X\n1     yes\n12");
    }
}
