"""The exceptions. Each says what to do next, and whether the operation took effect.

Only `OutcomeUnknown` stands for a write that may have happened. No class derives from `OSError` or `TimeoutError`,
which libraries retry without asking. A missing key is no error: a read returns `None`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from kv_client.results import Entry

_TRANSIENT = frozenset({"Unavailable", "Overloaded", "DiskFull", "Timeout"})


# The native module makes these objects and sets their attributes. It must run no Python code, such as an `__init__`.
class KvError(Exception):
    """A failed call. The client has already retried it as often as its timeout allowed."""

    kind: str = "Internal"
    """The name of the class. For `OutcomeUnknown` it names the cause, such as `"Timeout"`."""
    outcome: Literal["not_applied", "unknown"] = "not_applied"
    """Whether the operation may have taken effect."""
    retry_after: float | None = None
    """The seconds to wait before another try, if the node has said so."""
    current: int | None = None
    """With `Conflict`: the key's revision, or `None` if the key is absent. Retry with `current or 0`."""
    key: bytes | None = None
    """With `Conflict`: the key of a transaction's requirement, or the name of a lock."""
    _current_entry: tuple[bytes, int] | None = None

    def __init_subclass__(cls) -> None:
        if cls.__module__ == __name__ and "kind" not in vars(cls):
            cls.kind = cls.__name__

    @property
    def retryable(self) -> bool:
        """Whether the same call may succeed later, without the risk of doing it twice."""
        return self.kind in _TRANSIENT and self.outcome == "not_applied"

    @property
    def may_pass(self) -> bool:
        """Whether the cause may pass, as an outage does. A stream or a consumer can be read on after such an error."""
        return self.kind in _TRANSIENT or self.kind in ("SessionExpired", "Corrupt")

    @property
    def current_entry(self) -> Entry | None:
        """With `Conflict` of a write with `return_previous`: the key's entry, if the shard has sent it."""
        from kv_client.results import Entry  # That module imports this one.

        return Entry(*self._current_entry) if self._current_entry else None


class OutcomeUnknown(KvError):
    """The write may have happened, or may still happen, at most once. Read the key and decide."""

    kind = "Timeout"
    outcome = "unknown"


class Unavailable(KvError):
    """No node could serve the call in time. Wait, and try again."""


class Overloaded(KvError):
    """A queue is full, in this process or at a node. Wait for `retry_after`, and try again."""


class DiskFull(KvError):
    """A node has no space left. Free some."""


class Timeout(KvError):
    """The time passed before the call had an effect. Try again, or give it more time."""


class SessionExpired(KvError):
    """The session of the write has expired. Try again."""


class Conflict(KvError):
    """A condition did not hold, another holds the lock, or a delivery has gone to another consumer."""


class Invalid(KvError, ValueError):
    """The call can never succeed as it is. Correct it."""


class Unsupported(KvError):
    """The nodes run a version that can't do this. Upgrade them."""


class WrongCluster(KvError):
    """The addresses belong to another cluster, or to more than one. Check them."""


class Corrupt(KvError):
    """A replica is out of service, or a blob is damaged. Look at `kv status`."""


class Internal(KvError):
    """This is a bug of kv. Please report it."""


class Denied(KvError):
    """The nodes do not allow the call. Check the token, the user's rights and the certificates."""


class NotFound(KvError):
    """There is no such topic or group. Check the name, or create it."""


class Full(KvError):
    """The topic is at a limit. Wait for its consumers, or raise the limit."""


class HistoryLost(KvError):
    """The cluster has forgotten what was asked for, such as a snapshot, or a position from before a restore."""
