"""Derives the blocking classes in `kv_client/_sync/` from those in `kv_client/aio/`. Run it after a change of those."""

import re
from pathlib import Path

PACKAGE = Path(__file__).parent / "kv_client"

REPLACEMENTS = [
    (r"\b(async|await) (?=def |for |with |[a-z_]+[.(])", ""),
    (r"__a(enter|exit|iter|next)__", r"__\1__"),
    (r"StopAsyncIteration", "StopIteration"),
    (r"Awaitable\[(\w+)\]", r"\1"),
    (r"Awaitable, ", ""),
    (r"from kv_client\._asyncio ", "from kv_client._blocking "),
    (r"from kv_client\.aio\.", "from kv_client._sync."),
    (r"The client's classes for asyncio\..*\.", "The blocking classes, which `kv_client` exports."),
]


def blocking_sources() -> dict[Path, str]:
    """The text that each file of `_sync/` must have."""
    sources = {}
    for path in sorted((PACKAGE / "aio").glob("*.py")):
        text = path.read_text(encoding="utf-8")
        for pattern, replacement in REPLACEMENTS:
            text = re.sub(pattern, replacement, text)
        sources[PACKAGE / "_sync" / path.name] = f"# generate.py derives this file from aio/{path.name}.\n{text}"
    return sources


if __name__ == "__main__":
    for path, text in blocking_sources().items():
        path.write_text(text, encoding="utf-8")
