"""Counters. Each amount has its own digit, so a total shows which additions have happened."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from harness.faults import Bug, Call, Feature, Model, Scenario, me, other, resolve
from kvorum import WaitTimeout
from kvorum.recipes import AsyncCounter, Counter

_SOURCE = "kvorum.recipes.aio.counters"


class CounterModel(Model):
    initial = 0

    def add(self, state: int, call: Call, amount: int) -> Iterator[tuple[int, Any]]:
        yield state + amount, state + amount
        if call.fault == "response-slow+rival":  # no time is left to start over
            yield state, WaitTimeout

    def get(self, state: int, call: Call) -> Iterator[tuple[int, int]]:
        yield state, state


class Counters(Feature):
    model = CounterModel()
    role = ("hits/",)
    permanent_keys = ("hits/value", "hits/writer", "hits/writer-fence")
    classes = (Counter, AsyncCounter)
    scenarios = (
        Scenario("first", me.add(1), rival=[other.add(10)], after=[me.add(100)]),
        Scenario(
            "remembered",
            me.add(1),
            before=[me.add(10**6)],
            rival=[other.add(10)],
            # The total returns to what a late request expects.
            after=[other.add(-10), other.add(-1), me.add(100)],
            behind=[me.add(1000), me.add(10**4)],
        ),
        Scenario(
            "busy",
            me.add(1),
            before=[me.add(10**5), other.add(10**6), me.add(10**7), other.add(10**8)],
            rival=[other.add(10)],
            after=[me.add(100)],
        ),
        Scenario("get", me.get(), before=[other.add(1)], rival=[other.add(10)]),
    )
    finally_ = (other.get(),)
    bugs = (
        Bug(
            "repeats a lost addition",
            _SOURCE,
            "context.run(once.commit)",
            "context.commit(witness, Put(value, text), when=when)",
            found_by="/first/async//response-lost",
        ),
        Bug(
            "overwrites another addition",
            _SOURCE,
            "when=when, witness=witness",
            "witness=witness",
            found_by="/remembered/async//rival",
        ),
    )

    async def open(self) -> None:
        await super().open()
        self.counter = self.get_recipe("Counter")(self.db, "hits")

    async def add(self, amount: int) -> int:
        return await resolve(self.counter.add(amount))

    async def get(self) -> int:
        return await resolve(self.counter.get())
