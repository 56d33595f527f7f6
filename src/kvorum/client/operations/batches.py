"""How much goes into one transaction."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Final, Generic, TypeVar

from kvorum.client.errors import Error, InvalidRequest

T = TypeVar("T")

MAX_TXN_OPS: Final = 128
"""etcd's default for --max-txn-ops."""
MAX_BATCH_BYTES: Final = 1 << 20
"""By default, servers accept requests of up to 1.5 MiB."""
_OVERSIZED_MESSAGES: Final = ("too many operations", "request is too large", "larger than max")
"""Parts of the servers' messages for a request with more operations or bytes than they allow."""


def is_oversized(error: Error) -> bool:
    """Whether a server has refused a request for the number of its operations or bytes."""
    return any(text in error.message for text in _OVERSIZED_MESSAGES)


class Batches(Generic[T]):
    """Splits items into lists that fit into one transaction each, in order.
    ::

        for batch in (batches := Batches(values, size_of=len)):
            with batches.shrink_if_refused(batch):
                send(batch)

    Each item needs ``ops_per_item`` operations, and the transaction ``other_ops`` more. A batch
    ends before an item with the same ``key_of``, because a transaction cannot write a key twice.
    """

    def __init__(
        self,
        items: Iterable[T],
        *,
        ops_per_item: int = 1,
        other_ops: int = 0,
        size_of: Callable[[T], int] | None = None,
        key_of: Callable[[T], Hashable] | None = None,
    ) -> None:
        self.max_items = (MAX_TXN_OPS - other_ops) // ops_per_item
        self._items = iter(items)
        self._size_of, self._key_of = size_of, key_of
        self._pending: deque[T] = deque()
        """Items that were taken from the caller, but are in no batch."""

    def __iter__(self) -> Iterator[list[T]]:
        return iter(self.take, [])

    def take(self) -> list[T]:
        """Return the next batch, which is empty at the end."""
        batch: list[T] = []
        size_of, key_of, size, keys = self._size_of, self._key_of, 0, set()
        for item in islice(self._iter_items(), self.max_items):
            if size_of is not None:
                size += size_of(item)
            if key_of is not None:
                keys.add(key_of(item))
            if batch and (size > MAX_BATCH_BYTES or 0 < len(keys) <= len(batch)):
                self._pending.appendleft(item)
                break
            batch.append(item)
        return batch

    def _iter_items(self) -> Iterator[T]:
        while self._pending:
            yield self._pending.popleft()
        for item in self._items:  # noqa: UP028 (`yield from` would close the caller's generator)
            yield item

    def put_back(self, batch: list[T]) -> None:
        """Make these the next items."""
        self._pending.extendleft(reversed(batch))

    def shrink(self, batch: list[T], error: InvalidRequest) -> None:
        """Continue with the items of a refused batch in smaller ones, because servers do not
        publish their limits. Raises ``error`` if that would not help."""
        if len(batch) == 1 or not is_oversized(error):
            raise error
        self.max_items = len(batch) // 2
        self.put_back(batch)

    @contextmanager
    def shrink_if_refused(self, batch: list[T]) -> Iterator[None]:
        try:
            yield
        except InvalidRequest as error:
            self.shrink(batch, error)
