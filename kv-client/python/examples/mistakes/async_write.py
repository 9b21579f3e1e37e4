"""An async write taken as durable: a shop confirms an order that a failing leader then loses."""

import os
import sys
import uuid
from pathlib import Path

from common import main

import kv_client

# It stands for the mails that customers have got.
CONFIRMED = Path(os.environ["KV_TEST_DIRECTORY"], "confirmed")


def step(kv: kv_client.Client, is_careful: bool) -> None:
    order = f"orders/{uuid.uuid4()}"
    # Whatever the outside world is told must be durable first.
    kv.put(order, "paid", durability="sync" if is_careful else "async")
    with CONFIRMED.open("a") as confirmed:
        confirmed.write(f"{order}\n")


def verify(kv: kv_client.Client) -> None:
    stored = {entry.key.decode() for entry in kv.scan("orders/")}
    if lost := set(CONFIRMED.read_text().split()) - stored:
        sys.exit(f"{len(lost)} confirmed orders are gone")


main(step, verify)
