"""The queues behind Celery's broker. This package knows nothing of Celery, and is not public.

- ``bodies/ID.SIZE``: a message. It is written once, and only its small *ticket* moves. The message
  is finished when this key is deleted, and whoever then claims the ticket deletes it too.
- ``parts/bodies/ID.SIZE#...``: the parts of a *split* message (see ``large_values.py``).
- ``queues/QUEUE/TICKET``: the messages that wait, in order. In this key and the following ones, a
  split message has ``QUEUE+split``, which consumers that cannot read it never look at.
- ``waiting/QUEUE/``: the consumers that wait for a message (`WaitingLine`).
- ``claims/LEASE/QUEUE/TICKET``: the messages that a consumer has not acknowledged yet.
- ``state/alive/LEASE`` is on a consumer's lease, and ``state/consumers/LEASE`` outlasts it. When
  only the latter is left, any consumer moves the claims back, unless their owner returns first.
- ``state/delayed/TIME/QUEUE/TICKET``: a message that has been interrupted more than once, or that
  a consumer could not handle.
"""
