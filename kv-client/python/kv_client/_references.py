"""Finds out whether the application can still use an object, or only a spent variable keeps it alive.

Any reference that this module can't explain counts as a use. So in doubt a job stays hidden, and a lock stays held.
"""

from __future__ import annotations

import dis
import functools
import inspect
import sys
import traceback
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import Any, TypeVar
from weakref import ref

T = TypeVar("T")


def count_references(weak: ref[Any]) -> int:
    """Takes a weak reference, since the versions of Python differ in how many strong ones an argument adds."""
    return 0 if weak() is None else sys.getrefcount(weak()) - 1


def loop_variables(kind: type[T]) -> list[ref[T]]:
    """The values that the calling `for` statements will overwrite with their next item. Generators make several."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_globals.get("__name__", "").startswith("kv_client."):
        frame = frame.f_back

    values: list[object] = []
    while frame is not None and (names := _loop_targets(frame.f_code, frame.f_lasti)):
        values.extend(map(_variables_of(frame).get, names))
        frame = frame.f_back
    return [ref(value) for value in values if type(value) is kind]


def interrupted_variables(kind: type[T], error: BaseException) -> list[ref[T]]:
    """The values of the variables in the code that an exception has left, except those that closures share."""
    frames = {frame for frame, _ in traceback.walk_tb(error.__traceback__)}
    return [
        ref(value)
        for frame in frames
        for name, value in _variables_of(frame).items()
        if type(value) is kind and name not in frame.f_code.co_cellvars + frame.f_code.co_freevars
    ]


def is_shared(weak: ref[T], variables: list[ref[T]]) -> bool:
    """Whether anything but these variables refers to the object."""
    explained = sum(variable() is weak() for variable in variables)
    return count_references(weak) > explained


def _variables_of(frame: FrameType) -> dict[str, object]:
    variables = dict(frame.f_locals)

    # Before Python 3.13, a function's frame keeps this snapshot, which would keep all its values alive. It has a
    # further reference if the application uses it as `locals()`.
    is_snapshot = sys.version_info < (3, 13) and frame.f_code.co_flags & inspect.CO_OPTIMIZED
    if is_snapshot and sys.getrefcount(frame.f_locals) == 2:
        frame.f_locals.clear()
    return variables


@functools.lru_cache(maxsize=256)
def _loop_targets(code: CodeType, offset: int) -> list[str]:
    """The variables of the `for` statement that waits for an item at this offset, if there is one."""
    instructions = dis.get_instructions(code)
    for instruction in instructions:
        if instruction.opname in ("FOR_ITER", "GET_ANEXT"):
            stores = list(_next_stores(instructions))
            if stores and instruction.offset <= offset < stores[0].offset:
                return [name for store in stores for name in _names_of(store)]
    return []


def _next_stores(instructions: Iterator[dis.Instruction]) -> Iterator[dis.Instruction]:
    has_begun = False
    for instruction in instructions:
        if instruction.opname.startswith("STORE_"):
            has_begun = True
            yield instruction
        if has_begun and ("LOAD" in instruction.opname or not instruction.opname.startswith("STORE_")):
            return


def _names_of(store: dis.Instruction) -> list[str]:
    match store.opname:
        case "STORE_FAST" | "STORE_NAME" | "STORE_GLOBAL" | "STORE_DEREF":
            return [store.argval]
        case "STORE_FAST_LOAD_FAST":
            return [store.argval[0]]
        case "STORE_FAST_STORE_FAST":
            return list(store.argval)
        case _:
            return []
