"""A queue that serves clients round-robin, so that a busy client delays only itself."""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import Generic, TypeVar

T = TypeVar("T")


def identify_client(caller: object) -> object:
    """Return the client to which a call belongs: its connection, or the call itself if it has
    none."""
    # For a JSON request, only the address of the connection is known.
    conn = getattr(caller, "conn", None)
    return conn if conn is not None else getattr(caller, "peer", "") or caller


class FairQueue(Generic[T]):
    """Returns one item per client, in round-robin order.

    Clients that have added only one item share a separate queue, which supplies every other item,
    so they do not wait for hundreds of clients with a backlog. RFC 8290 favors sparse flows in a
    similar way.

    The items of one client are returned in the order in which they were added. Clients are compared
    like the keys of a dict.
    """

    def __init__(self) -> None:
        self._sparse: OrderedDict[object, T] = OrderedDict()
        self._backlogs: OrderedDict[object, deque[T]] = OrderedDict()
        self._last_was_sparse = False
        self._size = 0

    def __len__(self) -> int:
        return self._size

    @property
    def client_count(self) -> int:
        """The number of clients with items in the queue."""
        return len(self._sparse) + len(self._backlogs)

    def count(self, client: object) -> int:
        """Return how many items a client has in the queue."""
        return 1 if client in self._sparse else len(self._backlogs.get(client, ()))

    def put(self, client: object, item: T) -> None:
        if client in self._backlogs:
            self._backlogs[client].append(item)
        elif client in self._sparse:
            self._backlogs[client] = deque((self._sparse.pop(client), item))
        else:
            self._sparse[client] = item
        self._size += 1

    def discard(self, client: object, item: T) -> None:
        """Remove an item if it is in the queue. This is fastest for a client's oldest items."""
        items = self._backlogs.get(client)
        if items is not None and item in items:
            items.remove(item)
            if not items:
                del self._backlogs[client]
        elif client in self._sparse and self._sparse[client] == item:
            del self._sparse[client]
        else:
            return
        self._size -= 1

    def pop(self) -> T:
        """Remove and return the next item. The queue must not be empty."""
        self._size -= 1
        self._last_was_sparse = bool(self._sparse) and not (
            self._last_was_sparse and self._backlogs
        )
        if self._last_was_sparse:
            return self._sparse.popitem(last=False)[1]
        client, items = self._backlogs.popitem(last=False)
        item = items.popleft()
        if items:
            # The client is now last in the dict, so all others are served before it.
            self._backlogs[client] = items
        return item
