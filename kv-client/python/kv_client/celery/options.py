"""Validates settings. One that kv can't honour is an error if ignoring it is unsafe, and otherwise a warning."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterable, Mapping
from typing import Any

from kv_client import Invalid

QUEUE_OPTIONS = frozenset({"partitions", "max_bytes", "max_attempts"})

# Options that kombu reads itself. kombu also copies each publish's retry policy into the transport options.
_KOMBU_OPTIONS = frozenset(
    {"body_encoding", "callback", "connect_retries_timeout", "errback"}
    | {"interval_max", "interval_start", "interval_step", "max_retries", "on_revive", "retry_errors"}
)
BROKER_OPTIONS = QUEUE_OPTIONS | _KOMBU_OPTIONS | {"namespace", "visibility", "hold", "lease", "revocation_ttl"}
# Celery applies `global_keyprefix` to result keys itself, and chord results are always ordered.
BACKEND_OPTIONS = frozenset({"namespace", "global_keyprefix", "result_chord_ordered"})

_ADVICE = {
    "visibility_timeout": "a live worker keeps a task for `hold`, and a dead one for `visibility`. Set these instead",
    "max_priority": "use a queue for each priority instead",
    "message_ttl": "give the tasks `expires` instead",
}


def check_broker_options(options: Mapping[str, Any]) -> None:
    # We can't simply start honouring a prefix, because tasks that were stored without it would be stranded.
    for name in ("global_keyprefix", "queue_name_prefix"):
        if options.get(name):
            raise Invalid(
                f"kv does not apply `{name}`, so applications would take each other's tasks. Remove it from "
                "broker_transport_options, let the queued tasks finish, and give each application its own `namespace`"
            )

    given = {name for name, value in options.items() if value is not None}
    warn_of_ignored(given - BROKER_OPTIONS, "broker_transport_options")


def warn_of_ignored(names: Iterable[str], place: str) -> None:
    for name in sorted(names):
        advice = _ADVICE.get(name, "correct or remove it; docs/python-frameworks.md lists the options")
        # With `stacklevel=1`, all warnings come from this line, so Python shows each once instead of per connection.
        warnings.warn(f"kv ignores `{name}` in {place}: {advice}", RuntimeWarning, stacklevel=1)


def namespace_of(options: Mapping[str, Any]) -> str:
    """Returns the validated namespace from the transport options."""
    namespace: str = options.get("namespace", "celery")
    # Dots are not allowed, because one namespace's topics could then fall within another namespace.
    if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", namespace):
        raise Invalid("the option namespace takes 1 to 64 letters, digits, `_` and `-`")
    return namespace
