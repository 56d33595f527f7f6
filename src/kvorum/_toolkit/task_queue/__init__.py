"""The queues behind Celery's broker. This package knows nothing of Celery, and is not public.

- ``bodies/ID.SIZE``: a message. It is written once, and only its small *ticket* moves. The message
  is finished when this key is deleted, and whoever then claims the ticket deletes it too.
- ``parts/bodies/ID.SIZE#...``: the parts of a *split* message, and ``uploads/``: those that are
  still being written (`kvorum._toolkit.large_values`).
- ``queues/QUEUE/TICKET``: the messages that wait, in order. In this key and the following ones, a
  split message has ``QUEUE+split``, which consumers that cannot read it never look at.
- ``queues/fence`` and ``queues/receipt`` tell a publisher what became of a lost request.
- ``broadcasts/TOPIC/SUBJECT``: the latest message for all listeners. A split one has a key of its
  own below ``broadcasts/TOPIC+split/SUBJECT/``.
- ``waiting/QUEUE/``: the consumers that wait for a message (`WaitingLine`).
- ``claims/LEASE/QUEUE/TICKET``: the messages that a consumer has not acknowledged yet.
- ``state/alive/LEASE`` is on a consumer's lease, and ``state/consumers/LEASE`` outlasts it. When
  only the latter is left, any consumer moves the claims back, unless their owner returns first.
- ``state/delayed/TIME/QUEUE/TICKET``: a message that has been interrupted more than once, or that
  a consumer could not handle.
- ``failures/QUEUE/HOUR-CONSUMER``: how many messages have failed (`FailureCounter`).
- ``format``: see `kvorum.client.format_marker`. No request for a single message checks it. To stop
  running publishers and consumers at once, a later release also writes ``queues/fence`` and deletes
  ``state/alive/`` in the same transaction.

The values of ``queues/fence`` and ``state/alive/`` are descriptions, and
`kvorum._toolkit.survey.task_queues` reads these keys for the dashboard.

A consumer that returns moves what is still unclaimed below its new lease, and after an outage, the
others wait five seconds for that. The body decides whether a message is finished, so an
acknowledgment needs no claim.
"""
