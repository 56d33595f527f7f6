"""How recipes wait for other programs, and for servers during an outage.

This is the only module of the recipes that uses more than the client's public interface.
"""

from __future__ import annotations

import random
from asyncio import sleep
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from time import monotonic
from typing import Any, Final, TypeVar

from kvorum.client import (
    AsyncClient,
    AsyncWatch,
    Busy,
    Change,
    Committed,
    Compacted,
    Entry,
    Error,
    Guard,
    Key,
    Lease,
    Lost,
    OutcomeUnknown,
    Put,
    Step,
    Unavailable,
)
from kvorum.client.arguments import function, seconds
from kvorum.client.outages import Outage, recast

T = TypeVar("T")

_LONGEST: Final = 3.0
"""Seconds between checks of the lease."""
_CONFLICTS: Final = 2.0
"""Seconds during which conflicts are retried even with a shorter timeout, such as 0."""
_LONGEST_BACKOFF: Final = 0.2
"""Seconds to wait after a conflict, at most."""


def checked(db: AsyncClient[T]) -> AsyncClient[T]:
    """Return a recipe's client. Raises TypeError for anything else, including the other form."""
    if not isinstance(db, AsyncClient):
        raise TypeError(f"this recipe requires a kvorum.AsyncClient, not {type(db).__name__}")
    return db


class Waiting:
    """One call of a recipe, which waits for up to ``timeout`` seconds, and only while its lease, if
    it has one, is held. ``what`` names the recipe in errors and logs."""

    def __init__(
        self, db: AsyncClient[Any], what: str, timeout: float | None, lease: Lease | None = None
    ) -> None:
        self.lease = lease
        self._what = what
        self._started = monotonic()
        self._until = None if timeout is None else self._started + seconds("timeout", timeout)
        self._outage = Outage(what, self._until)
        self._backoff = 0.001
        self._view = db._view
        self.db: AsyncClient = db._changed(model=bytes, serializable=False, until=self._until)
        """The client for this call. It is untyped, and its reads are never out of date."""

    def raw(self, value: object) -> bytes:
        """Return a value as the program's client, which may be typed, would store it."""
        return self._view.raw(value)

    def typed(self, entry: Entry) -> Entry[Any]:
        """Return an entry as the program's client would have read it."""
        return replace(entry, model=self._view.model)

    # --- waiting for other programs -------------------------------------------------------------

    async def next(self, changes: AsyncWatch[Change]) -> Change:
        """Return the next change. Raises Busy or Lost."""
        while True:
            left = self._left(_LONGEST)
            try:
                return await changes.wait(left)
            except TimeoutError:
                continue

    async def pause(self, duration: float) -> None:
        """Wait for this many seconds, or for the time that is left. Raises Busy if none is left."""
        await sleep(self._left(duration))

    async def back_off(self) -> None:
        """Wait after another program was quicker. Raises Busy if the time is up."""
        if monotonic() > self._started + _CONFLICTS:
            self._left(0)
        # The pause is random, because programs that conflicted would otherwise conflict again.
        await sleep(random.uniform(0, self._backoff))
        self._backoff = min(self._backoff * 2, _LONGEST_BACKOFF)

    def _left(self, most: float) -> float:
        self._check_lease()
        if self._until is None:
            return most
        left = self._until - monotonic()
        if left <= 0:
            raise Busy(f"gave up waiting for {self._what}")
        return min(left, most)

    def _check_lease(self) -> None:
        if self.lease is not None and not self.lease.held:
            raise Lost(f"the lease for {self._what} was lost")

    # --- waiting for a server -------------------------------------------------------------------

    async def sit_out(self, error: Error) -> None:
        """Wait before the next attempt to reach a server. Raises Lost, and Unavailable if the time
        is up or the client has never reached a server, in which case its address may be wrong."""
        if not self._view.session.revision:
            raise recast(error, Unavailable) from None
        self._check_lease()
        await sleep(self._outage.pause(error))

    async def persist(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat an attempt until a server responds. Repeating it must do no harm."""
        while True:
            try:
                result = await attempt()
            except (Unavailable, OutcomeUnknown) as error:
                await self.sit_out(error)
            else:
                self._outage.end()
                return result

    async def commit(
        self,
        *steps: Step,
        when: Guard | Sequence[Guard] = (),
        otherwise: Step | tuple[Step, ...] = (),
    ) -> Committed:
        """Repeat a transaction until a server responds. Its conditions must prevent it from taking
        effect twice, because an earlier attempt may have succeeded, or may still do so."""
        return await self.persist(
            partial(self.db.commit, *steps, when=when, otherwise=otherwise, retry=True)
        )

    async def enroll(self, key: str, lease: Lease, value: str = "") -> None:
        """Create a key that belongs to the lease, and is written only once."""
        await self.commit(Put(key, value, lease=lease), when=Key(key).missing)

    async def once(
        self, steps: list[Put], *, seen: Committed, fence: str, scope: str, when: list[Guard]
    ) -> bool:
        """Write the ``steps`` at most once, and return whether they were written. That requires
        ``when`` to be true, and the key ``fence`` not to have changed since it was ``seen``.

        If the response is lost, this overwrites the fence so that the request cannot succeed later,
        and looks for the first step in the history of the prefix ``scope``. No other program may
        write that key with that value. Raises OutcomeUnknown if the time is up before that, or the
        history has been compacted.
        """
        unchanged = seen.found.get(fence) or Key(fence).missing
        try:
            return bool(await self.db.commit(*steps, when=[unchanged, *when]))
        except Unavailable as error:
            await self.sit_out(error)
            return False
        except OutcomeUnknown as error:
            unknown = error
        try:
            written = await self.history(steps[0].key, Put(fence, ""), scope, seen.revision)
        except (Unavailable, Compacted):
            raise unknown from None
        return steps[0].value in written

    async def history(self, key: str | bytes, last: Put, scope: str, after: int) -> list[bytes]:
        """Write ``last``, and return the values that ``key`` was given between the revision
        ``after`` and that write. Both keys must start with ``scope``. Raises Compacted."""
        end = (await self.commit(last)).revision

        async def read() -> list[bytes]:
            values = []
            async with self.db.watch(prefix=scope, after=after) as changes:
                try:
                    while (change := await changes.wait(_LONGEST)).revision < end:
                        if change.key == key and change.entry is not None:
                            values.append(change.entry.value)
                except TimeoutError:
                    raise Unavailable("the server did not send the history in time") from None
            return values

        return await self.persist(read)

    @asynccontextmanager
    async def holding(
        self,
        acquire: Callable[[Lease], Awaitable[T]],
        ttl: int,
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncIterator[T]:
        """Hold a lease, and what ``acquire`` gets with it, while the block runs. If the lease is
        lost before the block starts, start again with a new one, without telling the program."""
        function("on_lost", on_lost)
        entered: list[Lease] = []

        def tell() -> None:
            if on_lost is not None and entered and not entered[0].held:
                on_lost()

        while True:
            try:
                async with self.db.lease(ttl=ttl, on_lost=tell) as lease:
                    self.lease = lease
                    acquired = await acquire(lease)
                    # Before the check, so that no loss goes unnoticed by both the check and `tell`.
                    entered.append(lease)
                    if lease.held:
                        yield acquired
                        return
                    entered.clear()
            except (Lost, Unavailable) as error:
                if entered:
                    raise
                self.lease = None
                if isinstance(error, Unavailable):
                    await self.sit_out(error)
