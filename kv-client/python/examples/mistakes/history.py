"""Records the reads and writes of a register for `kv-test check`. With `careless`, the reads are stale."""

import json
import os
import random
from pathlib import Path

from common import main

import kv_client

HISTORY = Path(os.environ["KV_TEST_DIRECTORY"], "history.json")


def record(kind: str, function: str, value: int | None) -> None:
    # All copies append to one file, each line by one write. So the lines are in the order of real time.
    with HISTORY.open("a") as history:
        history.write(json.dumps({"process": os.getpid(), "type": kind, "f": function, "value": value}) + "\n")


def step(kv: kv_client.Client, is_careful: bool) -> None:
    function, value = random.choice([("read", None), ("write", random.randrange(1, 1 << 30))])
    record("invoke", function, value)
    try:
        if function == "write":
            kv.put("register", str(value))
        else:
            entry = kv.get("register", consistency="linearizable" if is_careful else "stale")
            value = entry.number() if entry else None
    except kv_client.OutcomeUnknown:
        record("info", function, value)
    except kv_client.KvError:
        record("fail", function, value)
    else:
        record("ok", function, value)


def verify(_: kv_client.Client) -> None:
    os.execvp("kv-test", ["kv-test", "check", str(HISTORY)])


main(step, verify)
