"""What beat stores: its entries, the records of their runs, and the runs that `Once` has done."""

from __future__ import annotations

from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace
from typing import Any, NamedTuple

from celery import Celery
from celery.exceptions import Ignore

from harness.faults import Bug, Call, Feature, Model, Scenario, me, other
from kvorum import AccessDenied, Client, LeaseLost, OutcomeUnknown
from kvorum.integrations.celery import Entries, Once
from kvorum.integrations.celery.beat.recorder import Plan, Recorder
from kvorum.integrations.celery.beat.records import RunRecord


class Application(Feature):
    forms = ("blocking",)
    role = ("celery/beat/",)
    permanent_keys: tuple[str, ...] = ("celery/beat/fence", "celery/beat/fence-receipt")

    def create_app(self) -> Celery:
        app = Celery("shop", broker="memory://", set_as_current=False)
        app.conf.kvorum_url = self.url
        return app


# --- entries ------------------------------------------------------------------------------------


class Schedule(NamedTuple):
    entries: frozenset[tuple[str, int]] = frozenset()
    """Each name with its interval."""
    disabled: frozenset[str] = frozenset()

    def set(self, name: str, seconds: int) -> Schedule:
        return self._replace(entries=frozenset((dict(self.entries) | {name: seconds}).items()))

    def delete(self, *names: str) -> Schedule:
        kept = frozenset(entry for entry in self.entries if entry[0] not in names)
        return Schedule(kept, self.disabled - {*names})


class EntriesModel(Model):
    initial = Schedule()

    def set(self, state: Schedule, call: Call, name: str, seconds: int) -> Any:
        yield state.set(name, seconds), None

    def get(self, state: Schedule, call: Call, name: str) -> Any:
        yield state, dict(state.entries).get(name)

    def setdefault(self, state: Schedule, call: Call, name: str, seconds: int) -> Any:
        seconds = dict(state.entries).get(name, seconds)
        yield state.set(name, seconds), seconds

    def update(self, state: Schedule, call: Call, seconds: int) -> Any:
        yield state.set("a", seconds).set("b", seconds), None

    def delete(self, state: Schedule, call: Call, name: str) -> Any:
        yield (state.delete(name), None) if name in dict(state.entries) else (state, KeyError)

    def pop(self, state: Schedule, call: Call, name: str) -> Any:
        entries = dict(state.entries)
        yield (state.delete(name), entries[name]) if name in entries else (state, KeyError)

    def popitem(self, state: Schedule, call: Call) -> Any:
        return self.pop(state, call, min(dict(state.entries), default=""))

    def clear(self, state: Schedule, call: Call) -> Any:
        yield state.delete(*dict(state.entries)), None

    def disable(self, state: Schedule, call: Call, name: str) -> Any:
        yield state._replace(disabled=state.disabled | {name}), None

    def enable(self, state: Schedule, call: Call, name: str) -> Any:
        yield state._replace(disabled=state.disabled - {name}), None

    def disabled(self, state: Schedule, call: Call) -> Any:
        yield state, sorted(state.disabled)

    def list(self, state: Schedule, call: Call) -> Any:
        yield state, sorted(dict(state.entries))

    def count(self, state: Schedule, call: Call) -> Any:
        yield state, len(state.entries)

    def refused(self, state: Schedule, call: Call) -> Any:
        yield state
        yield from self._stop_halfway(state, call)

    def abandoned(self, state: Schedule, call: Call) -> Any:
        yield from super().abandoned(state, call)
        yield from self._stop_halfway(state, call)

    def _stop_halfway(self, state: Schedule, call: Call) -> Any:
        """These change one entry at a time."""
        if call.name == "update":
            yield state.set("a", *call.args)
        elif call.name == "clear":
            yield state.delete("a")


ENTRIES = "kvorum.integrations.celery.beat.entries"
SET_A, SET_B = other.set("a", 1), other.set("b", 1)


class BeatEntries(Application):
    model = EntriesModel()
    scenarios = (
        Scenario(
            "set",
            me.set("a", 2),
            rival=[other.get("a"), other.set("a", 3)],
            after=[me.get("a"), me.set("a", 4), me.delete("a")],
        ),
        Scenario("get", me.get("a"), before=[SET_A]),
        Scenario("setdefault", me.setdefault("a", 2), after=[me.clear()]),
        Scenario("update", me.update(2), after=[me.clear()]),
        Scenario(
            "delete",
            me.delete("a"),
            before=[SET_A, other.disable("a")],
            rival=[other.set("a", 3)],
            after=[me.set("a", 4), me.disable("a")],
            frees=True,
        ),
        Scenario("pop", me.pop("a"), before=[SET_A], after=[me.set("a", 2)], frees=True),
        Scenario("popitem", me.popitem(), before=[SET_A], after=[me.set("a", 2)], frees=True),
        Scenario("clear", me.clear(), before=[SET_A, SET_B], after=[me.update(2)], frees=True),
        Scenario("disable", me.disable("a"), rival=[other.disabled()], after=[me.enable("a")]),
        Scenario("enable", me.enable("a"), [me.disable("a")], after=[me.disable("a")], frees=True),
        Scenario("disabled", me.disabled(), before=[other.disable("a")]),
        Scenario("list", me.list(), before=[SET_A]),
        Scenario("count", me.count(), before=[SET_A]),
    )
    finally_ = (other.get("a"), other.get("b"), other.disabled(), other.clear(), other.enable("a"))
    classes = (Entries,)
    covered = {
        "__setitem__": "set",
        "__getitem__": "get",
        "__contains__": "get",
        "__delitem__": "delete",
        "__iter__": "list",
        "__len__": "count",
    }
    exempt = {"close": "sends no request"}
    bugs = (
        Bug(
            "a late change brings back a deleted entry",
            ENTRIES,
            "run(self._db, once.commit)",
            "self._db.commit(*puts, retry=True)",
            found_by="/set///late-after-5-steps",
        ),
        Bug(
            "a late deletion removes a newer entry",
            ENTRIES,
            "create_revision == stored.create_revision",
            "exists",
            found_by="/pop///late-after-1-steps",
        ),
    )

    async def open(self) -> None:
        self.entries = Entries(self.create_app())
        self.entries.disabled()

    async def close(self) -> None:
        self.entries.close()

    async def set(self, name: str, seconds: int) -> None:
        self.entries[name] = make_entry(seconds)

    async def get(self, name: str) -> float | None:
        entry = self.entries.get(name) if name in self.entries else None
        return entry and entry["schedule"]

    async def setdefault(self, name: str, seconds: int) -> float:
        return self.entries.setdefault(name, make_entry(seconds))["schedule"]

    async def update(self, seconds: int) -> None:
        self.entries.update(a=make_entry(seconds), b=make_entry(seconds))

    async def delete(self, name: str) -> None:
        del self.entries[name]

    async def pop(self, name: str) -> float:
        return self.entries.pop(name)["schedule"]

    async def popitem(self) -> float:
        return self.entries.popitem()[1]["schedule"]

    async def clear(self) -> None:
        self.entries.clear()

    async def disable(self, name: str) -> None:
        self.entries.disable(name)

    async def enable(self, name: str) -> None:
        self.entries.enable(name)

    async def disabled(self) -> Any:
        return self.entries.disabled()

    async def list(self) -> Any:
        return [*iter(self.entries)]

    async def count(self) -> int:
        return len(self.entries)


def make_entry(seconds: int) -> dict[str, Any]:
    return {"task": "report", "schedule": seconds}


# --- records ------------------------------------------------------------------------------------


class RecordsModel(Model):
    initial = None, False
    """The due time of the last run, and whether the entry is disabled."""
    unknowns = (LeaseLost, OutcomeUnknown)

    def record(self, state: Any, call: Call, due: int) -> Any:
        yield (state, False) if state[1] else ((due, False), True)
        if "restored" in call.fault or "leases-end" in call.fault:
            yield state, False

    def set_disabled(self, state: Any, call: Call, is_disabled: bool) -> Any:
        yield (state[0], is_disabled), None

    def delete(self, state: Any, call: Call) -> Any:
        yield (None, state[1]), None

    def read(self, state: Any, call: Call) -> Any:
        yield state, state[0]


class Records(Application):
    """``me`` is the leader, and the others change its entry."""

    model = RecordsModel()
    keeps_lease = True
    scenarios = (
        Scenario(
            "first", me.record(1), rival=[other.read(), other.delete()], after=[other.delete()]
        ),
        Scenario(
            "next",
            me.record(2),
            before=[me.record(1)],
            rival=[other.set_disabled(True)],
            after=[other.read(), other.set_disabled(False)],
        ),
    )
    finally_ = (other.read(), other.delete())

    async def open(self) -> None:
        self.db, self.stack = Client(self.url).namespace("celery/beat/"), ExitStack()
        if self.who == "me":
            lock = self.stack.enter_context(self.db.lead("leaders/shop"))
            self.recorder = Recorder(self.db, lock, on_conflict=lambda key: None)

    async def close(self) -> None:
        with closing(self.db), suppress(LeaseLost):
            self.stack.close()

    async def record(self, due: int) -> bool:
        previous = self.db.get("runs/a", default="")
        calendar: Any = SimpleNamespace(entry=SimpleNamespace(name="a"))
        revisions = {"runs/a": previous.mod_revision, "disabled/a": 0}
        return self.recorder.record(Plan(calendar, "runs/a", RunRecord(), revisions), due)

    async def set_disabled(self, is_disabled: bool) -> None:
        self.db.put("disabled/a", "") if is_disabled else self.db.delete("disabled/a")

    async def delete(self) -> None:
        self.db.delete("runs/a")

    async def read(self) -> int | None:
        record = self.db.get("runs/a")
        return record.json()["due"] if record else None


# --- the task class -----------------------------------------------------------------------------

_CUT_OFF = ("outage", "denied", "no-space", "crosses-quota", "leases-end", "restored")
"""After these faults, a run may not be remembered."""


class OnceModel(Model):
    initial = frozenset({False})
    """The possible answers to whether the run is remembered."""
    refusals = (AccessDenied,)

    def deliver(self, state: Any, call: Call) -> Any:
        if True in state:
            yield frozenset({True}), "dropped"
        if False in state:
            is_cut_off = any(fault in call.fault for fault in _CUT_OFF)
            yield frozenset({True, not is_cut_off}), "ran"

    def lease_ended(self, state: Any, who: str, keys: tuple[str, ...]) -> Any:
        yield frozenset({False}) if "celery/done/run.0" in keys else state


class OnceTasks(Application):
    model = OnceModel()
    role = ("celery/done/",)
    permanent_keys = ("celery/done/fence",)
    scenarios = (
        Scenario("first", me.deliver(), rival=[other.deliver()]),
        Scenario("repeated", me.deliver(), before=[other.deliver()]),
    )
    finally_ = (other.deliver(),)

    async def open(self) -> None:
        app = self.create_app()
        app.conf.kvorum_ttl = 10

        @app.task(base=Once, shared=False, lazy=False)
        def report() -> str:
            return "ran"

        self.task, self.db = report, report._db
        self.db.get("done/unused")

    async def deliver(self) -> str:
        self.task.push_request(id="run", retries=0, due="2026-01-01T00:00:00+00:00")
        try:
            return self.task()
        except Ignore:
            return "dropped"
        finally:
            self.task.pop_request()
