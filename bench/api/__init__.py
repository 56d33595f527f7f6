"""Compares the Python API on ``embed.local`` with redis-py: ``python -m bench.api``.

Each store keeps running, and its applications repeat one call for ``--seconds`` per round. A figure
is the time of the round divided by the calls of all threads, tasks and processes.

Each call in the two means needs a request. A repeated ``get`` on ``embed.local`` would need none,
which `bench.shared_reads` measures. So the rows with "get" use a `Client` that takes the same
member for any other server, and sends the request that a first read or a read from a cluster needs.

A paced call follows a pause of 0.15 s. Its figure is the median time of the calls themselves.

Redis's side uses ``HGETALL`` for a range, ``MSET`` for ``put_many``, ``WATCH`` with ``MULTI`` for a
transaction, ``SET`` with ``PUBLISH`` for a watch, redis-py's lock, ``INCR`` for a counter, ``INCR``
with ``EXPIRE`` for a rate limiter, and ``LPUSH``, ``BLMOVE`` and ``LREM`` for a queue.
"""
