//! Parses the key in a URL path, and the query parameters.
//!
//! In a query parameter, `+` means a space. Base64 may use the standard or the URL-safe alphabet.
//!
//! Invariant: nothing is ignored. An unknown, repeated or malformed parameter fails the request with an error that
//! names it, because a mistyped `ttl` or `prefix` would otherwise change what the request does.

use std::{collections::BTreeMap, time::Duration};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use kv_core::{
    error::{Error, ErrorKind},
    types::{KEY_BYTES_MAX, Key, Ttl},
};
use kv_proto::v1;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

/// Maximum number of query parameters in a request. No route takes this many, so a request with more is rejected.
const PARAMETERS_MAX: usize = 16;
/// Maximum number of characters of client input that are quoted in an error message.
const QUOTED_CHARS_MAX: usize = 60;
/// Query parameters whose values are arbitrary bytes. Each also has a base64 form, whose name has the suffix `64`.
const BYTES_PARAMETERS: [&str; 5] = ["key", "prefix", "from", "to", "after"];
/// The bytes that are percent-encoded in URLs that the node generates.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'/');

/// The decoded query parameters of a request. Base64 parameters are stored under their plain name, for example `key64`
/// as `key`.
#[derive(Debug)]
pub(super) struct Query(BTreeMap<String, Bytes>);

impl Query {
    /// Parses a URL query string. A `+` is decoded as a space, as in HTML forms.
    pub(super) fn parse(text: &str) -> Result<Self, Error> {
        let mut parameters = BTreeMap::new();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let wrong = |cause: &str| Error::invalid(format!("the parameter {} {cause}", quoted(name.as_bytes())));
            let (name, value) = match name.strip_suffix("64").filter(|name| BYTES_PARAMETERS.contains(name)) {
                Some(name) => {
                    (name, from_base64(&unescaped(value).map_err(wrong)?).ok_or_else(|| wrong("is no base64"))?)
                }
                None => (name, unescaped(&value.replace('+', " ")).map_err(wrong)?),
            };
            if parameters.insert(name.to_owned(), value).is_some() {
                return Err(wrong("is given twice; give it once"));
            }
            if parameters.len() > PARAMETERS_MAX {
                return Err(Error::invalid("the request has too many parameters; write an `&` in a value as %26"));
            }
        }
        Ok(Self(parameters))
    }

    /// Rejects any parameter that is not in `known`. `request` describes the request in the error message.
    pub(super) fn allow(&self, request: &str, known: &[&str]) -> Result<(), Error> {
        let Some(name) = self.0.keys().find(|name| !known.contains(&name.as_str())) else { return Ok(()) };
        let is_near = |known: &&&str| name.len() <= QUOTED_CHARS_MAX && strsim::jaro_winkler(name, known) > 0.85;
        let advice = match known.iter().find(is_near) {
            Some(near) => format!("did you mean `{near}`?"),
            None if known.is_empty() => "it takes none".to_owned(),
            None => format!("it takes {}", known.join(", ")),
        };
        Err(Error::invalid(format!("{request} has no parameter {}; {advice}", quoted(name.as_bytes()))))
    }

    /// Returns the raw value of a query parameter, if present.
    pub(super) fn bytes(&self, name: &str) -> Option<Bytes> {
        self.0.get(name).cloned()
    }

    /// Parses a query parameter with `read`, or returns `None` if it is absent. An error from `read` is included in a
    /// message that names the parameter.
    pub(super) fn read<T>(&self, name: &str, read: impl FnOnce(&str) -> Result<T, String>) -> Result<Option<T>, Error> {
        let value = self.0.get(name).map(|value| read(&String::from_utf8_lossy(value))).transpose();
        value.map_err(|cause| Error::invalid(format!("the parameter `{name}` is invalid: {cause}")))
    }

    /// Parses a boolean query parameter. Returns `true` if the parameter is given without a value, and `false` if it is
    /// absent.
    pub(super) fn switch(&self, name: &str) -> Result<bool, Error> {
        let value = self.read(name, |text| match text.to_ascii_lowercase().as_str() {
            "" | "true" | "1" => Ok(true),
            "false" | "0" => Ok(false),
            _ => Err(format!("it is {}, but must be true or false", quoted(text.as_bytes()))),
        });
        Ok(value?.unwrap_or(false))
    }

    /// Parses a duration parameter, which must be greater than 0 and at most `longest`.
    pub(super) fn duration(&self, name: &str, longest: Duration) -> Result<Option<Duration>, Error> {
        self.read(name, |text| match kv_common::text::duration(text)? {
            time if time.is_zero() || time > longest => {
                Err(format!("it must be above 0 and at most {}", humantime::format_duration(longest)))
            }
            time => Ok(time),
        })
    }

    /// Parses the `consistency` parameter. Also returns the maximum staleness in milliseconds for bounded reads, and 0
    /// otherwise.
    pub(super) fn consistency(&self) -> Result<(v1::Consistency, u64), Error> {
        let value = self.read("consistency", |text| match (text, text.strip_prefix("bounded=")) {
            ("linearizable", _) => Ok((v1::Consistency::Linearizable, 0)),
            ("stale", _) => Ok((v1::Consistency::Stale, 0)),
            ("snapshot", _) => Ok((v1::Consistency::Snapshot, 0)),
            (_, Some(age)) => {
                let age_ms = kv_common::text::duration(age)?.as_millis();
                Ok((v1::Consistency::Bounded, u64::try_from(age_ms).unwrap_or(u64::MAX)))
            }
            _ => Err(format!(
                "it is {}, but must be linearizable, stale, bounded=500ms or, in a listing, snapshot",
                quoted(text.as_bytes())
            )),
        });
        Ok(value?.unwrap_or((v1::Consistency::Linearizable, 0)))
    }

    /// Returns the key given by the `key` parameter, if any.
    pub(super) fn key(&self) -> Result<Option<Key>, Error> {
        self.bytes("key").map(Key::new).transpose()
    }

    /// Decodes the key from the part of the URL path that follows `/v1/keys/`.
    pub(super) fn key_of_path(&self, path: &str) -> Result<Key, Error> {
        if self.0.contains_key("key") {
            return Err(Error::invalid("the path and a parameter both name a key; leave one out"));
        }
        if path.is_empty() {
            return Err(Error::invalid("the path names no key; to list keys, leave the last slash out"));
        }
        // Proxies and libraries merge slashes and resolve dots, so such a path would refer to different keys for
        // different clients.
        let has_dots = path.contains('/') && path.split('/').any(|part| matches!(part, "." | ".."));
        if path.starts_with('/') || path.contains("//") || has_dots {
            return Err(Error::invalid(
                "the path has `//`, `/.` or `/..` in it, which proxies rewrite; for such a key use /v1/keys?key=KEY",
            ));
        }
        Key::new(unescaped(path).map_err(|cause| Error::invalid(format!("the key {cause}")))?)
    }

    /// Returns the key range given by the `prefix`, `from` and `to` parameters. Rejects an empty `to`, which the
    /// wire format would take for a range without an end.
    pub(super) fn range(&self) -> Result<v1::KeyRange, Error> {
        if self.bytes("to").is_some_and(|to| to.is_empty()) {
            return Err(Error::invalid("`to` is empty, and no key is below that; leave it out to go to the end"));
        }
        let [prefix, from, to] = ["prefix", "from", "to"].map(|name| self.bytes(name).unwrap_or_default());
        Ok(v1::KeyRange { prefix, from, to })
    }

    /// Improves an "invalid range" error by saying which of the query parameters in `names` is too long. The original
    /// error can't name the parameter, because the store only sees the key range built from it. Other errors are
    /// returned unchanged.
    pub(super) fn explain_oversized_bound(&self, names: &[&str], error: Error) -> Error {
        let long = names.iter().find(|name| self.bytes(name).is_some_and(|bound| bound.len() > KEY_BYTES_MAX));
        match long {
            Some(name) if error.kind() == ErrorKind::Invalid && !error.is_denial() => {
                Error::invalid(format!("the parameter `{name}` is too long: {}", error.message()))
            }
            _ => error,
        }
    }

    /// Sets a parameter for use in the URL of the next page.
    pub(super) fn set(&mut self, name: &str, value: String) {
        self.0.insert(name.to_owned(), value.into());
    }

    /// Encodes the parameters as a query string, with `after` set to `key`.
    pub(super) fn with_after(&self, key: &[u8]) -> String {
        let others =
            self.0.iter().filter(|(name, _)| *name != "after").map(|(name, value)| (name.as_str(), &value[..]));
        let pair = |(name, value): (&str, &[u8])| match percent_encode(value, ESCAPED).to_string() {
            text if text.len() > KEY_BYTES_MAX && BYTES_PARAMETERS.contains(&name) => {
                // nginx rejects URLs of 8 KiB, and percent-encoding can triple a key's length.
                format!("{name}64={}", URL_SAFE_NO_PAD.encode(value))
            }
            text => format!("{name}={text}"),
        };
        others.chain([("after", key)]).map(pair).collect::<Vec<_>>().join("&")
    }
}

/// Parses a TTL and returns it in milliseconds, rounded up.
pub(super) fn ttl_millis(text: &str) -> Result<u64, String> {
    let millis = kv_common::text::duration(text)?.as_nanos().div_ceil(1_000_000);
    Ttl::from_millis(u64::try_from(millis).unwrap_or(u64::MAX))
        .map(Ttl::millis)
        .map_err(|error| error.message().to_owned())
}

fn unescaped(text: &str) -> Result<Bytes, &'static str> {
    let is_escape =
        |rest: &str| rest.get(..2).is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()));
    if !text.split('%').skip(1).all(is_escape) {
        return Err("has a `%` without two hexadecimal digits after it; write a percent sign as %25");
    }
    Ok(percent_decode_str(text).collect())
}

/// Decodes base64 in the standard or the URL-safe alphabet, with or without padding.
pub(super) fn from_base64(text: &[u8]) -> Option<Bytes> {
    let text = str::from_utf8(text).ok()?.trim_end_matches('=').replace('+', "-").replace('/', "_");
    URL_SAFE_NO_PAD.decode(text).ok().map(Bytes::from)
}

/// Truncates, escapes and quotes client input for use in an error message.
pub(super) fn quoted(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    let shown: String = text.chars().take(QUOTED_CHARS_MAX).collect();
    format!("`{}{}`", shown.escape_debug(), if shown.len() < text.len() { "..." } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_page_url_preserves_every_byte() {
        let all: Vec<u8> = (0..=255).collect();
        let first = Query::parse("prefix64=+/8=&reverse&after=a&to=b+%2B").unwrap();
        let next = Query::parse(&first.with_after(&all)).unwrap();
        assert_eq!(
            next.range().unwrap(),
            v1::KeyRange { prefix: vec![0xfb, 0xff].into(), from: Bytes::new(), to: "b +".into() }
        );
        assert_eq!((next.bytes("after"), next.switch("reverse")), (Some(all.into()), Ok(true)));
        let longest = first.with_after(&[0; KEY_BYTES_MAX]);
        assert!(longest.len() < 6_000);
        assert!(Query::parse(&longest).unwrap().bytes("after").unwrap() == [0; KEY_BYTES_MAX][..]);
    }

    #[test]
    fn no_input_panics_the_parsers_or_puts_control_characters_in_errors() {
        let words =
            ["%", "%1b", "%F", "ä", "&", "=", "+", "/", "key", "64", "wait=", "consistency=bounded=", "9", "e9", "h"];
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let text: String = (0..random.usize(..9)).map(|_| words[random.usize(..words.len())]).collect();
            let errors = match Query::parse(&text) {
                Ok(query) => vec![
                    query.allow("it", &["key"]).err(),
                    query.key_of_path(&text).err(),
                    query.consistency().err(),
                    query.switch("wait").err(),
                    query.duration("wait", Duration::from_secs(9)).err(),
                ],
                Err(error) => vec![Some(error)],
            };
            assert!(errors.iter().flatten().all(|error| !error.message().contains(char::is_control)), "{text}");
        }
    }
}
