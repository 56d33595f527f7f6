"""Compares the Python API on ``embed.local`` with redis-py: ``python -m bench.api``.

Each store keeps running, and its applications repeat one call for ``--seconds`` per round. A figure
is the time of the round divided by the calls of all threads, tasks and processes.

On ``embed.local``, the rows with "get" read from shared memory, and need no request.
`bench.shared_reads` compares such reads with those that need one.

Redis's side uses ``HGETALL`` for a range, ``MSET`` for ``put_many``, ``WATCH`` with ``MULTI`` for a
transaction, ``SET`` with ``PUBLISH`` for a watch, redis-py's lock, ``INCR`` for a counter, ``INCR``
with ``EXPIRE`` for a rate limiter, and ``LPUSH``, ``BLMOVE`` and ``LREM`` for a queue.
"""
