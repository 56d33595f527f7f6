"""Keeps requests that may be expensive off the connections that other clients' calls use.

A member stops reading a connection while it has expensive requests in progress. The cost depends on
the stored data, so the proxy can only tell from a request's shape that it may be high. Even a read
of one key can return a megabyte, so a client may only have a few calls on the shared connections.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from enum import Enum
from itertools import islice
from typing import Any, Final

from kvorum.common.h2.server.budget import SMALL
from kvorum.common.pb import etcdserverpb as pb
from kvorum.proxy.messages import FEW_PARTS, parts

LANES: Final = 7
"""The number of lanes for each `Cost`."""
MAX_SHARED_CALLS: Final = 4
"""The number of calls that one client may have open in the shared lane."""


class Cost(Enum):
    """What a request may have to read or write."""

    VALUES = "the values of a few keys"
    RANGES = "many keys"
    SCANS = "many keys, without writing"
    CALLS = "little, but its client has many open calls"
    STREAM = "any number of responses"
    WAITING = "little, but the call stays open until another client acts"


class Lanes:
    """A lane is a group of calls that share connections; see `Pool.start`."""

    def __init__(self) -> None:
        self._open_calls = {cost: [Counter[object]() for _ in range(LANES)] for cost in Cost}
        self._shared_calls = Counter[object]()

    def choose(
        self, request: Any, size: int, client: object, cost: Cost | None = None
    ) -> AbstractContextManager[object]:
        """Hold a lane for a request of ``size`` bytes. None is the lane of all cheap requests. Pass
        the ``cost`` if it follows from the method.

        A client with open calls stays in their lane, so that it cannot fill all of them. Any other
        client gets the lane with the fewest clients.
        """
        cost = cost or _cost_of(request) or (Cost.VALUES if size > SMALL else None)
        if cost is None and self._shared_calls[client] < MAX_SHARED_CALLS:
            return _counted(self._shared_calls, client, None)
        cost = cost or Cost.CALLS
        lanes = self._open_calls[cost]
        # Starting at a place of its own keeps a client that cancels its calls in one lane, too.
        numbers = ((hash(client) + offset) % LANES for offset in range(LANES))
        number = min(numbers, key=lambda n: -1 if client in lanes[n] else len(lanes[n]))
        return _counted(lanes[number], client, (cost, number))


@contextmanager
def _counted(calls: Counter[object], client: object, lane: object) -> Iterator[object]:
    calls[client] += 1
    try:
        yield lane
    finally:
        calls[client] -= 1
        if not calls[client]:
            del calls[client]


def _cost_of(request: Any) -> Cost | None:
    if isinstance(request, pb.RangeRequest):
        return Cost.SCANS if request.range_end else None
    if isinstance(request, pb.PutRequest):
        return Cost.VALUES if request.prev_kv or request.ignore_value else None
    if not isinstance(request, pb.DeleteRangeRequest | pb.TxnRequest):
        return None
    found = list(islice(parts(request), FEW_PARTS))
    has_ranges = len(found) == FEW_PARTS or any(getattr(part, "range_end", b"") for part in found)
    return Cost.RANGES if has_ranges else Cost.VALUES
