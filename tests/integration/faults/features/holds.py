"""What a client can hold: locks, leaderships, leases, announcements and mirrors."""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from harness.faults import (
    ANY,
    Bug,
    Call,
    Feature,
    Model,
    Scenario,
    enter,
    me,
    other,
    resolve,
)
from kvorum import LeaseLost, WaitTimeout, client

SOON: Final = 3
"""Seconds in which a client notices a change, or repeats a release, but no lease expires."""


def may_leave_a_lease(call: Call) -> bool:
    """A grant may arrive after its revocation, and a client that is denied gives up revoking."""
    return "late" in call.fault or "denied" in call.fault


class _Holder(Feature):
    """Holds what `make` returns."""

    async def open(self) -> None:
        await super().open()
        self.held: list[tuple[Any, Any]] = []
        self.losses: list[None] = []

    def make(self, **options: Any) -> Any:
        raise NotImplementedError

    def on_lost(self) -> None:
        self.losses.append(None)

    async def acquire(self) -> None:
        resource = self.make()
        self.held.append((resource, await resolve(resource.acquire())))

    async def release(self) -> None:
        if self.held:
            await resolve(self.held.pop()[0].release())

    async def is_held(self) -> bool:
        """By now, the holder must have been told of a loss, and only once."""
        is_held = any(lease.held for _, lease in self.held)
        assert len(self.losses) == len(self.held) - is_held
        return is_held


# --- locks and elections ------------------------------------------------------------------------


class LockState(NamedTuple):
    holder: str | None = None
    may_be_blocked: bool = False
    """Whether a key that nobody uses may be in the way until its lease ends."""

    def after(self, call: Call, holder: str | None) -> LockState:
        return LockState(holder, self.may_be_blocked or may_leave_a_lease(call))


LockOutcomes = Iterator[tuple[LockState, Any]]


class LockModel(Model):
    initial = LockState()

    def acquire(self, state: LockState, call: Call) -> LockOutcomes:
        if state.holder is None:
            yield state.after(call, call.who), None

    def release(self, state: LockState, call: Call) -> LockOutcomes:
        if state.holder == call.who:
            yield state.after(call, None), None
        else:
            yield from ((state, result) for result in (None, LeaseLost))

    def use(self, state: LockState, call: Call) -> LockOutcomes:
        if state.holder is None:
            yield state.after(call, None), None
            if re.search("leases-end|restored|outage", call.fault):
                yield state.after(call, None), LeaseLost

    def use_soon(self, state: LockState, call: Call) -> LockOutcomes:
        """For where the lock must be free, even if a release was interrupted."""
        yield from self.use(state, call)
        if state.may_be_blocked:
            yield state, WaitTimeout

    def use_if_free(self, state: LockState, call: Call) -> LockOutcomes:
        yield from self.use(state, call)
        if state.holder or state.may_be_blocked:
            yield state.after(call, state.holder), WaitTimeout

    def compete(self, state: LockState, call: Call) -> LockOutcomes:
        """For where another call may be on its way in or out."""
        yield from self.use(state, call)
        yield state, WaitTimeout

    def is_held(self, state: LockState, call: Call) -> LockOutcomes:
        yield state, state.holder == call.who

    def locked(self, state: LockState, call: Call) -> LockOutcomes:
        yield state, ANY if state.may_be_blocked else state.holder is not None

    def leaders(self, state: LockState, call: Call) -> LockOutcomes:
        yield state, ANY if state.may_be_blocked else state.holder

    def refused(self, state: LockState, call: Call) -> Iterator[LockState]:
        if call.name != "release":
            yield state.after(call, state.holder)

    def abandoned(self, state: LockState, call: Call) -> Iterator[LockState]:
        is_released = call.name == "release" and state.holder == call.who
        yield state.after(call, None if is_released else state.holder)

    def lease_ended(self, state: LockState, who: str, keys: tuple[str, ...]) -> Iterator[LockState]:
        if state.holder == who and keys:
            yield state._replace(holder=None)
        if state.holder != who or not keys or state.may_be_blocked:
            yield state

    def restored(self, state: LockState, backup: LockState) -> Iterator[LockState]:
        yield LockState(state.holder if state.holder == backup.holder else None, True)


class Lock(_Holder):
    model = LockModel()
    role = ("name/",)
    scenarios = (
        Scenario(
            "free",
            me.acquire(),
            rival=[other.compete()],
            after=[me.release(), other.use_soon()],
        ),
        Scenario("with-block", me.use(), behind=[me.use(), me.use()]),
        Scenario("in-quick-succession", me.use(), before=[me.use(), me.use()]),
        Scenario(
            "taken",
            me.acquire(),
            before=[other.acquire()],
            meanwhile=[other.release()],
            after=[other.compete(), me.release()],
        ),
        Scenario("try-free", me.use_if_free()),
        Scenario("try-taken", me.use_if_free(), before=[other.acquire()], after=[other.release()]),
        Scenario(
            "release",
            me.release(),
            before=[me.acquire()],
            rival=[other.compete()],
            after=[other.use_soon(), me.acquire(), other.compete(), me.release()],
            frees=True,
        ),
        Scenario(
            "release-later",
            me.release(),
            before=[me.acquire(), me.sleep(1)],
            frees=True,
        ),
        Scenario(
            "hold",
            me.sleep(4),
            before=[me.acquire()],
            after=[me.sleep(4), me.is_held(), other.use_if_free(), me.release()],
        ),
        Scenario("locked", me.locked(), before=[other.acquire()], after=[other.release()]),
        Scenario("leaders", me.leaders(), before=[other.acquire()], after=[other.release()]),
    )
    finally_ = (other.use_soon(), me.use())
    classes = (client.Client, client.AsyncClient, client.Mutex, client.AsyncMutex)
    covered = {"lock": "use", "lead": "acquire", "contenders": "locked"}
    exempt = {
        "close": "ends every trial",
        **dict.fromkeys(("namespace", "typed", "with_options"), "sends no request"),
        **dict.fromkeys(("get", "range", "count", "revision", "watch"), "only reads"),
        **dict.fromkeys(
            ("put", "put_many", "delete", "commit", "transact"),
            "leaves it to the caller to find out what has become of a request",
        ),
    }
    bugs = (
        Bug(
            "a repeated request is taken to mean that the lock is free",
            "kvorum.client.aio.lock_resource",
            "is_known = response.succeeded and bool(",
            "is_known = bool(",
            "Lock/taken/async/0/response-lost",
        ),
        Bug(
            "a release that has failed is not repeated",
            "kvorum.client.aio.lease_resource",
            "            yield from self._view.session.call(LEASE_REVOKE",
            "            self._may_exist = False; yield from self._view.session.call(LEASE_REVOKE",
            "Lock/release/blocking/0/outage",
        ),
    )

    async def open(self) -> None:
        await super().open()
        self.shared = self.db.lock("name")

    def make(self, **options: Any) -> Any:
        return self.db.lead("name", value=self.who, on_lost=self.on_lost, **options)

    async def use(self) -> None:
        async with enter(self.shared):
            pass

    async def use_soon(self, seconds: float = SOON) -> None:
        async with enter(self.db.lock("name", timeout=seconds)):
            pass

    async def use_if_free(self) -> None:
        await self.use_soon(0)

    compete = use_if_free

    async def locked(self) -> bool:
        return await resolve(self.shared.locked())

    async def leaders(self) -> str | None:
        async with enter(self.db.leaders("name")) as leaders:
            entry = await anext(leaders) if self.is_async else next(leaders)
        return entry and entry.text


class LeaderJob(Lock):
    scenarios = (
        Scenario("start", me.acquire(), after=[other.compete(), me.release()]),
        Scenario(
            "take-over",
            me.acquire(),
            before=[other.acquire()],
            meanwhile=[other.release()],
            after=[me.release()],
        ),
        Scenario("stop", me.release(), before=[me.acquire()], frees=True),
    )
    classes = (client.LeaderJob, client.AsyncLeaderJob)
    covered = {"run_as_leader": "acquire", "stop": "release"}

    async def acquire(self) -> None:
        """Return when the function runs."""
        is_leading = asyncio.Event() if self.is_async else threading.Event()
        function = _as_async(is_leading.set) if self.is_async else lambda _: is_leading.set()
        self.held.append(self.db.run_as_leader("name", function))
        await resolve(is_leading.wait())

    async def release(self) -> None:
        if self.held:
            await resolve(self.held.pop().stop())


def _as_async(function: Any) -> Any:
    async def call(_: object) -> None:
        function()

    return call


class ScheduleModel(Model):
    """The state says whether the first run has been recorded as finished."""

    initial = False

    def every(self, is_finished: bool, call: Call) -> Iterator[tuple[bool, Any]]:
        yield True, 0 if is_finished else 1
        if re.search("leases-end|restored|outage|denied|space|quota|times?-?out", call.fault):
            yield from ((False, ANY), (True, ANY))  # it may have lost its term during the run


class Schedule(Feature):
    model = ScheduleModel()
    role = ("name/", "name.schedule")
    permanent_keys = ("name.schedule",)
    scenarios = (Scenario("first-run", me.every(), after=[other.sleep(11), other.every()]),)
    classes = (client.Leadership, client.AsyncLeadership)
    exempt = dict.fromkeys(("heartbeat", "sleep", "mark_ended", "set_expiry"), "sends no request")

    async def every(self) -> int:
        """Run a job for a while, and return how many runs it has made."""
        runs: list[object] = []

        async def work_async(lead: Any) -> None:
            runs.extend([due async for due in lead.every(3600)])

        function = work_async if self.is_async else lambda lead: runs.extend(lead.every(3600))
        job = self.db.run_as_leader("name", function, ttl=30)
        try:
            await self.sleep(9)
        finally:
            await resolve(job.stop())
        return len(runs)


# --- leases, announcements and mirrors ----------------------------------------------------------


class LeaseModel(LockModel):
    """The lease's key is in the store for as long as a lock's would be."""

    def attach(self, state: LockState, call: Call) -> LockOutcomes:
        yield state, None if state.holder else ANY
        if not state.holder:
            yield state, LeaseLost

    def lease_ended(self, state: LockState, who: str, keys: tuple[str, ...]) -> Iterator[LockState]:
        return super().lease_ended(state, who, ("any",))


class Lease(_Holder):
    model = LeaseModel()
    scenarios = (
        Scenario("grant", me.acquire(), after=[me.attach(), other.locked(), me.release()]),
        Scenario("revoke", me.release(), before=[me.acquire(), me.attach()], frees=True),
        Scenario(
            "renew",
            me.sleep(4),
            before=[me.acquire(), me.attach()],
            after=[me.sleep(8), me.is_held(), other.locked(), me.release()],
        ),
    )
    finally_ = (other.sleep(1), other.locked())
    covered = {"lease": "acquire"}

    def make(self, **options: Any) -> Any:
        return self.db.lease(on_lost=self.on_lost)

    async def attach(self) -> None:
        for _, lease in self.held:
            await resolve(self.db.put("key", "", lease=lease))

    async def locked(self) -> bool:
        return await resolve(self.db.get("key")) is not None


class Announced(NamedTuple):
    value: int | None = None
    may_linger: bool = False
    """Whether the key may be left until its lease ends."""
    may_go_back: bool = False


class AnnouncementModel(Model):
    initial = Announced()

    def acquire(self, state: Announced, call: Call) -> Iterator[tuple[Announced, Any]]:
        yield state._replace(value=1), None
        if re.search("leases-end|restored", call.fault):
            yield state, LeaseLost

    def update(self, state: Announced, call: Call, value: int) -> Iterator[tuple[Announced, Any]]:
        """Even if it fails, the client keeps trying to write the new value."""
        yield state._replace(value=state.value and value), None
        if re.search("leases-end|restored", call.fault):
            yield state._replace(value=value), LeaseLost

    def release(self, state: Announced, call: Call) -> Iterator[tuple[Announced, Any]]:
        yield self._linger(state, call)._replace(value=None), None

    def read(self, state: Announced, call: Call) -> Iterator[tuple[Announced, Any]]:
        yield state, ANY if state.may_linger and not state.value else state.value

    def observe(self, state: Announced, call: Call) -> Iterator[tuple[Announced, Any]]:
        yield state, None

    def has_gone_back(self, state: Announced, call: Call) -> Iterator[tuple[Announced, Any]]:
        yield state, ANY if state.may_go_back else False

    def refused(self, state: Announced, call: Call) -> Iterator[Announced]:
        if call.name == "update":
            yield state._replace(value=call.args[0])
        elif call.name == "acquire":
            yield self._linger(state, call)

    def abandoned(self, state: Announced, call: Call) -> Iterator[Announced]:
        if call.name == "acquire":
            return self.refused(state, call)
        return super().abandoned(state, call)

    def _linger(self, state: Announced, call: Call) -> Announced:
        return state._replace(may_linger=state.may_linger or may_leave_a_lease(call))

    def killed(self, state: Announced, who: str) -> Iterator[Announced]:
        yield state._replace(value=None)

    def restored(self, state: Announced, backup: Announced) -> Iterator[Announced]:
        yield Announced(state.value, may_linger=True, may_go_back=True)


class Announcement(_Holder):
    model = AnnouncementModel()
    role = ("key",)
    scenarios = (
        Scenario("start", me.acquire(), after=[other.read(), me.update(2), me.release()]),
        Scenario(
            "update",
            me.update(2),
            before=[other.observe(), me.acquire()],
            after=[other.read(), me.update(3), other.read(), other.has_gone_back(), me.release()],
        ),
        Scenario("end", me.release(), before=[me.acquire()], frees=True),
        Scenario("hold", me.sleep(4), before=[me.acquire()], after=[other.read(), me.release()]),
    )
    finally_ = (other.read(),)
    classes = (client.EphemeralKey, client.AsyncEphemeralKey)
    covered = {"announce": "acquire"}

    def make(self, **options: Any) -> Any:
        return self.db.announce("key", "1")

    async def update(self, value: int) -> None:
        for _, announcement in self.held:
            await resolve(announcement.update(str(value)))

    async def read(self) -> int | None:
        await self.sleep(SOON + 1)
        entry = await resolve(self.db.get("key"))
        return entry and int(entry.text)

    async def observe(self) -> None:
        self.values: list[str] = []

        def record(change: Any) -> None:
            self.values += [change.entry.text] if change.entry else []

        await resolve(self.db.mirror(prefix="key", on_change=record).acquire())

    async def has_gone_back(self) -> bool:
        return self.values != sorted(self.values)


class MirrorModel(Model):
    def put(self, state: str | None, call: Call, value: str) -> Iterator[tuple[Any, Any]]:
        yield value, None

    def acquire(self, state: str | None, call: Call) -> Iterator[tuple[Any, Any]]:
        yield state, None

    release = acquire

    def wait(self, state: str | None, call: Call) -> Iterator[tuple[Any, Any]]:
        yield state, state


class Mirror(_Holder):
    model = MirrorModel()
    permanent_keys = ("key",)
    scenarios = (
        Scenario("start", me.acquire(), before=[other.put("1")], rival=[other.put("2")]),
        Scenario("wait", me.wait(), before=[me.acquire(), other.put("1")], rival=[other.put("2")]),
    )
    finally_ = (other.put("3"), me.wait(), me.release())
    classes = (client.Mirror, client.AsyncMirror)
    covered = {"mirror": "acquire"}
    exempt = dict.fromkeys(("items", "values"), "sends no request")

    def make(self, **options: Any) -> Any:
        return self.db.mirror()

    async def put(self, value: str) -> None:
        await resolve(self.db.put("key", value))

    async def wait(self) -> str | None:
        if not self.held:
            await self.acquire()
        mirror = self.held[0][1]
        await resolve(mirror.wait(await resolve(self.db.revision())))
        return mirror["key"].text if "key" in mirror else None
