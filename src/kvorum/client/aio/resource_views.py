"""The objects that ``announce`` and ``mirror`` return to the application."""

from __future__ import annotations

import os
from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from typing import TYPE_CHECKING, Any, Generic

from kvorum._common.clocks import boottime
from kvorum.client.errors import StaleMirror
from kvorum.client.namespace import key_to_bytes
from kvorum.client.results import Entry, V, V_co
from kvorum.client.validation import check_int, check_seconds

if TYPE_CHECKING:
    from kvorum.client.aio.background_runner import BackgroundRunner
    from kvorum.client.aio.ephemeral_key_resource import EphemeralKeyResource
    from kvorum.client.aio.range_cache_updater import MirrorUpdater


class AsyncEphemeralKey(Generic[V]):
    """An announced key, which the client keeps in the store until the announcement ends."""

    def __init__(self, resource: EphemeralKeyResource, background: BackgroundRunner) -> None:
        self._resource = resource
        self._background = background

    async def update(self, value: V | str) -> None:
        """Change the value. If no server can be reached, this raises Unavailable or OutcomeUnknown,
        and the client writes the new value as soon as it can."""
        await self._background.run(lambda: self._resource.update(value))


class AsyncMirror(Mapping[str, Entry[V_co]]):
    """A local copy of some keys, which you read like a dictionary of entries. Reading it sends no
    requests. It is complete from the start, and the client keeps it up to date.

    Keys are sorted by their bytes, as on the server. Each iteration shows a consistent snapshot,
    even if the copy changes in the meantime. Reads raise StaleMirror if the copy is older than
    ``max_age``, and RuntimeError in a forked process.
    """

    def __init__(self, updater: MirrorUpdater, background: BackgroundRunner) -> None:
        self._background = background
        self._updater = updater
        self._cache = updater.cache
        # A single attribute for both, so that no thread combines the entries of one revision with
        # the number of another.
        self._sorted: tuple[object, dict[str, Entry[Any]]] = (None, {})
        self._pid = os.getpid()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {len(self._cache.entries)} keys, {self.age:.1f} s old>"

    @property
    def revision(self) -> int:
        """The revision of the store that the copy corresponds to."""
        return self._cache.revision

    @property
    def age(self) -> float:
        """How many seconds ago the copy was last known to be up to date. The client checks this
        with a majority of the members every 5 seconds, or four times per ``max_age`` if that is
        more often. The age therefore rises to about 5 even when nothing is wrong, and continues to
        rise while no majority can be reached."""
        return boottime() - self._updater.confirmed_at

    async def wait(self, revision: int | None = None, *, timeout: float | None = None) -> None:  # noqa: ASYNC109
        """Wait until the copy includes `revision`: by default, the newest revision that this client
        has seen in a response. Raises TimeoutError after `timeout` seconds; None waits
        indefinitely. Raises Restored if the store's revision goes back in the meantime."""
        self._get_fresh_entries()
        if timeout is not None:
            check_seconds("timeout", timeout)
        target = (
            self._cache.view.session.timeline.revision
            if revision is None
            else check_int("revision", revision)
        )
        if not self._updater.has_reached(target):
            await self._background.run(lambda: self._updater.wait_for_revision(target, timeout))

    def _get_fresh_entries(self) -> dict[str, Entry[Any]]:
        """Return the entries. Raises an error if they must not be read."""
        updater = self._updater
        if self._pid != os.getpid():
            raise RuntimeError(
                "a mirror cannot be used in a forked process; create a new mirror in that process"
            )
        if updater.failure is not None:
            raise updater.failure
        if updater.max_age is not None and self.age > updater.max_age:
            raise StaleMirror(
                f"the mirror is {self.age:.1f} s old, but max_age is {updater.max_age} s"
            )
        return self._cache.entries

    def __getitem__(self, key: str, /) -> Entry[V_co]:
        return self._get_fresh_entries()[key]

    def __len__(self) -> int:
        return len(self._get_fresh_entries())

    def __iter__(self) -> Iterator[str]:
        return iter(self._get_sorted_snapshot())

    def items(self) -> ItemsView[str, Entry[V_co]]:
        """Return a consistent snapshot of all keys and entries."""
        return self._get_sorted_snapshot().items()

    def values(self) -> ValuesView[Entry[V_co]]:
        """Return a consistent snapshot of all entries."""
        return self._get_sorted_snapshot().values()

    def _get_sorted_snapshot(self) -> dict[str, Entry[Any]]:
        """Return all entries of one revision, in order. The result never changes."""
        self._get_fresh_entries()
        cache = self._cache
        version, entries = self._sorted
        if version != (cache.timeline, cache.revision):
            with cache.lock:
                version, unsorted = (cache.timeline, cache.revision), dict(cache.entries)
            # Sorted as text, keys that are not valid UTF-8 would be out of order, because
            # Python represents their bytes as surrogates.
            entries = {key: unsorted[key] for key in sorted(unsorted, key=key_to_bytes)}
            self._sorted = (version, entries)
        return entries
