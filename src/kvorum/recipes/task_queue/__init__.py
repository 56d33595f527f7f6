"""The queues behind Celery's broker. This package knows nothing of Celery, and is not public.

- ``bodies/ID.SIZE``: a message. It is written once, and only its small *ticket* moves.
- ``queues/QUEUE/TICKET``: the messages that wait, in order.
- ``waiting/QUEUE/``: the consumers that have room for one (`WaitingLine`).
- ``claims/LEASE/QUEUE/TICKET``: the messages that a consumer has not acknowledged yet.
- ``state/alive/LEASE`` is on a consumer's lease, and ``state/consumers/LEASE`` outlasts it. When
  only the latter is left, any consumer moves the claims back.
- ``state/delayed/TIME/QUEUE/TICKET``: a message that has been interrupted more than once.
"""
