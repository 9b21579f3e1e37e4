"""A decision on a stale read: each till numbers its invoices, and gives a number twice."""

import os
import sys
import time
import uuid

from common import main

import kv_client


def step(kv: kv_client.Client, is_careful: bool) -> None:
    till = os.environ["KV_TEST_COPY"]
    last = kv.get(f"last/{till}", consistency="stale")
    number = last.number() + 1 if last else 1

    invoice = kv_client.Transaction().put(f"last/{till}", str(number))
    invoice = invoice.put(f"invoices/{uuid.uuid4()}", f"{till}-{number}")
    if is_careful:
        # The read may be as stale as it likes, if the write checks that it still holds.
        invoice = invoice.require(f"last/{till}", last.revision if last else 0)
    kv.transact(invoice)
    time.sleep(0.2)


def verify(kv: kv_client.Client) -> None:
    numbers = [entry.text() for entry in kv.scan("invoices/")]
    if not numbers or len(set(numbers)) != len(numbers):
        sys.exit(f"{len(numbers)} invoices have {len(set(numbers))} numbers")


main(step, verify)
