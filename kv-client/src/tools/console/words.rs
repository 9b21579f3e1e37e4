//! Splits a line into words, each of which can contain arbitrary bytes.
//!
//! Words are separated by spaces and tabs, and a word that starts with `#` starts a comment. Quotes are only special at
//! the start of a word, so `it's` and `{"a":1}` are taken literally. Inside single quotes, every character is literal.
//! Inside double quotes, a backslash starts an escape sequence: `\n`, `\r`, `\t`, `\0`, `\\`, `\"`, `\'`, `\xff` or
//! `\u{20ac}`. This covers all escapes that [`shown`](super::shown) produces.
//!
//! Invariant: text is never silently truncated. In `put title Issue #12`, the `#12` could be either a comment or the
//! rest of the value. A comment that follows an unquoted key or value must therefore have a space after its `#`.

use std::str::Chars;

use super::shown;

const SPACES: [char; 2] = [' ', '\t'];

/// One word of a tokenized line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Word {
    /// The word's contents, with quotes removed and escapes resolved.
    pub bytes: Vec<u8>,
    /// Whether the word was quoted. A quoted word is never treated as an option.
    pub is_quoted: bool,
    /// Whether the word is unquoted and followed by an ambiguous `#`. In `Issue #12`, for example, `#12` could be
    /// either a comment or more text.
    may_continue: bool,
}

impl Word {
    /// Returns the word as a string, or `None` if it was quoted or is not valid UTF-8.
    #[must_use]
    pub fn bare(&self) -> Option<&str> {
        std::str::from_utf8(&self.bytes).ok().filter(|_| !self.is_quoted)
    }

    /// Checks that this word, used as a key or value, is not followed by an ambiguous `#`. For example, in
    /// `put title Issue #12`, the `#12` could be a comment or part of the value.
    ///
    /// # Errors
    /// Fails if the word is unquoted and is followed by a comment that has no space after its `#`.
    pub fn check_end(&self) -> Result<(), String> {
        if !self.may_continue {
            return Ok(());
        }
        let word = shown(&self.bytes[..self.bytes.len().min(32)]);
        Err(format!(
            "the # after `{word}` may be text or a comment; put text with spaces in quotes, or write a space after the \
             #"
        ))
    }
}

/// Splits a line into words, ignoring any trailing comment.
///
/// # Errors
/// Fails on malformed quotes or escapes, and on characters that are easily misread, such as typographic quotes or
/// invisible characters. The message explains how to fix the problem.
pub fn split(line: &str) -> Result<Vec<Word>, String> {
    // After a lone CR, a comment would swallow what was meant to be the next line.
    kv_common::text::line(line.as_bytes())?;

    let mut words = Vec::new();
    let mut rest = line.trim_start_matches(SPACES);
    while let Some(first) = rest.chars().next().filter(|first| *first != '#') {
        let is_quoted = matches!(first, '"' | '\'');
        let (bytes, behind) = if is_quoted { quoted(&rest[1..], first)? } else { bare(rest)? };
        if !behind.is_empty() && !behind.starts_with(SPACES) {
            return Err("a space must follow a closing quote; between double quotes write a quote as \\\"".to_owned());
        }
        rest = behind.trim_start_matches(SPACES);
        let may_continue = !is_quoted && rest.starts_with('#') && !rest.trim_start_matches('#').starts_with(SPACES);
        words.push(Word { bytes, is_quoted, may_continue });
    }
    Ok(words)
}

fn bare(text: &str) -> Result<(Vec<u8>, &str), String> {
    let (word, rest) = text.split_at(text.find(SPACES).unwrap_or(text.len()));
    if let Some(quote) = word.chars().next().filter(|first| "“”„‘’‚«»".contains(*first)) {
        return Err(format!("{quote} is a typographic quote; write \" or ', or put the word in such quotes"));
    }
    let is_hidden =
        |is: &char| is.is_control() || is.is_whitespace() || ['\u{200b}', '\u{2060}', '\u{feff}'].contains(is);
    match word.chars().find(is_hidden).map(u32::from) {
        Some(code) => {
            Err(format!("the line has the invisible character U+{code:04X}; remove it, or put its word in quotes"))
        }
        None => Ok((word.as_bytes().to_vec(), rest)),
    }
}

/// Parses a quoted word, starting just after its opening quote. Returns the word's bytes and the text after the closing
/// quote.
fn quoted(text: &str, quote: char) -> Result<(Vec<u8>, &str), String> {
    let mut bytes = Vec::new();
    let mut characters = text.chars();
    loop {
        match characters.next() {
            None => {
                return Err(format!(
                    "the quote {quote} is not closed; between double quotes write a line break as \\n"
                ));
            }
            Some(character) if character == quote => return Ok((bytes, characters.as_str())),
            Some('\\') if quote == '"' => escape(&mut characters, &mut bytes)?,
            Some(character) => push(character, &mut bytes),
        }
    }
}

/// Parses an escape sequence, starting just after its backslash, and appends the result to `bytes`.
fn escape(characters: &mut Chars, bytes: &mut Vec<u8>) -> Result<(), String> {
    let is_hex = |digits: &&str| digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    match characters.next() {
        Some('n') => bytes.push(b'\n'),
        Some('r') => bytes.push(b'\r'),
        Some('t') => bytes.push(b'\t'),
        Some('0') if !characters.as_str().starts_with(|next: char| next.is_digit(8)) => bytes.push(0),
        Some('0'..='7') => return Err("there are no octal escapes; write a byte as in \\x1b".to_owned()),
        Some(same @ ('\\' | '"' | '\'')) => push(same, bytes),

        Some('x') => {
            let rest = characters.as_str();
            let byte = rest.get(..2).filter(is_hex).and_then(|digits| u8::from_str_radix(digits, 16).ok());
            bytes.push(byte.ok_or("two hexadecimal digits must follow \\x, as in \\x0a")?);
            *characters = rest[2..].chars();
        }
        Some('u') => {
            let wrong = "write a character as in \\u{20ac}, with its hexadecimal code point in braces";
            let (digits, rest) =
                characters.as_str().strip_prefix('{').and_then(|is| is.split_once('}')).ok_or(wrong)?;
            let code = Some(digits).filter(is_hex).and_then(|digits| u32::from_str_radix(digits, 16).ok());
            push(code.and_then(char::from_u32).ok_or(wrong)?, bytes);
            *characters = rest.chars();
        }

        other => {
            let other = shown(other.map_or_default(String::from).as_bytes());
            return Err(format!("\\{other} is not a valid escape; write a backslash as \\\\, or use single quotes"));
        }
    }
    Ok(())
}

fn push(character: char, bytes: &mut Vec<u8>) {
    bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<Vec<u8>> {
        split(line).unwrap().into_iter().map(|word| word.bytes).collect()
    }

    #[test]
    fn quotes_count_only_at_the_beginning_of_a_word() {
        let expected: [&[u8]; 7] = [b"it's", br#"{"a":1}"#, b"a b", br"C:\n", b"", b"a#b", b"#"];
        assert_eq!(words(" it's\t{\"a\":1}  \"a b\" 'C:\\n' '' a#b '#' # it's a comment"), expected);
        assert_eq!(words(r#""\u{20ac}\0 \'""#), ["€\0 '".as_bytes()]);
    }

    #[test]
    fn all_bytes_read_back_as_they_are_shown() {
        let all: Vec<u8> = (0..=u8::MAX).collect();
        assert_eq!(words(&format!("\"{}\"", shown(&all))), [all]);
    }

    #[test]
    fn a_malformed_word_reports_its_cause() {
        for (line, cause) in [
            ("\"a", "not closed"),
            ("'a", "not closed"),
            ("\"a\"b", "a space must follow"),
            (r#""C:\dir""#, "\\d is not a valid escape"),
            (r#""a\"#, "not a valid escape"),
            (r#""\x+1""#, "two hexadecimal digits"),
            (r#""\x1ü""#, "two hexadecimal digits"),
            (r#""\033""#, "octal"),
            (r#""\u20ac""#, "in braces"),
            (r#""\u{d800}""#, "code point"),
            ("“a b”", "typographic"),
            ("a\u{a0}b", "U+00A0"),
        ] {
            let why = split(line).unwrap_err();
            assert!(why.contains(cause), "{line}: {why}");
        }
    }
}
