"""A broker and a result backend for Celery. Importing this module registers the scheme `kv://` with kombu.

    import kv_client.celery

    app = Celery(broker=URL, backend=URL)
    app.conf.task_acks_late = True

A task whose `delay()` has returned is on a majority's disks. With `task_acks_late` it runs at least once, and goes to
no second worker while its own lives and reaches the cluster.
"""

from kombu.transport import TRANSPORT_ALIASES

# kombu has no entry point for transports. Celery finds the backend by one.
TRANSPORT_ALIASES["kv"] = "kv_client.celery.transport:Transport"
