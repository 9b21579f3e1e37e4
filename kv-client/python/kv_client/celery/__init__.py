"""A broker and a result backend for Celery. Celery loads this module, which registers the scheme `kv://`.

    app = Celery(broker=URL, backend=URL)
    app.conf.task_acks_late = True

A task whose `delay()` has returned is on a majority's disks. With `task_acks_late` it runs at least once, and goes to
no second worker while its own lives and reaches the cluster.

- The result backend uses the broker's `namespace`, unless `result_backend_transport_options` names another.
- Each queue is a topic with the group `workers`. A name that a topic can't have is shortened, and gets a hash.
- A worker declares a deleted queue again, and ends at a permanent error such as `Denied`.
- A task that closely follows another may wait up to 20 ms, so that a worker claims several tasks with one sync.
- There is no mingle or gossip, because Celery runs these only on brokers that it knows.
- Other workers delete an abandoned control queue within another `lease`.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["kv"] = "kv_client.celery.transport:Transport"

# kombu has no entry point for transports, but every Celery program loads those for serializers. This one has neither an
# encoder nor a decoder, and serves only to get this module imported. So import nothing here that needs serializers.
_NO_SERIALIZER = (None, None, "application/x-kv-client")
