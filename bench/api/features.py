"""What is measured. Each store has a method for each ``call``."""

from __future__ import annotations

from typing import Final, NamedTuple


class Feature(NamedTuple):
    name: str
    call: str
    value_bytes: int = 100
    keys: int = 1
    threads: int = 1
    tasks: int = 0
    """If this is above 0, the call is that of the async client."""
    processes: int = 1
    pause: float = 0.0
    """The seconds before each call, which are not counted."""

    def scale(self, factor: float) -> Feature:
        """Return the feature with more or less data."""
        keys = max(round(self.keys * factor), 2) if self.keys > 1 else 1
        return self._replace(value_bytes=round(self.value_bytes * factor), keys=keys)


HEADLINE: Final = (
    Feature("get", "get"),
    Feature("put", "put"),
    Feature("put with a TTL", "put_with_ttl"),
    Feature("get of 100 KB", "get", value_bytes=100_000),
    Feature("put of 100 KB", "put", value_bytes=100_000),
    Feature("range of 10", "range", keys=10),
    Feature("range of 20,000", "range", keys=20_000),
    Feature("put_many of 20,000", "put_many", keys=20_000),
    Feature("transact", "transact"),
    Feature("watch's event", "watch"),
    Feature("lock", "lock"),
    Feature("counter", "counter"),
    Feature("rate limiter", "rate_limiter"),
    Feature("queue", "queue"),
    Feature("get, 8 threads", "get", threads=8),
    Feature("put, 8 threads", "put", threads=8),
    Feature("async get", "get", tasks=1),
    Feature("async get, 50 tasks", "get", tasks=50),
    Feature("async put, 50 tasks", "put", tasks=50),
)
"""The features of the geometric mean. Each needs a request."""

_PAUSE_SECONDS: Final = 0.15
"""After this long, shortcuts for tight loops no longer apply."""

PACED: Final = tuple(
    Feature(f"paced {call}", call, pause=_PAUSE_SECONDS)
    for call in ("get", "put", "transact", "lock", "counter", "queue")
)
"""These have their own mean."""

_RECIPES: Final = ("lock", "counter", "rate_limiter", "queue")

FURTHER: Final = (
    Feature("put_many of 10", "put_many", keys=10),
    Feature("put and delete", "delete"),
    Feature("typed get", "typed_get"),
    Feature("typed put", "typed_put"),
    Feature("mirror's read", "mirror"),
    Feature("semaphore", "semaphore"),
    Feature("read lock", "read_lock"),
    Feature("barrier", "barrier"),
    Feature("partitions", "partitions"),
    Feature("queue of 100 KB", "queue", value_bytes=100_000),
    Feature("queue, backlog of 200", "backlog", keys=200),
    Feature("async range of 20,000", "range", keys=20_000, tasks=1),
    Feature("async put_many of 20,000", "put_many", keys=20_000, tasks=1),
    *(Feature(f"async {call.replace('_', ' ')}", call, tasks=1) for call in _RECIPES),
    *(
        Feature(f"{call.replace('_', ' ')}, 8 processes", call, processes=8)
        for call in ("get", "put", *_RECIPES)
    ),
)

GROUPS: Final = {"headline": HEADLINE, "paced": PACED, "further": FURTHER}
