"""Chooses the serializer for storing a chord's body until the chord's parts have finished.

The body is stored as a whole, including its nested tasks, callbacks and errbacks. Each of these may specify a different
serializer, and one task's serializer must not alter the arguments of another task.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from kombu import serialization
from kombu.exceptions import EncodeError, SerializerNotInstalled


class Serialized(NamedTuple):
    content_type: str
    encoding: str
    payload: bytes | str


def serialized(body: Any, app: Any) -> Serialized:
    """Serializes a chord's body, using only serializers that the body's tasks or the application specify."""
    default = app.conf.task_serializer
    names = [_serializer_of(task, app) or default for task in _tasks_in(body)]

    forms = {}
    errors = []
    for name in dict.fromkeys([*names, default]):
        try:
            forms[name] = Serialized(*serialization.dumps(body, name))
        except (EncodeError, SerializerNotInstalled) as error:
            errors.append(error)
    if not forms:
        raise errors[0]

    # The body is deserialized by a worker that ran one of the parts, which may accept fewer content types than the
    # worker that runs the body.
    accepted = serialization.prepare_accept_content(app.conf.accept_content)
    readable = {name: form for name, form in forms.items() if accepted is None or form.content_type in accepted}
    if not readable:
        return forms.get(default) or next(iter(forms.values()))

    # Prefer pickle, which also preserves details that an equality check misses, such as the class of an `IntEnum`.
    if "pickle" in readable:
        return readable["pickle"]

    first, *others = readable.values()
    if not others:
        return first
    return next((form for form in readable.values() if _keeps_arguments(form, body)), first)


def _serializer_of(task: Any, app: Any) -> str | None:
    return task.get("options", {}).get("serializer") or getattr(app.tasks.get(task["task"]), "serializer", None)


def _keeps_arguments(form: Serialized, body: Any) -> bool:
    try:
        copy = serialization.loads(form.payload, form.content_type, form.encoding, accept=[form.content_type])
        return _arguments_in(copy) == _arguments_in(body)
    except Exception:
        # The comparison runs application code, which may raise. Comparing arrays does, for example.
        return False


def _arguments_in(body: Any) -> list[object]:
    tasks = (task for task in _tasks_in(body) if not task.get("subtask_type"))
    return [(list(task.get("args") or ()), task.get("kwargs")) for task in tasks]


def _tasks_in(canvas: Any) -> Iterator[Any]:
    """Yields all signatures nested in a signature or list, starting with a task that receives the chord's results."""
    if not isinstance(canvas, dict):
        for signature in canvas if isinstance(canvas, list | tuple) else ():
            yield from _tasks_in(signature)
        return

    if canvas.get("subtask_type"):
        yield from _tasks_in([canvas["kwargs"].get(name) for name in ("tasks", "header", "body")])
    yield canvas
    yield from _tasks_in([canvas.get("options", {}).get(name) for name in ("chain", "chord", "link", "link_error")])
