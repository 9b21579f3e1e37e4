"""A job that is not safe to repeat: a payment is booked again when its job is delivered again."""

import contextlib
import sys
import time
import uuid

from common import main, number

import kv_client


def step(kv: kv_client.Client, is_careful: bool) -> None:
    def book(job: kv_client.Job) -> None:
        time.sleep(0.2)
        receipt = f"receipts/{job.text()}"
        booking = kv_client.Transaction().put(receipt, "booked").increment("booked", 1)
        if is_careful:
            # An earlier delivery may have booked it, and then lost its worker or its acknowledgement.
            booking = booking.require_absent(receipt)
        with contextlib.suppress(kv_client.Conflict):
            kv.transact(booking)

    payments = kv.topic("payments")
    payments.create_if_absent(queue=True, groups=["bookers"])
    payments.publish(str(uuid.uuid4()))
    payments.worker("bookers", book, visibility=3, limit=1).run()


def verify(kv: kv_client.Client) -> None:
    payments = kv.count("receipts/").keys
    if not payments or number(kv, "booked") != payments:
        sys.exit(f"{payments} payments were booked {number(kv, 'booked')} times")


main(step, verify)
