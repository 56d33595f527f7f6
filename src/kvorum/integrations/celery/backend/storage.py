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
from kvorum._toolkit.blocking.call_context import RecipeCallContext
from kvorum._toolkit.blocking.outages import keep_trying
from kvorum._toolkit.large_values import Staged, ValueTooLarge
from kvorum._toolkit.lowlevel import Batches, Scan, is_oversized, run
from kvorum._toolkit.once import Fence, HistoryLost, Once
from kvorum.client import Client, CommitResult, Delete, Entry, Error, Get, Key, QuotaExceeded
from kvorum.integrations.celery.accepted_work import is_accepted_work
from kvorum.integrations.celery.main_process import choose_level
from kvorum.integrations.celery.store_format import check_format
from kvorum.integrations.celery.time_limits import outlast_time_limits

T = TypeVar("T")

_MAX_READS: Final = 32
"""Per transaction, which limits the size of its response."""
_FENCE: Final = Fence("results-fence")
"""Next to the results, because a lost response means a search of the keys in between."""
_DESCRIPTION: Final = "the result backend"
_WAITED_OUT: Final = (QuotaExceeded, HistoryLost)
"""Without the history, a worker would rather store a state twice than lose it."""


def read_values(db: Client, keys: Sequence[str]) -> tuple[int, dict[str, bytes]]:
    """Return the revision of the first read, and the values of the keys that exist. Raises the
    client's errors."""
    revision, values = 0, dict[str, bytes | None]()
    batches = Batches(keys)
    batches.max_items = _MAX_READS
    for batch in batches:
        with batches.shrink_if_refused(batch):
            result = db.commit(*map(Get, batch))
            revision = revision or result.revision
            values |= {key: read_whole(db, entry) for key, entry in result.found.items()}
    return revision, {key: value for key, value in values.items() if value is not None}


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
        return outlast_time_limits(partial(keep_trying, checked, _DESCRIPTION, also=_WAITED_OUT))

    def commit(self, once: Once) -> CommitResult:
        return self.run(partial(run, self.db, once.commit))

    def read(self, keys: Sequence[str]) -> dict[str, bytes]:
        return self.run(partial(read_values, self.db, keys))[1]

    def write(
        self, key: str, value: bytes, ttl: int | None, commit: Callable[[Staged], CommitResult]
    ) -> CommitResult:
        """Prepare a value, and call `commit` to store it. Raises EncodeError if it is too large."""

        def stage() -> Staged:
            level = choose_level(self.db, len(value))
            return large_values.stage(self.db, key, value, ttl=ttl, level=level)

        try:
            while True:
                staged = self.run(stage)
                if not staged.is_lost(result := commit(staged)):
                    return result
        except Error as error:
            if not isinstance(error, ValueTooLarge) and not is_oversized(error):
                raise
            raise EncodeError(_describe_size(len(value), error)) from None

    def put(
        self,
        key: Key,
        value: bytes,
        ttl: int | None,
        *,
        is_final: Callable[[bytes], bool] | None = None,
        is_unique: bool = False,
    ) -> None:
        """Write a value, unless the key's current one `is_final`. If the value `is_unique`, no
        other call writes it, so it needs no receipt."""

        def commit(staged: Staged) -> CommitResult:
            current = None
            while True:
                result = self.commit(_replace(key, current, staged, is_unique))
                if result or staged.is_lost(result):
                    return result
                if (current := result.found.get(key)) and is_final:
                    existing = self.run(partial(large_values.read, self.db, current))
                    if existing is not None and is_final(existing):
                        return result

        self.write(key, value, ttl, commit)

    def delete(self, key: str) -> None:
        without_value = Scan(key, end=f"{key}\0")
        if entry := self.run(partial(self.db.commit, without_value)).found.get(key):
            self.delete_with(entry, large_values.delete_parts(key))

    def delete_with(self, entry: Entry, *deletes: Delete) -> None:
        """Delete an entry and other keys, unless the entry has changed since it was read. So a
        late request cannot undo a later write."""

        def attempt() -> None:
            context = RecipeCallContext.without_waiting(self.db, _DESCRIPTION, None)
            context.commit(Delete(entry.key), *deletes, when=entry)

        self.run(attempt)


def _replace(key: Key, current: Entry | None, staged: Staged, is_unique: bool) -> Once:
    has_parts = current is not None and large_values.is_head(current.raw)
    return Once(
        _FENCE,
        *(staged.ops if has_parts else (staged.put, *staged.keep)),
        when=[current or key.missing, *staged.conditions],
        otherwise=[Get(key), *staged.probes],
        # After this call has read the key, an equal write by another one is as good as its own.
        witness=staged.put if is_unique or current else None,
    )


def _describe_size(size: int, error: Error) -> str:
    cause = "the limit is 32 MiB" if isinstance(error, ValueTooLarge) else error.message
    return (
        f"a result of {size:,} bytes, including the IDs of the tasks that it refers to, is too"
        f" large for the store: {cause}. Save the data elsewhere and return its name, or start"
        " fewer tasks from one task"
    )
