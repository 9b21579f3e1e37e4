"""Encodes cache keys for storage, and determines which stored keys belong to an alias or match a pattern.

A project can define any key layout with `KEY_FUNCTION`, so this module infers the layout by calling the function on
sample keys.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import takewhile

from django.core.cache.backends.base import BaseCache
from django.core.exceptions import ImproperlyConfigured

from kv_client import Client

_KEY_BYTES_MAX = 4_096
# Number of characters kept from an oversized key. Even at four bytes per character, this leaves space for the hash.
_KEPT_CHARACTERS = 1_000

_SAMPLE_KEY = "kvsamplekey"
_SAMPLE_VERSION = 918_273_645
# Enough sample keys that their hashes don't all start with the same character. The last one is there because some key
# functions only hash long keys or keys with spaces.
_UNLIKE_KEYS = (*"abcdefgh", "a long key " * 100)

# Matches one token of a glob pattern: an escaped character, a bracketed character class, or any single character.
_PATTERN_TOKEN = re.compile(r"\\.|\[\^?+(?:\\.|[^\]\\])+\]|.", re.DOTALL)


def stored_key(key: str) -> bytes:
    encoded = key.encode(errors="surrogatepass")
    if len(encoded) <= _KEY_BYTES_MAX:
        return encoded
    return stored_key(f"{key[:_KEPT_CHARACTERS]}#{hashlib.sha256(encoded).hexdigest()}")


@dataclass(frozen=True, slots=True)
class KeySet:
    """The set of stored keys that match a regular expression. They all start with `prefix`, which narrows the scan."""

    prefix: str
    expression: str

    def match(self, key: bytes) -> re.Match[str] | None:
        return re.fullmatch(self.expression, key.decode(errors="replace"), re.DOTALL)

    def scan(self, kv: Client, timeout: float | None) -> Iterator[tuple[bytes, str]]:
        """Yields each stored key in the set, together with the name that the application uses for it."""
        with kv.scan(self.prefix, keys_only=True, timeout=timeout) as entries:
            for entry in entries:
                if found := self.match(entry.key):
                    yield entry.key, found["name"]


def keys_of_alias(prefix: str, cache: BaseCache) -> KeySet:
    """Returns the set of keys that start with the prefix common to all keys of a cache alias, in any version."""
    samples = [f"{prefix}{cache.make_key(key, version=_SAMPLE_VERSION)}" for key in _UNLIKE_KEYS]
    parts = _common_prefix(samples).split(str(_SAMPLE_VERSION))

    # Django accepts any string as a version. But with the KEY_PREFIX `shop`, the `eu` in another site's prefix
    # `shop:eu` must not be mistaken for a version. It can be recognized by the number after it, which is that site's
    # version.
    version = r"(?:-?\d+|[^:]*(?!:-?\d+:))" if cache.key_prefix and isinstance(cache.version, int) else "[^:]*"
    return KeySet(parts[0], version.join(map(re.escape, parts)) + "(?P<name>.*)")


def _common_prefix(texts: list[str]) -> str:
    shared = takewhile(lambda column: len(set(column)) == 1, zip(*texts, strict=False))
    return "".join(column[0] for column in shared)


def keys_of_pattern(pattern: str, make_key: Callable[[str], str]) -> KeySet:
    """Returns the set of keys whose names match a Redis glob pattern."""
    before, sample, after = make_key(_SAMPLE_KEY).partition(_SAMPLE_KEY)
    if not sample or make_key("a") != f"{before}a{after}":
        raise ImproperlyConfigured("KEY_FUNCTION hides the keys from patterns; use delete_many() or clear()")

    literal = re.split(r"[*?[\\]", pattern)[0]
    name = "".join(map(_expression_of, _PATTERN_TOKEN.findall(pattern)))
    return KeySet(before + literal, f"{re.escape(before)}(?P<name>{name}){re.escape(after)}")


def _expression_of(token: str) -> str:
    if token == "*":
        return ".*"
    if token == "?":
        return "."
    if token.startswith("[") and token.endswith("]"):
        members = re.findall(r"\\.|.", token[1:-1], re.DOTALL)
        return "[" + "".join(member if member in ("^", "-") else re.escape(member[-1]) for member in members) + "]"
    return re.escape(token[-1])
