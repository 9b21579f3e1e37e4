"""A lock without fencing: a holder that was paused overwrites the deposits of its successors."""

import sys
import time
import uuid

from common import main, number

import kv_client


def step(kv: kv_client.Client, is_careful: bool) -> None:
    with kv.lock("balance.lock", ttl=3, wait=5) as guard:
        balance = number(kv, "balance")
        time.sleep(0.3)

        deposit = kv_client.Transaction().put("balance", str(balance + 1)).put(f"deposits/{uuid.uuid4()}", "1")
        if is_careful:
            # The lock may have passed to another process by now. Then kv refuses the transaction.
            deposit = deposit.fence(guard)
        kv.transact(deposit)


def verify(kv: kv_client.Client) -> None:
    deposits = kv.count("deposits/").keys
    if not deposits or number(kv, "balance") != deposits:
        sys.exit(f"{deposits} deposits of 1 give a balance of {number(kv, 'balance')}")


main(step, verify)
