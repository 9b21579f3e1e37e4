"""Threads, tasks and the children of a fork use one client, and note each call and its answer.

    python record_history.py DIRECTORY SECONDS

Each process writes its lines to a file there. They are those of a history for `check`, with a clock in place of events.
"""

import asyncio
import itertools
import json
import os
import random
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path

import kv_client

KEYS = 16
# New keys come after this time. Each unknown write stays possible for ever, and the checker's work grows with them.
KEY_SECS = 5

# It ends before a cut-off leader is replaced, so that faults give unknown outcomes.
kv = kv_client.Client(timeout=0.5)
aio_kv = kv_client.aio.Client(timeout=0.5)

directory = Path(sys.argv[1])
end = time.monotonic() + float(sys.argv[2])
numbers = itertools.count()
lines = []


class Caller:
    """One client of the history, with one call at a time."""

    def __init__(self):
        self.client = self.unique()
        self.revisions = {}

    def unique(self):
        return os.getpid() << 32 | next(numbers)

    def draw(self):
        """A call as its method, its arguments and its options."""
        key = f"k{time.monotonic() // KEY_SECS:.0f}.{random.randrange(KEYS)}"
        condition = random.choice([{}, {}, {"if_revision": self.revisions.get(key, 0)}])
        return random.choices(
            [("get", [key], {}), ("put", [key, f"v{self.unique()}"], condition), ("delete", [key], {})], [10, 9, 1]
        )[0]

    @contextmanager
    def recorded(self, method, arguments, options):
        """Gives a list, to which the caller adds the call's result."""
        number = self.unique()
        call = {"client": self.client, "f": method, **dict(zip(["key", "value"], arguments, strict=False)), **options}
        lines.append({"type": "invoke", "id": number, "nanos": time.monotonic_ns(), **call})

        results = []
        try:
            yield results
            answer = self.answer_of(method, arguments[0], *results)
        except (kv_client.OutcomeUnknown, TimeoutError):
            answer = {"type": "fail" if method == "get" else "unknown", "kind": "Timeout"}
        except kv_client.Conflict as error:
            answer = {"type": "fail", "kind": "Conflict", "current": error.current or 0}
        except (kv_client.Unavailable, kv_client.Timeout, kv_client.Overloaded, kv_client.SessionExpired):
            answer = {"type": "fail", "kind": "Timeout"}
        lines.append({"id": number, "nanos": time.monotonic_ns(), **answer})

    def answer_of(self, method, key, result):
        self.revisions[key] = result.revision if result and method != "delete" else 0
        if method != "get":
            return {"type": "ok", "revision": result.revision}
        return {"type": "ok", "found": result and {"revision": result.revision, "value": result.text()}}


def call_blocking():
    caller = Caller()
    while time.monotonic() < end:
        method, arguments, options = caller.draw()
        with caller.recorded(method, arguments, options) as results:
            results.append(getattr(kv, method)(*arguments, **options))
        time.sleep(0.01)


async def call_and_cancel():
    caller = Caller()
    while time.monotonic() < end:
        method, arguments, options = caller.draw()
        with caller.recorded(method, arguments, options) as results:
            async with asyncio.timeout(random.choice([0.001, 60, 60, 60])):
                results.append(await getattr(aio_kv, method)(*arguments, **options))
        await asyncio.sleep(0.01)


async def run_tasks():
    await asyncio.gather(call_and_cancel(), call_and_cancel())


def record():
    threads = [threading.Thread(target=call_blocking) for _ in range(2)]
    for thread in threads:
        thread.start()
    asyncio.run(run_tasks())
    for thread in threads:
        thread.join()
    (directory / f"{os.getpid()}.json").write_text(json.dumps(lines))


# The children inherit sessions that are in use.
kv.put("before", "the fork", timeout=60)
children = []
for _ in range(2):
    if (child := os.fork()) == 0:
        record()
        sys.exit()
    children.append(child)
record()
assert [os.waitpid(child, 0)[1] for child in children] == [0, 0]
