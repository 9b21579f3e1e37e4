"""Detects transactions that are started by the function of another transaction.

Such a transaction bypasses the client's queues for contended keys, because the enclosing transaction may hold the turn
that it would wait for. The marker is shared by the blocking and asyncio clients.
"""

from contextvars import ContextVar

IN_TRANSACTION_FUNCTION: ContextVar[bool] = ContextVar("in_transaction_function", default=False)
