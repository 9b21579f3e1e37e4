"""A Celery broker and result backend. Celery loads this module automatically, which registers the `kv://` scheme.

    app = Celery(broker=URL, backend=URL)
    app.conf.task_acks_late = True

When `delay()` returns, the task is on disk on a quorum of replicas. With `task_acks_late`, the task runs at least once,
and is not delivered to a second worker while the first is alive and can reach the cluster.

- The result backend uses the broker's `namespace`, unless `result_backend_transport_options` specifies another.
- Each queue is a topic with the consumer group `workers`. If a queue name is not a valid topic name, it is sanitized,
  truncated if necessary, and given a hash suffix.
- A worker redeclares a queue that was deleted, and exits on a permanent error such as `Denied`. Sending a task that
  names a deleted queue also recreates the queue.
- If a task's exchange routes it to no queue, `delay()` raises `NotFound`. Only a broadcast without listeners is
  dropped, with a warning.
- `Reject(requeue=True)` redelivers the task after a backoff of up to 2 s. Set `max_attempts` to `None` to allow
  unlimited attempts. A message that can't be decoded is logged and moves to the dead-letter queue immediately.
- Delaying tasks in the cluster, stored revocations and the `NotFound` error require `task_protocol` 2.
- When a worker starts, it discards any control messages that are queued for its name.
- A task that closely follows another may be delayed by up to 20 ms, so that a worker can claim several tasks with one
  fsync.
- Mingle and gossip are not available, because Celery only enables them for brokers that it recognizes.
- During an outage, a worker's main process blocks until it can store the result of a task that timed out, crashed or
  was revoked. While blocked, it doesn't enforce time limits, and a warm shutdown is delayed.

Options:

- The broker also accepts kombu's connection retry options, and the result backend accepts `global_keyprefix`. Options
  of other brokers that kv doesn't need, such as `confirm_publish` or a `visibility_timeout` up to `hold`, are ignored.
- Any other option raises `Invalid`. Use `namespace` instead of the broker's `global_keyprefix` or `queue_name_prefix`.
- Queue arguments such as `max_priority` raise `Invalid`. `x-queue-type` is ignored, as are `expires` and `message_ttl`
  on a temporary queue.
- `broker_use_ssl` and `redis_backend_use_ssl` raise `Invalid` unless the URL enables TLS.

Revocations:

- Revocations by task id or stamped header are stored for `revocation_ttl`. Don't reuse the id or value until then.
- A revocation with a `destination` is not stored, so it only reaches workers that are running.
- A task that is ready to run may start before the worker receives its revocation.

On a full disk:

- `delay()` raises `DiskFull`, but workers can still start and process their queues. `inspect`, `control` and events
  resume once there is free space.
- A task that stores its result or sends another task waits, as during an outage. If such tasks block all workers,
  delete old results, or restart the workers with `CELERY_RESULT_BACKEND=disabled`. With that setting, workers don't
  store results or complete chords.
- The result of a task that timed out, crashed or was revoked is dropped, and the worker logs an error.

All chords:

- The body can run twice if a worker dies just after sending it.
- A failed chord stays failed even if you retry its task from the dead-letter queue.
- A chord with `max_retries` uses Celery's `chord_unlock` task, which polls for the results, so every header task must
  store its result. `chord_unlock` considers a task finished once it calls `update_state(state="SUCCESS")`, so report
  progress with a custom state.

Chords that don't use polling (a "part" is a task in the chord's header):

- The worker that finishes the last part sends the body. If a part runs twice, its first result is used.
- If a worker dies after storing a part's result but before counting the part, another worker counts it after about one
  `lease` period. This recovery requires kv as the broker.
- A part is counted when it finishes, even if it sets a final state earlier. The recovery skips such parts.
- If task ids are reused, starting a chord deletes the old results of its parts.
- If a part is a chain and one of its steps fails, expires or is revoked, the chord fails once its other parts have
  finished.
- A chord keeps a copy of each result under `celery/results/chords/` until its body is sent.
- A chord therefore works even if it outlasts `result_expires`, or if its parts set `ignore_result`. An unfinished chord
  expires after `result_chord_expires` (one year by default), and its body then never runs.

Temporary queues:

- These are queues with `auto_delete`, control queues even with `control_queue_durable`, and event queues whose
  `event_queue_ttl` is at most 5 minutes. For a permanent event queue, set `event_queue_durable`, and set
  `event_queue_ttl` and `event_queue_expires` to `None`.
- Control, event and broadcast queues are deleted, with their messages, once all connections that declared them have
  closed. A task queue that you named yourself is kept while it contains tasks.
- Another worker removes the bindings of an abandoned queue. For a task queue, it first waits at least one more `lease`
  period.
- Control and event queues are those named `*.pidbox` or starting with `event_queue_prefix`. They keep the newest 10,000
  messages for 5 minutes. If one is abandoned, other workers delete it within one more `lease` period.
- All other `auto_delete` queues have the same limits as any task queue. An abandoned queue with a name generated by
  kombu, such as a `Broadcast` queue, is deleted, with a warning if it still had tasks. Any other abandoned queue is
  deleted only if it is empty.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["kv"] = "kv_client.celery.transport:Transport"

# kombu has no entry point for transports, but every Celery program loads the serializer entry points. This dummy
# serializer has no encoder or decoder, and only exists to get this module imported. This module must therefore not
# import anything that needs serializers.
_NO_SERIALIZER = (None, None, "application/x-kv-client")
