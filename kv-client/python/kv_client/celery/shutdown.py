"""Ensures that a warm shutdown acknowledges tasks that were only just sent to a prefork pool process.

When the consumer stops in Celery 5.6 or 5.7, `AsynPool.flush` drops every job whose acceptance the main process has not
read yet. A pool process that received such a job still runs it. The task would never be acknowledged, so it would run
again, even without `task_acks_late`. The pool process might also wait 30 s for its result to be read.
"""

from __future__ import annotations

from typing import Any

from celery import bootsteps


class KeepSentJobs(bootsteps.StartStopStep):
    """A worker bootstep that restores the sent jobs which `AsynPool.flush` drops at shutdown.

    A worker first calls `close` on all its steps. It then stops its consumer, this step and its pool, in that order.
    """

    requires = ("celery.worker.components:Pool",)

    def close(self, worker: Any) -> None:
        # Only the prefork pool has these attributes.
        pool = getattr(worker.pool, "_pool", None)
        self._jobs: dict[int, Any] = getattr(pool, "_cache", {})
        self._sent = {number: job for number, job in self._jobs.copy().items() if getattr(job, "_write_to", None)}

    def stop(self, worker: Any) -> None:
        self._jobs.update({number: job for number, job in self._sent.items() if not job.accepted()})


def add_shutdown_step(sender: Any, **_: Any) -> None:
    sender.app.steps["worker"].add(KeepSentJobs)
