"""What a client can hold: locks, leaderships, leases and announcements."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from kvorum import LeaseLost, WaitTimeout
from tests.harness.faults import Call, Feature, Model, Scenario, me, other, resolve


class LockState(NamedTuple):
    holder: str | None = None
    """Who has the lock, and has not lost it."""
    may_be_blocked: bool = False
    """Whether a key that nobody uses may be in the way until its lease ends."""


class LockModel(Model):
    initial = LockState()

    def acquire(self, state: LockState, call: Call) -> Iterator[tuple[LockState, Any]]:
        if state.holder is None:
            yield LockState(call.who), None

    def try_acquire(self, state: LockState, call: Call) -> Iterator[tuple[LockState, Any]]:
        yield from self.acquire(state, call)
        if state.holder is not None or state.may_be_blocked:
            yield state, WaitTimeout

    def release(self, state: LockState, call: Call) -> Iterator[tuple[LockState, Any]]:
        if state.holder == call.who:
            yield LockState(None, bool(call.fault)), None
        else:
            yield state, None
            yield state, LeaseLost

    def use(self, state: LockState, call: Call) -> Iterator[tuple[LockState, Any]]:
        if state.holder is None:
            yield LockState(None, bool(call.fault)), None

    def lease_ended(self, state: LockState, who: str, keys: tuple[str, ...]) -> Iterator[LockState]:
        yield state
        if state.holder == who:
            yield LockState()

    def restored(self, state: LockState, backup: LockState) -> Iterator[LockState]:
        yield state
        yield LockState(None, True)


class Lock(Feature):
    model = LockModel()
    role = ("name/",)
    scenarios = (Scenario("free", me.acquire(), after=[me.release(), other.use(), me.use()]),)
    finally_ = (other.use(),)

    async def open(self) -> None:
        await super().open()
        self.held: list[Any] = []

    async def acquire(self, seconds: float | None = None) -> None:
        lock = self.db.lock("name", timeout=seconds)
        await resolve(lock.acquire())
        self.held.append(lock)

    async def try_acquire(self) -> None:
        await self.acquire(0)

    async def release(self) -> None:
        if self.held:
            await resolve(self.held.pop().release())

    async def use(self) -> None:
        await self.acquire()
        await self.release()
