//! Reads the configuration file: flat TOML with the fields of [`Keys`], in any text encoding that editors commonly
//! produce.

use std::path::Path;

use clap::Args;
use kv_common::text::shown_path;
use kv_server::Failure;

use super::keys::{Keys, config_error};

/// Reads and parses the configuration file at `path`.
pub(super) fn read(path: &Path) -> Result<Keys, Failure> {
    let named = |message: String| config_error(format!("{}: {message}", shown_path(path)));
    let bytes = std::fs::read(path).map_err(|error| named(format!("can't be read: {error}")))?;
    parse_bytes(&bytes).map_err(named)
}

pub(super) fn parse_bytes(bytes: &[u8]) -> Result<Keys, String> {
    parse(&kv_common::text::decode(bytes)?)
}

pub(super) fn parse(text: &str) -> Result<Keys, String> {
    let table: toml::Table = text.parse().map_err(|error| describe(text, &error))?;
    let command = Keys::augment_args(clap::Command::new("keys"));
    let known: Vec<_> = command.get_arguments().map(|argument| argument.get_id().as_str()).collect();
    if let Some(key) = table.keys().find(|key| !known.contains(&key.as_str())) {
        let nearest = known
            .iter()
            .map(|name| (strsim::jaro_winkler(key, name), name))
            .max_by(|one, other| one.0.total_cmp(&other.0));
        return Err(match nearest {
            Some((likeness, name)) if likeness > 0.7 => format!("there is no key `{key}`; did you mean `{name}`?"),
            _ => format!("there is no key `{key}`; the keys are {}", known.join(", ")),
        });
    }
    // Parse the text again instead of converting the table, so that errors include a line number.
    toml::from_str(text).map_err(|error| describe(text, &error))
}

/// Formats a TOML error together with its source line. Adds a hint for two common mistakes: a character that only looks
/// like a space or a quote, and an unquoted size with a unit.
fn describe(text: &str, error: &toml::de::Error) -> String {
    let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
    let begin = before.rfind('\n').map_or(0, |end| end + 1);
    let line = text[begin..].lines().next().unwrap_or_default();
    let is_lookalike = |one: &char| !one.is_ascii() && (one.is_whitespace() || LOOKALIKES.contains(one));
    let hint = line.chars().find(is_lookalike).map(|one| {
        format!(
            "; the line has the character U+{:04X}, which is common in pasted text: type a plain space or quote",
            u32::from(one)
        )
    });
    let hint = hint.or_else(|| {
        let (_, value) = line.split_once('=')?;
        let value = value.split('#').next()?.trim();
        let is_bare_size = value.ends_with(['B', 'b']) && kv_common::text::size(value).is_ok();
        is_bare_size.then(|| format!("; a size with a unit needs quotes: \"{value}\""))
    });
    format!("{}{}", error.to_string().trim_end(), hint.unwrap_or_default())
}

/// Characters that are easily pasted by accident: typographic quotes and zero-width spaces.
const LOOKALIKES: [char; 9] = ['“', '”', '„', '‘', '’', '«', '»', '\u{200b}', '\u{feff}'];

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: &str = "node = 2\ncluster = \"1=a:1,2=b:2\"\ninsecure = true\nshards = 1_000\nzone = \"Zürich\"\n";

    #[test]
    fn a_file_has_the_same_meaning_in_every_encoding() {
        let clean = format!("{:?}", parse(CLEAN).unwrap());
        let marked = format!("\u{feff}{}", CLEAN.replace('\n', "\r\n"));
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [marked.as_bytes(), &utf16] {
            assert_eq!(format!("{:?}", parse_bytes(bytes).unwrap()), clean);
        }
        let latin = parse_bytes(b"node = 1\nzone = \"Z\xfcrich\"").unwrap_err();
        assert!(latin.contains("line 2"), "{latin}");
        assert!(latin.contains("UTF-8"), "{latin}");
    }

    #[test]
    fn numbers_and_booleans_may_be_quoted_under_every_key() {
        let clean = format!("{:?}", parse(CLEAN).unwrap());
        let quoted = CLEAN.replace("= 2", "= \"2\"").replace("true", "'True'").replace("1_000", "\" 1000 \"");
        assert_eq!(format!("{:?}", parse(&quoted).unwrap()), clean);

        // Every key that accepts a bare value also accepts it in quotes.
        let command = Keys::augment_args(clap::Command::new("keys"));
        for key in command.get_arguments().map(|argument| argument.get_id().as_str()) {
            for value in ["7", "true"] {
                if let Ok(bare) = parse(&format!("{key} = {value}")) {
                    let quoted = parse(&format!("{key} = \"{value}\"")).map(|keys| format!("{keys:?}"));
                    assert_eq!(quoted, Ok(format!("{bare:?}")), "{key}");
                }
            }
        }

        for (text, line) in [("shards = \"many\"", "line 1"), ("node = 1\ninsecure = \"maybe\"", "line 2")] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(line), "{error}");
        }

        for text in ["shards\u{a0}= 3", "shards =\u{a0}3", "zone = “north”"] {
            let error = parse(&format!("node = 1\n{text}\n")).unwrap_err();
            assert!(error.contains("line 2"), "{error}");
            assert!(error.contains("U+"), "{error}");
        }
        assert!(!parse("zone = north").unwrap_err().contains("U+"));
        assert!(parse("shards = \"-1\"").is_err());
        assert!(parse("shards = \"[1]\"").is_err());
    }
}
