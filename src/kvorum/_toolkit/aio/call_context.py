"""How recipes wait for other processes, and for servers during an outage."""

from __future__ import annotations

from asyncio import sleep
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from math import inf
from time import monotonic
from typing import Any, Final, Self, TypeVar

from kvorum._common.backoff import Backoff
from kvorum._toolkit.aio.outages import keep_trying
from kvorum._toolkit.aio.turns import Turn
from kvorum._toolkit.lowlevel import run_async
from kvorum.client import (
    AsyncClient,
    AsyncManagedResource,
    AsyncWatch,
    CommitResult,
    Entry,
    Error,
    Lease,
    LeaseLost,
    TxnGuard,
    TxnOp,
    Unavailable,
    WaitTimeout,
    WatchEvent,
)
from kvorum.client.aio.lease_resource import DeferredLease
from kvorum.client.aio.managed_resource import identity
from kvorum.client.backoff import make_conflict_backoff
from kvorum.client.errors import convert_error
from kvorum.client.internal import derive, get_view, manage_resource
from kvorum.client.plan import Plan
from kvorum.client.validation import check_callback, check_seconds

T = TypeVar("T")

_LEASE_CHECK_SECONDS: Final = 3.0
"""Seconds between checks of the lease."""
_MIN_CONFLICT_RETRY_SECONDS: Final = 2.0
"""Seconds during which conflicts are retried even with a shorter timeout, such as 0."""
_RETRY_SHARE: Final = 0.8
"""The part of a call's time in which it retries conflicts. A write that starts later could be cut
short, and have an unknown outcome although the servers are healthy."""


def check_client_type(db: AsyncClient[T]) -> AsyncClient[T]:
    """Return a recipe's client. Raises TypeError for anything else, for example if blocking and
    async classes are mixed."""
    if not isinstance(db, AsyncClient):
        raise TypeError(f"this recipe requires a kvorum.AsyncClient, not {type(db).__name__}")
    return db


class RecipeCallContext:
    """One call of a recipe, which waits for up to ``timeout`` seconds, and only while its lease, if
    it has one, is held. ``description`` names the recipe in errors and logs."""

    def __init__(
        self,
        db: AsyncClient[Any],
        description: str,
        timeout: float | None,
        lease: Lease | None = None,
    ) -> None:
        self.lease = lease
        self._description = description
        now = monotonic()
        self._deadline = None if timeout is None else now + check_seconds("timeout", timeout)
        self._retry_until = max(self._deadline or inf, now + _MIN_CONFLICT_RETRY_SECONDS)
        """When to stop starting over after a conflict, or after the loss of the lease."""
        self._conflict_backoff: Backoff | None = None
        self._caller = get_view(db)
        self._turn: Turn | None = None
        self.db: AsyncClient = derive(db, model=bytes, serializable=False, deadline=self._deadline)
        """The client for this call. It is untyped, and its reads are never out of date."""

    @classmethod
    def without_waiting(cls, db: AsyncClient[Any], description: str, timeout: float | None) -> Self:
        """Return the context of a call that does not wait for other processes. All its requests end
        within ``timeout`` seconds, or by default within the client's timeout. 0 tries once."""
        seconds = get_view(db).timeout if timeout is None else timeout
        context = cls(db, description, seconds)
        if seconds:
            get_view(context.db).ends_at = context._deadline
            context._retry_until = monotonic() + seconds * _RETRY_SHARE
        return context

    def to_typed_entry(self, entry: Entry) -> Entry[Any]:
        """Return an entry as the caller's client would have read it."""
        model = self._caller.model
        return entry if model is entry.model else replace(entry, model=model)

    # --- waiting for other processes ------------------------------------------------------------

    @asynccontextmanager
    async def take_turn(self, *key: object) -> AsyncIterator[None]:
        """Wait for the earlier callers with this client, description and key, so that only one of
        them asks the server. If the time is up first, the block runs anyway, because only the
        server can refuse. `hold_lease` ends the turn early."""
        view = self._caller
        turn = self._turn = Turn((view.session, view.namespace.prefix, self._description, *key))
        try:
            await turn.wait(min(self._deadline or inf, self._retry_until))
            yield
        finally:
            turn.end()

    def _end_turn(self) -> None:
        if self._turn is not None:
            self._turn.end()

    def get_remaining_seconds(self) -> float:
        return inf if self._deadline is None else max(self._deadline - monotonic(), 0)

    async def wait_for_event(self, changes: AsyncWatch[WatchEvent]) -> WatchEvent:
        """Return the next change. Raises WaitTimeout or LeaseLost."""
        change = await self.poll_event(changes, inf)
        assert change is not None
        return change

    async def poll_event(
        self, changes: AsyncWatch[WatchEvent], seconds: float
    ) -> WatchEvent | None:
        """Like `wait_for_event`, but return None after this many seconds."""
        ends_at = monotonic() + seconds
        while (left := ends_at - monotonic()) > 0:
            remaining = self._clamp_to_deadline(min(left, _LEASE_CHECK_SECONDS))
            with suppress(TimeoutError):
                return await changes.wait(remaining)
        return None

    async def sleep_within_deadline(self, duration: float) -> None:
        """Wait for this many seconds, or for the time that is left. Raises WaitTimeout if none is
        left."""
        await sleep(self._clamp_to_deadline(duration))

    async def back_off(self) -> None:
        """Wait after a conflict with another process. Raises WaitTimeout if the time is up."""
        self.check_lease()
        self._conflict_backoff = self._conflict_backoff or make_conflict_backoff()
        delay = self._conflict_backoff.next_delay()
        if monotonic() + delay > self._retry_until:
            raise WaitTimeout(f"gave up waiting for {self._description}")
        await sleep(delay)

    def check_deadline(self) -> None:
        """Raise WaitTimeout if the time is up."""
        self._clamp_to_deadline(0)

    def _clamp_to_deadline(self, duration: float) -> float:
        self.check_lease()
        if self._deadline is None:
            return duration
        remaining = self._deadline - monotonic()
        if remaining <= 0:
            raise WaitTimeout(f"gave up waiting for {self._description}")
        return min(remaining, duration)

    def check_lease(self) -> None:
        if self.lease is not None and not self.lease.held:
            raise LeaseLost(f"the lease for {self._description} was lost")

    # --- waiting for a server -------------------------------------------------------------------

    async def retry_while_unavailable(
        self, attempt: Callable[[], Awaitable[T]], *also: type[Error]
    ) -> T:
        """Repeat an attempt until a server responds (see `keep_trying`). A client that has never
        reached one tries once, because its address may be wrong."""
        deadline = self._deadline if self._caller.session.expects_server else monotonic()
        return await keep_trying(
            attempt, self._description, deadline=deadline, lease=self.lease, also=also
        )

    async def run(self, make_plan: Callable[..., Plan[T]], *arguments: object) -> T:
        """Repeat one of the toolkit's plans until a server responds. It gets the client's view and
        these arguments. To write once, pass the method ``commit`` of a `Once`."""
        return await self.retry_while_unavailable(
            partial(run_async, self.db, make_plan, *arguments)
        )

    async def commit(
        self,
        *ops: TxnOp,
        when: TxnGuard | Sequence[TxnGuard] = (),
        otherwise: TxnOp | tuple[TxnOp, ...] = (),
    ) -> CommitResult:
        """Repeat a transaction until a server responds. An earlier attempt may have succeeded, or
        may still arrive. So once this returns, a condition must be false for good, or a repetition
        must change nothing. For any other write, `run` a `Once`."""
        return await self.retry_while_unavailable(
            partial(self.db.commit, *ops, when=when, otherwise=otherwise, retry=True)
        )

    @asynccontextmanager
    async def hold_lease(
        self,
        acquire: Callable[[Lease], Awaitable[T]],
        ttl: int,
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncIterator[T]:
        """Hold a lease, and what ``acquire`` gets with it, while the block runs. If the lease is
        lost before the block starts, start again with a new one, without notifying the caller.

        The grant may travel with the first request that ``acquire`` sends through this context."""
        check_callback("on_lost", on_lost)
        entered: list[Lease] = []

        def notify_lost() -> object:
            return on_lost() if on_lost is not None and entered and not entered[0].held else None

        kind: Callable[..., AsyncManagedResource[DeferredLease]]
        kind = partial(AsyncManagedResource, on_lost=notify_lost)
        factory = partial(
            DeferredLease, view=get_view(self.db), ttl=ttl, description=self._description
        )
        for attempt in count():
            # Only a grant of its own waits through an outage, or shows why it is refused.
            make_lease = partial(factory, may_defer=not attempt)
            try:
                async with manage_resource(self.db, kind, make_lease, identity) as resource:
                    acquired = await self._acquire_with(resource, acquire)
                    # Before the check, so that no loss goes unnoticed by both the check and
                    # `notify_lost`.
                    entered.append(resource.lease)
                    if resource.lease.held:
                        self._end_turn()
                        yield acquired
                        return
                    entered.clear()
            except (LeaseLost, Unavailable) as error:
                if entered:
                    raise
                self.lease = None
                if isinstance(error, LeaseLost):
                    if monotonic() > self._retry_until:
                        raise convert_error(error, Unavailable) from None
                elif not (self._caller.session.expects_server and self.get_remaining_seconds()):
                    raise

    async def _acquire_with(
        self, resource: DeferredLease, acquire: Callable[[Lease], Awaitable[T]]
    ) -> T:
        db, self.lease = self.db, resource.lease
        try:
            self.db = derive(db, view=resource.view)
            acquired = await acquire(resource.lease)
        finally:
            self.db = db
        await run_async(db, resource.ensure_granted)
        return acquired
