"""A builder for keys that contain untrusted text or integers.

The encoding never changes, and is the same as in the Rust client. `docs/keys.md` specifies it.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from urllib.parse import unquote

from kv_client.arguments import Data
from kv_client.errors import Invalid

_RESERVED_ROOTS = ("blobs", "tickets", "topics")
# Matches a character that isn't always literal, except for a dot that follows a character other than a dot.
_ESCAPED = re.compile(r"[^-.:@_0-9A-Za-z\xa1-\U0010ffff]|[\u2000-\u206f\u3000\ufeff]|(?<![^.])\.")
_INVERTED_DIGITS = str.maketrans("0123456789", "9876543210")


class KeyPath(str):
    """A key that is built from text and integer parts. It is a `str`, so use it wherever a key or a prefix is expected.

        KeyPath("order").tag("ada").part(17) == "order/{ada}/=b17/"

    Parts are escaped, so their content can't add a level to the path, change the key's shard or reach kv's own data.
    Different parts give different keys, and integers sort numerically. Every part ends with `/`, so the path for `ada`
    is never a prefix of the one for `adam`. That `/` also affects the order of texts: `a-1` sorts before `a`.
    """

    __slots__ = ()

    def __new__(cls, root: str) -> KeyPath:
        """Starts a path with its first part, which is escaped like any other."""
        if not isinstance(root, str):
            raise TypeError(f"the first part of a key must be a str, not {type(root).__name__}")
        encoded = _encode(root)
        if encoded in _RESERVED_ROOTS:
            encoded = _escape(encoded[0]) + encoded[1:]
        return _from_encoded(f"{encoded}/")

    def part(self, part: str | int) -> KeyPath:
        """Returns this path extended by a text, or by an integer from -2**63 to 2**64 - 1."""
        return _from_encoded(f"{self}{_encode(part)}/")

    def tag(self, part: str | int) -> KeyPath:
        """Returns this path extended by a hash tag. All keys with the same tag are stored in the same shard.

        If a path has several tags, only the first one selects the shard.
        """
        return _from_encoded(f"{self}{{{_encode(part)}}}/")

    @staticmethod
    def parts_of(key: Data) -> list[str | int]:
        """Decodes a key, such as one that a scan returned, into its parts. These include the first part and any tags.

        Raises `Invalid` if no `KeyPath` encodes to `key`.
        """
        # Decode leniently, then encode the parts again to reject every spelling but the canonical one.
        try:
            text = key if isinstance(key, str) else str(key, "utf-8")
            root, *segments = text.removesuffix("/").split("/")
            parts = [_decode(root)]
            path = KeyPath(str(parts[0]))
            for segment in segments:
                is_tag = segment.startswith("{")
                parts.append(_decode(segment[1:-1] if is_tag else segment))
                path = path.tag(parts[-1]) if is_tag else path.part(parts[-1])
            if path == text:
                return parts
        except ValueError:
            pass
        raise Invalid("the key is not a KeyPath")

    def __reduce__(self) -> tuple[Callable[[str], KeyPath], tuple[str]]:
        # By default, `copy` and `pickle` would pass the encoded key to `__new__`, which would escape it again.
        return _from_encoded, (str(self),)


def _from_encoded(key: str) -> KeyPath:
    return str.__new__(KeyPath, key)


def _escape(character: str) -> str:
    return "".join(f"~{byte:02X}" for byte in character.encode())


def _encode(part: str | int) -> str:
    if isinstance(part, str):
        try:
            # The round trip also turns a subclass, such as an enum member with its own format, into a plain `str`.
            text = part.encode().decode()
        except UnicodeEncodeError:
            raise Invalid("the text has a lone surrogate, which UTF-8 can't store") from None
        return _ESCAPED.sub(lambda found: _escape(found[0]), text) or "~"

    # Python treats `True` as 1, but Rust has no such part, and a bool here is more likely a mistake.
    if isinstance(part, bool) or not isinstance(part, int):
        raise TypeError(f"a part of a key must be a str or an int, not {type(part).__name__}")
    if not -(2**63) <= part < 2**64:
        raise Invalid("the number is out of range; give one from -2**63 to 2**64 - 1, or pass it as a str")

    digits = str(abs(int(part)))
    if part < 0:
        return f"={chr(ord('Z') + 1 - len(digits))}{digits.translate(_INVERTED_DIGITS)}-{digits}"
    return f"={chr(ord('a') - 1 + len(digits))}{digits}"


def _decode(segment: str) -> str | int:
    if segment.startswith("="):
        return int(segment[segment.index("-") :] if "-" in segment else segment[2:])
    return "" if segment == "~" else unquote(segment.replace("~", "%"), errors="strict")
