"""Reads and writes the backend's values, which may be large, within the store's space.

A worker waits through outages and for space, because its work was accepted. Any other process gets
an error instead, and leaves the reserve to the workers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, TypeVar

from kombu.exceptions import EncodeError

from kvorum._toolkit import large_values
from kvorum._toolkit.large_values import Staged, ValueTooLarge
from kvorum._toolkit.space import Level
from kvorum._toolkit.task_queue.publisher import wait_for_space
from kvorum.client import Client, CommitResult, Delete, Entry, Get, InvalidRequest, Key
from kvorum.integrations.celery.accepted_work import is_accepted_work
from kvorum.integrations.celery.store import check_format, is_too_large, keep_trying
from kvorum.integrations.celery.time_limits import outlast_time_limits

T = TypeVar("T")

_MAX_READS: Final = 32
"""Per transaction, which limits the size of its response."""


def read_values(db: Client, keys: Sequence[str]) -> dict[str, bytes]:
    """Return the values of the keys that exist. Raises the client's errors."""
    values = {}
    for start in range(0, len(keys), _MAX_READS):
        found = db.commit(*map(Get, keys[start : start + _MAX_READS]), retry=True).found
        for key, entry in found.items():
            if (value := read_whole(db, entry)) is not None:
                values[key] = value
    return values


def read_whole(db: Client, entry: Entry) -> bytes | None:
    """Return the value of an entry, or its successor if a large value was replaced meanwhile."""
    while (value := large_values.read(db, entry)) is None:
        current = db.get(entry.key)
        if current is None or current.mod_revision == entry.mod_revision:
            return None  # its parts can expire a moment before it
        entry = current
    return value


class Storage:
    def __init__(self, db: Client) -> None:
        self.db = db

    def run(self, attempt: Callable[[], T]) -> T:
        """Make requests that are safe to repeat. A worker repeats them until they succeed."""

        def checked() -> T:
            check_format(self.db)
            return attempt()

        if not is_accepted_work():
            return checked()
        return outlast_time_limits(partial(wait_for_space, partial(keep_trying, checked)))

    def read(self, keys: Sequence[str]) -> dict[str, bytes]:
        return self.run(partial(read_values, self.db, keys))

    def write(
        self, key: str, value: bytes, ttl: int | None, commit: Callable[[Staged], CommitResult]
    ) -> CommitResult:
        """Prepare a value, and call `commit` to store it. Raises EncodeError if it is too large."""
        level = Level.RESERVE if is_accepted_work() else Level.NEW_WORK

        def attempt() -> CommitResult:
            while True:
                staged = large_values.stage(self.db, key, value, ttl=ttl, level=level)
                if not staged.is_lost(result := commit(staged)):
                    return result

        try:
            return self.run(attempt)
        except InvalidRequest as error:
            if not isinstance(error, ValueTooLarge) and not is_too_large(error):
                raise
            raise EncodeError(_describe_size(len(value), error)) from None

    def put(self, key: str, value: bytes, ttl: int | None) -> None:
        def commit(staged: Staged) -> CommitResult:
            return self.db.commit(
                *staged.ops, when=staged.conditions, otherwise=staged.probes, retry=True
            )

        self.write(key, value, ttl, commit)

    def put_unless(
        self, key: Key, value: bytes, ttl: int | None, is_final: Callable[[bytes], bool]
    ) -> None:
        """Write a value, unless the key's current one `is_final`."""

        def commit(staged: Staged) -> CommitResult:
            current = None
            while True:
                result = self._replace(key, current, staged)
                if result or staged.is_lost(result):
                    return result
                current = result.found.get(key)
                existing = large_values.read(self.db, current) if current else None
                if existing is not None and is_final(existing):
                    return result

        self.write(key, value, ttl, commit)

    def _replace(self, key: Key, current: Entry | None, staged: Staged) -> CommitResult:
        has_parts = current is not None and large_values.is_head(current.raw)
        return self.db.commit(
            *(staged.ops if has_parts else (staged.put, *staged.keep)),
            when=[current or key.missing, *staged.conditions],
            otherwise=[Get(key), *staged.probes],
            retry=True,
        )

    def delete(self, key: str) -> None:
        ops = Delete(key), large_values.delete_parts(key)
        self.run(partial(self.db.commit, *ops, retry=True))

    def delete_below(self, prefix: str) -> None:
        ops = Delete(prefix=prefix), large_values.delete_parts_below(prefix)
        self.run(partial(self.db.commit, *ops, retry=True))


def _describe_size(size: int, error: InvalidRequest) -> str:
    limit = "32 MiB" if isinstance(error, ValueTooLarge) else "its max-request-bytes"
    return (
        f"a result of {size:,} bytes, including the IDs of the tasks that it refers to, is too"
        f" large for the store: the limit is {limit}. Save the data elsewhere and return its name,"
        " or start fewer tasks from one task"
    )
