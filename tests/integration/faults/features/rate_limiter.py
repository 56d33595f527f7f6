"""Rate limiters neither exceed their limit nor refuse a call below it."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import Any, NamedTuple

from harness.faults import Bug, Call, Feature, Model, Scenario, me, other, resolve, third
from kvorum import RateLimited
from kvorum.recipes import AsyncRateLimiter, RateLimiter

_SOURCE = "kvorum.recipes.aio.rate_limiter"


class Permit(NamedTuple):
    """It certainly counts until the first of these times, and no longer than until the second."""

    min_end: float
    max_end: float
    who: str


Permits = frozenset[Permit]


class LimiterModel(Model):
    initial: Permits = frozenset()
    unknowns = ()

    def __init__(self, limit: int, per: float) -> None:
        self.limit, self.per = limit, per

    def wait(
        self, state: Permits, call: Call, seconds: float | None
    ) -> Iterator[tuple[Permits, Any]]:
        if sum(permit.min_end > call.ended_at for permit in state) < self.limit:
            end = call.ended_at + self.per
            yield state | {Permit(end - self.per / 10, end, call.who)}, None
        gives_up_at = call.started_at + (inf if seconds is None else seconds)
        if sum(permit.max_end > gives_up_at for permit in state) >= self.limit:
            yield state, RateLimited

    def abandoned(self, state: Permits, call: Call) -> Iterator[Permits]:
        yield state | {Permit(-inf, call.ended_at + self.per, call.who)}

    def refused(self, state: Permits, call: Call) -> Iterator[Permits]:
        """A permit may only count if its response was lost."""
        yield state
        if call.fault.startswith(("response-", "late")):
            yield from self.abandoned(state, call)

    def lease_ended(self, state: Permits, who: str, keys: tuple[str, ...]) -> Iterator[Permits]:
        yield state
        if any("/calls/" in key for key in keys):
            yield frozenset(one._replace(min_end=-inf) if one.who == who else one for one in state)

    def restored(self, state: Permits, backup: Permits) -> Iterator[Permits]:
        yield backup


class Limiter(Feature):
    """Three calls in a period that outlasts most faults."""

    model = LimiterModel(3, 30)
    role = ("mails/",)
    classes = (RateLimiter, AsyncRateLimiter)
    scenarios = (
        Scenario("first", me.wait(None), rival=[other.wait(0)], after=[me.wait(0)]),
        Scenario(
            "remembered",
            me.wait(20),
            before=[me.wait(0)],
            rival=[other.wait(0)],
            behind=[me.wait(20), me.wait(1)],
        ),
        Scenario("last", me.wait(0), before=[other.wait(0)] * 2, rival=[other.wait(0)]),
        Scenario("overtaken", me.wait(1), before=[other.wait(0)], rival=[other.wait(0)] * 2),
    )
    finally_ = (third.wait(0),) * 3
    bugs = (
        Bug(
            "keeps a stale permit",
            _SOURCE,
            "await self._take_back(context, call)\n            await self._get_permit",
            "await self._get_permit",
            found_by="/remembered/async//response-slow",
        ),
        Bug(
            "lets a lost request arrive",
            _SOURCE,
            "cancelled.missing, *when",
            "*when,",
            found_by="/first/async//late.*",
        ),
    )

    async def open(self) -> None:
        await super().open()
        recipe = self.get_recipe("RateLimiter")
        self.limiter = recipe(self.db, "mails", self.model.limit, per=self.model.per)

    async def wait(self, seconds: float | None) -> None:
        await resolve(self.limiter.wait(timeout=seconds))


class WaitingLimiter(Limiter):
    """One call in a period that is shorter than a slow response."""

    model = LimiterModel(1, 2)
    scenarios = (
        Scenario(
            "in-line",
            me.wait(None),
            before=[other.wait(0)],
            rival=[other.wait(None)],
            behind=[me.wait(None)],
        ),
        Scenario("gives-up", me.wait(0.5), before=[other.wait(0)]),
    )
    finally_ = (third.wait(0), third.wait(None))
    bugs = ()
