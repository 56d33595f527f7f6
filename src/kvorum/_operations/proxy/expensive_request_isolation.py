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

from kvorum._operations.proxy.incremental_rewriter import MAX_INLINE_MESSAGES, iter_nested_messages
from kvorum._wire.http2.server.memory_budget import GUARANTEED_BYTES
from kvorum._wire.pb import etcdserverpb as pb

LANES_PER_COST: Final = 7
"""The number of lanes for each `RequestCostClass`."""
MAX_SHARED_CALLS: Final = 4
"""The number of calls that one client may have open in the shared lane."""


class RequestCostClass(Enum):
    """What a request may have to read or write."""

    VALUES = "the values of a few keys"
    RANGES = "many keys"
    SCANS = "many keys, without writing"
    CALLS = "little, but its client has many open calls"
    STREAM = "any number of responses"
    WAITING = "little, but the call stays open until another client acts"


class ConnectionLaneSelector:
    """A lane is a group of calls that share connections; see `ConnectionPool.start_call`."""

    def __init__(self) -> None:
        self._open_calls = {
            cost: [Counter[object]() for _ in range(LANES_PER_COST)] for cost in RequestCostClass
        }
        self._shared_calls = Counter[object]()

    def acquire_lane(
        self, request: Any, size: int, client: object, cost: RequestCostClass | None = None
    ) -> AbstractContextManager[object]:
        """Acquire a lane for a request of ``size`` bytes. None is the lane of all cheap requests.
        Pass the ``cost`` if it follows from the method.

        A client with open calls stays in their lane, so that it cannot fill all of them. Any other
        client gets the lane with the fewest clients.
        """
        cost = (
            cost
            or _estimate_request_cost(request)
            or (RequestCostClass.VALUES if size > GUARANTEED_BYTES else None)
        )
        if cost is None and self._shared_calls[client] < MAX_SHARED_CALLS:
            return _track_open_call(self._shared_calls, client, None)
        cost = cost or RequestCostClass.CALLS
        lanes = self._open_calls[cost]
        # The search starts at a client-specific index, so that a client that cancels its calls also
        # stays in one lane.
        indexes = ((hash(client) + offset) % LANES_PER_COST for offset in range(LANES_PER_COST))
        index = min(indexes, key=lambda n: -1 if client in lanes[n] else len(lanes[n]))
        return _track_open_call(lanes[index], client, (cost, index))


@contextmanager
def _track_open_call(calls: Counter[object], client: object, lane: object) -> Iterator[object]:
    calls[client] += 1
    try:
        yield lane
    finally:
        calls[client] -= 1
        if not calls[client]:
            del calls[client]


def _estimate_request_cost(request: Any) -> RequestCostClass | None:
    if isinstance(request, pb.RangeRequest):
        return RequestCostClass.SCANS if request.range_end else None
    if isinstance(request, pb.PutRequest):
        return RequestCostClass.VALUES if request.prev_kv or request.ignore_value else None
    if not isinstance(request, pb.DeleteRangeRequest | pb.TxnRequest):
        return None
    messages = list(islice(iter_nested_messages(request), MAX_INLINE_MESSAGES))
    has_ranges = len(messages) == MAX_INLINE_MESSAGES or any(
        getattr(message, "range_end", b"") for message in messages
    )
    return RequestCostClass.RANGES if has_ranges else RequestCostClass.VALUES
