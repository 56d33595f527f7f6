"""The queues behind Celery's broker. This package knows nothing of Celery, and is not public.
`kvorum._toolkit.layouts.task_queues` lists its keys.

A message's body is written once, and only its small *ticket* moves. The message is finished when
the body is deleted, so an acknowledgment needs no claim. Whoever then claims the ticket deletes it.

When a consumer's lease ends, any other moves its claims back. A consumer that returns moves what is
still unclaimed below its new lease, and after an outage, the others wait five seconds for that. One
that finds a restored store gives up its lease, and returns in the same way.

To stop running publishers and consumers at once, a later release writes ``format`` (see
`kvorum.client.format_marker`) and ``queues/fence``, and deletes ``state/alive/``.
"""
