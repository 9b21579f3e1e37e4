//! Reads a history in any supported format, which is detected from the start of the file.

use std::{
    fs::File,
    io::{BufRead, BufReader, Read},
    path::Path,
};

use kv_common::text;
use kv_judge::history::{History, ReadError, jepsen::JepsenHistory, run::Run};

/// Maximum size of a history that isn't in JSON Lines format, in bytes. Such files are read into memory in full.
const TEXT_BYTES_MAX: u64 = 1 << 30;

/// A function that parses a Jepsen history, ordering its entries either by line or by timestamp.
type JepsenReader = fn(&str) -> Result<JepsenHistory, ReadError>;

/// A parsed history, in one of the supported formats.
#[derive(Debug)]
pub(crate) enum Input {
    /// A history recorded by one of kv's own tools.
    Run(Box<Run>),
    /// A history in one of Jepsen's formats.
    Jepsen(JepsenHistory),
}

/// Reads and parses the history file at `path`. Accepts UTF-8, or UTF-16 with a byte order mark.
///
/// JSON Lines is parsed line by line, so that a large history is only held in memory once. Other files are
/// read in full first.
pub(crate) fn read(path: &Path, read_jepsen: JepsenReader) -> Result<Input, String> {
    let file = File::open(path).map_err(|fault| fault.to_string())?;
    let mut input = text::reader(BufReader::new(file)).map_err(|fault| fault.to_string())?;
    let mut beginning = Vec::new();
    input.by_ref().take(1 << 20).read_to_end(&mut beginning).map_err(|fault| fault.to_string())?;
    let input = BufReader::with_capacity(1 << 20, beginning.chain(input));
    if is_run(&beginning) {
        return read_run(input);
    }

    let mut bytes = Vec::new();
    input.take(TEXT_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|fault| fault.to_string())?;
    if bytes.len() as u64 > TEXT_BYTES_MAX {
        return Err(format!("larger than {TEXT_BYTES_MAX} bytes, and not in JSON Lines format"));
    }

    match str::from_utf8(&bytes) {
        Ok(text) => read_text(text, read_jepsen),
        // A register log can have arbitrary text between its operations, so invalid bytes are tolerated there. The
        // other formats don't allow them.
        Err(_) => match read_jepsen(&String::from_utf8_lossy(&bytes)) {
            Ok(log) if !has_replaced_bytes(&log) => Ok(Input::Jepsen(log)),
            _ => read_text(&text::decode(&bytes)?, read_jepsen),
        },
    }
}

fn has_replaced_bytes(log: &JepsenHistory) -> bool {
    format!("{log:?}").contains(char::REPLACEMENT_CHARACTER)
}

/// Returns whether `beginning` looks like the start of a history in kv's JSON Lines format: a JSON object that isn't a
/// Jepsen operation, which would have a `process` field.
fn is_run(beginning: &[u8]) -> bool {
    let rest = beginning.trim_ascii_start().strip_prefix(b"{");
    let first = serde_json::Deserializer::from_slice(beginning).into_iter::<serde_json::Value>().next();
    let is_jepsen = matches!(first, Some(Ok(first)) if first.get("process").is_some() && first["type"] != "about");
    rest.is_some_and(|rest| rest.trim_ascii_start().starts_with(b"\"")) && !is_jepsen
}

fn read_run(input: impl BufRead) -> Result<Input, String> {
    Run::read(input).map(|run| Input::Run(Box::new(run))).map_err(|fault| fault.to_string())
}

fn read_text(text: &str, read_jepsen: JepsenReader) -> Result<Input, String> {
    if is_run(text.as_bytes()) {
        return read_run(text.as_bytes());
    }
    if is_printed(text) {
        let history = text.parse::<History>().map_err(|fault| fault.to_string())?.in_order()?;
        return Ok(Input::Run(Box::new(Run { history, ..Run::default() })));
    }
    read_jepsen(text).map(Input::Jepsen).map_err(|fault| fault.to_string())
}

/// Returns whether `text` is a history in the format that the simulator prints: `7 c2 120@3500 put ...`.
fn is_printed(text: &str) -> bool {
    let mut lines = text.lines().filter(|line| !line.trim().is_empty() && !line.starts_with('#'));
    let Some(line) = lines.next() else { return false };
    let words: Vec<_> = line.split_ascii_whitespace().take(3).collect();
    matches!(words.as_slice(), [_, client, moment] if client.starts_with('c') && moment.contains('@'))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: &str = "{\"type\":\"about\",\"format\":1,\"workload\":\"K\u{f6}ln\"}\n\
        {\"type\":\"invoke\",\"id\":0,\"client\":1,\"event\":1,\"micros\":0,\"f\":\"put\",\"key\":\"stra\u{df}e\",\"value\":\"v\"}\n\
        {\"type\":\"ok\",\"id\":0,\"event\":2,\"micros\":9,\"revision\":6}\n";
    const PRINTED: &str =
        "# printed\n0 c1 1@0 put k v0 sync => 2@9 written 6\n1 c1 3@10 get k linearizable => 4@20 read 6:v0 age:0\n";
    const REGISTER: &str = "0 :invoke :write 1\n0 :ok :write 1\n1 :invoke :read nil\n1 :ok :read 2\n";

    fn read_bytes(bytes: &[u8]) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        read(file.path(), kv_judge::history::jepsen::read).map(|input| format!("{input:?}"))
    }

    #[test]
    fn a_history_reads_the_same_however_it_was_saved() {
        for text in [RUN, PRINTED, REGISTER] {
            let clean = read_bytes(text.as_bytes()).unwrap();
            for ends in ["\n", "\r\n"] {
                let text = text.replace('\n', ends);
                let marked = format!("\u{feff}{text}");
                let utf16 =
                    |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
                for saved in [
                    text.clone().into_bytes(),
                    marked.clone().into_bytes(),
                    utf16(&marked, u16::to_le_bytes),
                    utf16(&marked, u16::to_be_bytes),
                ] {
                    assert_eq!(read_bytes(&saved).as_ref(), Ok(&clean), "{ends:?}: {saved:?}");
                }
            }
        }
    }

    #[test]
    fn other_bytes_are_refused_where_they_would_be_misread() {
        let log = |logged: &[u8], value: &[u8]| {
            let lines = [b"INFO ".as_slice(), logged, b"\n0 :invoke :write ", value, b"\n0 :ok :write ", value, b"\n"];
            read_bytes(&lines.concat())
        };
        assert!(log(b"\xfc", b"1").is_ok(), "what a logger writes between operations is not read");
        assert_eq!(log(b"", b"\xfc").unwrap_err(), "line 2: the byte 0xfc is not valid UTF-8; save the file as UTF-8");
    }

    #[test]
    fn a_line_that_ends_with_a_return_counts_as_one() {
        let damaged = RUN.replace("\"event\":2", "\"event\":x").replace('\n', "\r\n");
        assert!(read_bytes(damaged.as_bytes()).unwrap_err().starts_with("line 3:"));
    }
}
