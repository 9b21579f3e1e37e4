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
- In an outage, a worker's main process waits to store the result of a task that timed out, crashed or was revoked.
  Meanwhile it enforces no time limits, and delays a warm shutdown.

Chords that are not polled:

- The worker that ends the last part sends the body. A part that runs twice counts with its first result.
- If a worker dies between storing a result and counting it, another counts the part after about a `lease`. That repair
  needs kv as the broker.
- A part counts when it ends, even if it sets a final state earlier. The repair skips such a part.
- If task ids are reused, starting a chord deletes the old results of its parts.
- If a step of a part's chain fails, expires or is revoked, the chord fails once its other parts have ended.
- A chord keeps a copy of each result under `celery/results/chords/`, until its body is sent.

Queues with `auto_delete`:

- Another worker removes the bindings of an abandoned queue. For a task queue, it first waits at least another `lease`.
- Control and event queues are `*.pidbox`, and those with the `event_queue_prefix`. They keep the newest 10,000
  messages for 5 minutes. Other workers delete an abandoned one within another `lease`.
- The others have the limits of any task queue. One that kombu has named, as that of a `Broadcast`, is deleted with a
  warning if tasks were left. Any other is deleted only if it is empty.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["kv"] = "kv_client.celery.transport:Transport"

# kombu has no entry point for transports, but every Celery program loads those for serializers. This one has neither an
# encoder nor a decoder, and serves only to get this module imported. So import nothing here that needs serializers.
_NO_SERIALIZER = (None, None, "application/x-kv-client")
