"""Compares reads from the shared memory of ``embed.local`` with redis-py on a Redis that syncs
every write: ``python -m bench.shared_reads``.

A host's speed can change within minutes, so the two sides take turns in short slices. A time is the
median of one side's slices, and a ratio is the median of the ratios of neighboring slices.

- Values are random bytes, 1 KB unless the row names a size. Rows without a request have read each
  of their keys before.
- A paced get follows a pause of 5 ms, which is not counted.
- ``cache`` is Django's, with the cost of its proxy object. Redis's side uses Django's own backend.
- diskcache has a row if it is installed, in which it takes the place of Redis.
- In a mix, 4 processes choose among the same keys by Zipf's law, with the exponent 1. The figure is
  the wall time divided by the calls of all processes.
- A first read is that of a key which is not in the shared memory, because it was written in bulk.
- The idle figure is the CPU time of the server's processes per second, while clients are connected.

With ``--baseline``, the other side is the Kvorum of another Python, such as an earlier commit's.
"""
