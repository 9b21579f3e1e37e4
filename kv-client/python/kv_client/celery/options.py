"""Checks the settings. One that has no effect gets a warning, since it was probably meant for another broker."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterable, Mapping
from typing import Any

from kv_client import Invalid

QUEUE_OPTIONS = frozenset({"partitions", "max_bytes", "max_attempts"})

# kombu reads these itself. It also copies the retry policy of each publish into the options.
_KOMBU_OPTIONS = frozenset(
    {"body_encoding", "callback", "connect_retries_timeout", "errback"}
    | {"interval_max", "interval_start", "interval_step", "max_retries", "on_revive", "retry_errors"}
)
BROKER_OPTIONS = QUEUE_OPTIONS | _KOMBU_OPTIONS | {"namespace", "visibility", "hold", "lease", "revocation_ttl"}
# Celery applies the prefix to results itself, and the results of a chord are always in order.
BACKEND_OPTIONS = frozenset({"namespace", "global_keyprefix", "result_chord_ordered"})

# A prefix can't simply take effect: the tasks that were stored without it would stay behind.
_USE_NAMESPACE = (
    "applications that differ only in this prefix take and discard each other's tasks. "
    "Give each its own `namespace` in broker_transport_options instead"
)
_ADVICE = {
    "global_keyprefix": _USE_NAMESPACE,
    "queue_name_prefix": _USE_NAMESPACE,
    "visibility_timeout": "a live worker keeps a task for `hold`, and a dead one for `visibility`. Set these instead",
    "broker_use_ssl": "the connection is encrypted only if the URL has `?tls=ca.pem`",
    "max_priority": "use a queue for each priority instead",
    "message_ttl": "give the tasks `expires` instead",
}


def warn_of_ignored(names: Iterable[str], place: str) -> None:
    for name in sorted(names):
        advice = _ADVICE.get(name, "correct or remove it; docs/celery.md lists the options")
        # All warnings come from this line, so Python shows each once, and not for each connection.
        warnings.warn(f"kv ignores `{name}` in {place}: {advice}", RuntimeWarning, stacklevel=1)


def namespace_of(options: Mapping[str, Any]) -> str:
    """The namespace that the options of a transport name."""
    namespace: str = options.get("namespace", "celery")
    # With a dot, the topics of one namespace could lie within another.
    if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", namespace):
        raise Invalid("the option namespace takes 1 to 64 letters, digits, `_` and `-`")
    return namespace
