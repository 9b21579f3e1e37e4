"""Exception classes. Each one indicates what to do next and whether the operation took effect.

`OutcomeUnknown` is the only error after which a write may have been applied. None of the classes derives from `OSError`
or `TimeoutError`, because some libraries retry those automatically. A missing key is not an error: reads return `None`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from kv_client.results import Entry

_TRANSIENT = frozenset({"Unavailable", "Overloaded", "DiskFull", "Timeout"})


# The native module creates these exceptions and sets their attributes. It must not run any Python code while doing so,
# so don't add an `__init__`.
class KvError(Exception):
    """Base class of all kv errors. The client has already retried the call for as long as its timeout allowed."""

    kind: str = "Internal"
    """The name of the error class, or `"Conflict"` for its subclass `OutOfBounds`.

    For `OutcomeUnknown`, the name of the underlying cause, such as `"Timeout"`.
    """
    outcome: Literal["not_applied", "unknown"] = "not_applied"
    """`"unknown"` if the operation may have taken effect, and `"not_applied"` if it did not."""
    retry_after: float | None = None
    """Number of seconds to wait before retrying, if the node specified a delay."""
    current: int | None = None
    """For `Conflict`, the key's current revision, or `None` if the key doesn't exist. Retry with `current or 0`."""
    key: bytes | None = None
    """The key of the failed transaction requirement, increment or `keep_ttl` put, or the name of the lock."""
    _current_entry: tuple[bytes, int] | None = None

    def __init_subclass__(cls) -> None:
        if cls.__module__ == __name__ and "kind" not in vars(cls):
            cls.kind = cls.__name__

    @property
    def retryable(self) -> bool:
        """Whether retrying the call may succeed and carries no risk of applying it twice."""
        return self.kind in _TRANSIENT and self.outcome == "not_applied"

    @property
    def may_pass(self) -> bool:
        """Whether the error may be temporary, as in an outage. If so, you can keep reading a stream or consumer."""
        return self.kind in _TRANSIENT or self.kind in ("SessionExpired", "Corrupt")

    @property
    def current_entry(self) -> Entry | None:
        """For `Conflict` on a write with `return_previous`, the key's current entry, if the shard returned it."""
        from kv_client.results import Entry  # Imported here to avoid a circular import.

        return Entry(*self._current_entry) if self._current_entry else None


class OutcomeUnknown(KvError):
    """The write may have been applied, or may still be applied, at most once. Read the key to decide what to do."""

    kind = "Timeout"
    outcome = "unknown"


class Unavailable(KvError):
    """No node was able to serve the request before the timeout. Wait and retry."""


class Overloaded(KvError):
    """A request queue is full, either in this process or on a node. Wait for `retry_after` seconds and retry."""


class DiskFull(KvError):
    """A node is out of disk space. Free some space on it."""


class Timeout(KvError):
    """The call timed out without taking effect. Retry it, or use a longer timeout."""


class SessionExpired(KvError):
    """The client session used for the write expired. Retry the write."""


class Conflict(KvError):
    """A condition failed, someone else holds the lock, or the message was redelivered to another consumer."""


class OutOfBounds(Conflict):
    """An increment would have moved a counter beyond `at_least` or `at_most`, so nothing was written.

    A retry fails in the same way until the counter changes. `current` is always `None`.
    """

    kind = "Conflict"
    key: bytes
    """The counter's key."""
    counter: int
    """The counter's value, which the increment left unchanged. It is 0 if the key doesn't exist."""


class Invalid(KvError, ValueError):
    """The call is invalid and can never succeed as it is. Correct it instead of retrying."""


class Unsupported(KvError):
    """The nodes run a version that doesn't support this operation. Upgrade them."""


class WrongCluster(KvError):
    """The addresses belong to a different cluster, or to more than one cluster. Check the addresses."""


class Corrupt(KvError):
    """A replica is out of service, or a blob is corrupt. Run `kv status` for details."""


class Internal(KvError):
    """An internal error, which indicates a bug in kv. Please report it."""


class Denied(KvError):
    """The nodes denied access. Check the token, the user's permissions and the certificates."""


class NotFound(KvError):
    """The topic or consumer group doesn't exist. Check the name, or create it."""


class Full(KvError):
    """The topic has reached one of its limits. Wait for its consumers to catch up, or raise the limit."""


class HistoryLost(KvError):
    """The cluster no longer has the requested history, such as a snapshot or a position from before a restore."""
