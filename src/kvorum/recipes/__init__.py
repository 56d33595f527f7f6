"""Ready-made solutions for coordinating processes on several hosts.

- `Barrier`: processes wait until all of them have arrived.
- `Counter`: a number to which each addition is applied exactly once.
- `Partitions`: numbered parts of the work are divided among the workers that are running.
- `Queue`: each job is done by one worker, or by another one if that worker dies.
- `RateLimiter`: all processes together stay within a rate limit.
- `ReadWriteLock`: any number of readers or a single writer can hold it.
- `Semaphore`: a limited number of processes can hold a permit at a time.

Recipes keep waiting through outages. They raise Unavailable only if the client has never reached a
server, or if there is none when the call's ``timeout`` has passed.

A recipe's ``timeout`` limits the whole call, and the client's timeout still limits each request. In
a call that waits for others, each request gets at least 2 seconds, or the client's timeout if that
is shorter, so that ``timeout=0`` works on a slow network. Callers take turns, so a call needs about
as many requests under contention as it does alone.

Each recipe also has an async version with the same methods and arguments, for `AsyncClient`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvorum._common.lazy_exports import make_lazy_getattr
from kvorum._toolkit.listing.pages import QueueItem, QueuePage

# Most programs use only a few recipes, and only one version of each.
if TYPE_CHECKING:
    from kvorum.recipes.aio.barriers import AsyncBarrier
    from kvorum.recipes.aio.counters import AsyncCounter
    from kvorum.recipes.aio.partitions import AsyncPartitionAssignment, AsyncPartitions
    from kvorum.recipes.aio.queues import AsyncQueue
    from kvorum.recipes.aio.rate_limiter import AsyncRateLimiter
    from kvorum.recipes.aio.shared_locks import AsyncReadWriteLock, AsyncSemaphore
    from kvorum.recipes.blocking.barriers import Barrier
    from kvorum.recipes.blocking.counters import Counter
    from kvorum.recipes.blocking.partitions import PartitionAssignment, Partitions
    from kvorum.recipes.blocking.queues import Queue
    from kvorum.recipes.blocking.rate_limiter import RateLimiter
    from kvorum.recipes.blocking.shared_locks import ReadWriteLock, Semaphore
    from kvorum.recipes.claim_types import Claim, Job, Partition
else:
    _EXPORTS_BY_MODULE = {
        "aio.barriers": "AsyncBarrier",
        "aio.counters": "AsyncCounter",
        "aio.partitions": "AsyncPartitionAssignment AsyncPartitions",
        "aio.queues": "AsyncQueue",
        "aio.rate_limiter": "AsyncRateLimiter",
        "aio.shared_locks": "AsyncReadWriteLock AsyncSemaphore",
        "blocking.barriers": "Barrier",
        "blocking.counters": "Counter",
        "blocking.partitions": "PartitionAssignment Partitions",
        "blocking.queues": "Queue",
        "blocking.rate_limiter": "RateLimiter",
        "blocking.shared_locks": "ReadWriteLock Semaphore",
        "claim_types": "Claim Job Partition",
    }
    __getattr__ = make_lazy_getattr(__name__, _EXPORTS_BY_MODULE)

    def __dir__():
        return sorted({*globals(), *__all__})


__all__ = [
    "AsyncBarrier",
    "AsyncCounter",
    "AsyncPartitionAssignment",
    "AsyncPartitions",
    "AsyncQueue",
    "AsyncRateLimiter",
    "AsyncReadWriteLock",
    "AsyncSemaphore",
    "Barrier",
    "Claim",
    "Counter",
    "Job",
    "Partition",
    "PartitionAssignment",
    "Partitions",
    "Queue",
    "QueueItem",
    "QueuePage",
    "RateLimiter",
    "ReadWriteLock",
    "Semaphore",
]
