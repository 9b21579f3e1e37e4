"""Validates settings. A setting that kv can't honour is an error, unless it is known to be safe to ignore."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

from kv_client import Invalid
from kv_client._shared import check_options

DEFAULT_HOLD_SECS = 24 * 3_600

QUEUE_OPTIONS = frozenset({"partitions", "max_bytes", "max_attempts"})
_BROKER_OPTIONS = QUEUE_OPTIONS | {"namespace", "visibility", "hold", "lease", "revocation_ttl"}

# Options that kombu reads itself. kombu also copies each publish's retry policy into the transport options.
_KOMBU_OPTIONS = frozenset(
    {"body_encoding", "callback", "connect_retries_timeout", "errback"}
    | {"interval_max", "interval_start", "interval_step", "max_retries", "on_revive", "retry_errors"}
)
# Options of other brokers and backends that kv doesn't need. For example, it never polls for tasks, confirms every
# publish, retries failed calls, and keeps a chord's results in order.
_HARMLESS_OPTIONS = frozenset(
    {"confirm_publish", "fanout_patterns", "fanout_prefix", "polling_interval"}
    | {"result_chord_ordered", "retry_policy", "visibility_timeout"}
)
# Arguments that select how RabbitMQ stores and replicates a queue. kv always replicates it on disk.
_STORAGE_ARGUMENTS = frozenset({"x-ha-policy", "x-queue-mode", "x-queue-type"})

_ADVICE = {
    "max_priority": ", and use a queue for each priority",
    "message_ttl": ", and give the tasks `expires`",
}


def check_broker_options(url: str, options: Mapping[str, Any]) -> None:
    # We can't simply start honouring a prefix, because tasks that were stored without it would be stranded.
    for name in ("global_keyprefix", "queue_name_prefix"):
        if options.get(name):
            raise Invalid(
                f"kv does not apply `{name}`, so applications would take each other's tasks. Remove it from "
                "broker_transport_options, let the queued tasks finish, and give each application its own `namespace`"
            )

    # An empty prefix is the default of other brokers.
    harmless = _KOMBU_OPTIONS | _HARMLESS_OPTIONS | {"global_keyprefix", "queue_name_prefix"}
    check_options("kv's broker_transport_options", url, options, _BROKER_OPTIONS, harmless)

    hold = options.get("hold", DEFAULT_HOLD_SECS)
    hold_secs = hold.total_seconds() if isinstance(hold, timedelta) else hold
    if (timeout := options.get("visibility_timeout")) and float(timeout) > hold_secs:
        raise Invalid(
            "kv redelivers a running task after `hold`, which is shorter than your `visibility_timeout`. Set `hold` "
            "instead in broker_transport_options"
        )


def check_backend_options(url: str, options: Mapping[str, Any]) -> None:
    # Celery applies `global_keyprefix` to result keys itself.
    known = ("namespace", "global_keyprefix")
    check_options("kv's result_backend_transport_options", url, options, known, _HARMLESS_OPTIONS)


def check_queue_arguments(queue: str, arguments: Mapping[str, Any], *, is_temporary: bool) -> None:
    for name in sorted(arguments.keys() - _STORAGE_ARGUMENTS):
        # Celery itself sets these on its control and event queues, whose names we can't always recognize.
        if not (is_temporary and name in ("expires", "message_ttl")):
            advice = _ADVICE.get(name.removeprefix("x-").replace("-", "_"), "")
            raise Invalid(f"kv can't apply `{name}`, so the queue {queue!r} was not declared; remove it{advice}")


def namespace_of(options: Mapping[str, Any]) -> str:
    """Returns the validated namespace from the transport options."""
    namespace: str = options.get("namespace", "celery")
    # Dots are not allowed, because one namespace's topics could then fall within another namespace.
    if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", namespace):
        raise Invalid("the option namespace takes 1 to 64 letters, digits, `_` and `-`")
    return namespace
