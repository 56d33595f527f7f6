"""Celery's result backend, in a sender and in a worker, which waits for the store."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from queue import Queue
from types import SimpleNamespace
from typing import Any, NamedTuple

from celery import Celery, Signature, states
from celery._state import _task_stack

from harness.faults import Bug, Call, Feature, Model, Scenario, me, other
from kvorum import AccessDenied, OutcomeUnknown
from kvorum.integrations.celery import configure
from kvorum.integrations.celery.backend import Backend
from kvorum.integrations.celery.store import get_shared_client

LARGE = "large"
"""Represents a value that is stored in parts."""
_LARGE_VALUE = "x" * 1_600_000
_PENDING = states.PENDING, None


class Application(Feature):
    forms = ("blocking",)
    role = ("celery/",)
    permanent_keys: tuple[str, ...] = ("celery/*-fence", "celery/*-fence-receipt")
    is_worker = False
    result_expires: int | None = 86_400

    async def open(self) -> None:
        self.app = Celery("shop", broker="memory://", set_as_current=False)
        configure(self.app, self.url, broker=False)
        self.app.conf.update(result_expires=self.result_expires, result_backend_thread_safe=True)
        self.db, self.backend = get_shared_client(self.app), self.app.backend
        self.backend.get_state("unused")

    @contextmanager
    def working(self) -> Iterator[None]:
        """A worker only gives up if it lacks a permission."""
        if not self.is_worker:
            yield
            return
        request = SimpleNamespace(called_directly=False, is_eager=False, children=[])
        stack = SimpleNamespace(stack=[request])
        task = SimpleNamespace(request=request, request_stack=stack, run=lambda: None)
        _task_stack.push(task)
        try:
            yield
        except OutcomeUnknown as error:
            if error.code != "PERMISSION_DENIED":
                raise AssertionError("a worker has given up") from error
            raise
        finally:
            _task_stack.pop()


# --- results and groups -------------------------------------------------------------------------


def _set(state: Any, key: str, value: object) -> Any:
    return frozenset((dict(state) | {key: value}).items())


def _drop(state: Any, *keys: str) -> Any:
    return frozenset(item for item in state if item[0] not in keys)


class ResultsModel(Model):
    initial = frozenset[Any]()

    def store_result(self, state: Any, call: Call, id: str, status: str, value: object) -> Any:
        is_final = self._read(state, id)[0] == states.SUCCESS
        yield state if is_final else _set(state, f"results/{id}", (status, value)), None

    def _read(self, state: Any, id: str) -> Any:
        return dict(state).get(f"results/{id}", _PENDING)

    def get_task_meta(self, state: Any, call: Call, id: str) -> Any:
        yield state, self._read(state, id)

    def forget(self, state: Any, call: Call, id: str) -> Any:
        yield _drop(state, f"results/{id}"), None

    def get_many(self, state: Any, call: Call, *ids: str) -> Any:
        found = [self._read(state, id) for id in ids]
        if all(status in states.READY_STATES for status, _ in found):
            yield state, [value for _, value in found]

    wait_for_pending = then = get_many

    def save_group(self, state: Any, call: Call, member: str) -> Any:
        yield _set(state, "groups/g", member), None

    apply_chord = save_group

    def restore_group(self, state: Any, call: Call) -> Any:
        yield state, dict(state).get("groups/g")

    def delete_group(self, state: Any, call: Call) -> Any:
        yield _drop(state, "groups/g"), None

    def lease_ended(self, state: Any, who: str, keys: tuple[str, ...]) -> Any:
        yield _drop(state, *(key.removeprefix("celery/") for key in keys))


class WorkerModel(ResultsModel):
    refusals = (AccessDenied,)


class ResultOperations(Application):
    async def store_result(self, id: str, status: str, value: object) -> None:
        with self.working():
            self.backend.store_result(id, _LARGE_VALUE if value == LARGE else value, status)

    async def get_task_meta(self, id: str) -> tuple[str, object]:
        with self.working():
            meta = self.backend.get_task_meta(id, cache=False)
        return meta["status"], LARGE if meta["result"] == _LARGE_VALUE else meta["result"]

    async def forget(self, id: str) -> None:
        with self.working():
            self.app.AsyncResult(id).forget()

    async def wait_for_pending(self, id: str) -> list[object]:
        return [self.app.AsyncResult(id).get()]

    async def get_many(self, *ids: str) -> list[object]:
        return self.app.GroupResult("g", [*map(self.app.AsyncResult, ids)]).get()

    async def then(self, id: str) -> list[object]:
        outcomes = Queue[Any]()
        self.app.AsyncResult(id).then(outcomes.put, outcomes.put)
        if isinstance(outcome := outcomes.get(), Exception):
            raise outcome
        return [outcome.result]

    async def save_group(self, member: str) -> None:
        self.app.GroupResult("g", [self.app.AsyncResult(member)]).save()

    async def apply_chord(self, member: str) -> None:
        inner = self.app.GroupResult(member, [])
        self.backend.apply_chord(("g", [inner]), None)

    async def restore_group(self) -> str | None:
        group = self.app.GroupResult.restore("g", app=self.app)
        return group.results[0].id if group else None

    async def delete_group(self) -> None:
        self.app.GroupResult("g", []).delete()


def start(who: Any, value: object = 0) -> Any:
    return who.store_result("a", states.STARTED, value)


def succeed(who: Any, value: object = 1, id: str = "a") -> Any:
    return who.store_result(id, states.SUCCESS, value)


READ, FORGET = other.get_task_meta("a"), other.forget("a")
STORAGE = "kvorum.integrations.celery.backend.storage"


class Results(ResultOperations):
    model = ResultsModel()
    scenarios = (
        Scenario("start", start(me), rival=[READ, FORGET], after=[succeed(me), me.forget("a")]),
        Scenario(
            "start-again", start(me), before=[succeed(me, 1, "b"), start(other), start(other, 5)]
        ),
        Scenario("succeed", succeed(me), rival=[READ, FORGET], after=[me.forget("a")]),
        Scenario("progress", start(me, 1), [start(me)], rival=[succeed(other)], after=[FORGET]),
        Scenario("read", me.get_task_meta("a"), before=[succeed(other, LARGE)], rival=[FORGET]),
        Scenario("forget", me.forget("a"), [succeed(me)], after=[succeed(other, 2)], frees=True),
        Scenario("forget-running", me.forget("a"), [start(other)], rival=[succeed(other)]),
        Scenario("forget-nothing", me.forget("a"), after=[succeed(other)], frees=True),
        Scenario("get", me.wait_for_pending("a"), meanwhile=[start(other), succeed(other)]),
        Scenario("join", me.get_many("a", "b"), meanwhile=[succeed(other), succeed(other, 2, "b")]),
        Scenario("then", me.then("a"), meanwhile=[succeed(other)]),
        Scenario("save", me.save_group("a"), after=[me.delete_group(), me.restore_group()]),
        Scenario("nested-chord", me.apply_chord("a"), after=[me.delete_group()]),
        Scenario("restore", me.restore_group(), before=[other.save_group("a")]),
        Scenario(
            "delete-group",
            me.delete_group(),
            before=[me.save_group("a")],
            after=[me.save_group("b")],
            frees=True,
        ),
    )
    finally_ = (READ, other.restore_group())
    classes = (Backend,)
    covered = {
        "get": "get_task_meta",
        "mget": "get_task_meta",
        "set": "save_group",
        "delete": "forget",
        "mark_as_revoked": "store_result",
    }
    exempt = dict.fromkeys(
        ("as_uri", "exception_safe_to_retry", "prepare_expires"), "sends no request"
    )
    bugs = (
        Bug(
            "a late forget deletes a newer result",
            STORAGE,
            "*deletes, when=entry)",
            "*deletes)",
            found_by="/forget///late-after-1-steps",
        ),
        Bug(
            "an earlier call with the same state counts as this one",
            STORAGE,
            "staged.put if is_unique or current else None",
            "staged.put",
            found_by="/start-again///request-lost",
        ),
    )


class WorkerResults(ResultOperations):
    """Without the history, a worker stores its state again. So no rival reads before it forgets."""

    model = WorkerModel()
    is_worker = True
    result_expires = None
    scenarios = (
        Scenario("start", start(me), rival=[FORGET], after=[succeed(me), FORGET]),
        Scenario("succeed", succeed(me), rival=[succeed(other, 2)], after=[READ, FORGET]),
        Scenario("large", succeed(me, LARGE), [start(me)], rival=[FORGET], after=[READ, FORGET]),
        Scenario("forget", me.forget("a"), [succeed(me, LARGE)], after=[succeed(me)], frees=True),
    )
    finally_ = (READ, FORGET)


# --- chords -------------------------------------------------------------------------------------


class ChordState(NamedTuple):
    size: int | None = None
    parts: tuple[int, ...] = ()
    """In the order in which they have finished."""
    added: frozenset[int] = frozenset()
    may_vanish: bool = False
    """Whether the last part was interrupted, so that its cleanup may still happen."""
    recounted: tuple[int, ...] = ()
    """A part that cannot tell whether it was counted, and may do that again after the cleanup."""


def after_possible_cleanup(method: Callable[..., Any]) -> Any:
    def apply(self: Model, state: ChordState, *arguments: Any) -> Any:
        for one in (state, ChordState()) if state.may_vanish else (state,):
            yield from method(self, one, *arguments)

    return apply


class ChordModel(Model):
    initial = ChordState()
    refusals = ()
    unknowns = (AccessDenied, OutcomeUnknown)  # a part may have been counted before either

    @after_possible_cleanup
    def set_chord_size(self, state: ChordState, call: Call, size: int) -> Any:
        yield state._replace(size=size), None

    @after_possible_cleanup
    def add_to_chord(self, state: ChordState, call: Call, index: int) -> Any:
        yield state._replace(added=state.added | {index}), None

    @after_possible_cleanup
    def on_chord_part_return(self, state: ChordState, call: Call, index: int) -> Any:
        state = state._replace(parts=tuple(dict.fromkeys((*state.parts, index))))
        if call.fault == "response-lost+rival+compacted":
            state = state._replace(recounted=(index,))
        is_complete = len(state.parts) - len(state.added) == state.size
        if not is_complete or state.parts[-1] != index:
            yield state, []
            return
        for parts in ((), state.recounted):
            yield ChordState(parts=parts), [sorted(state.parts)]
        if isinstance(call.result, BaseException):
            yield state._replace(may_vanish=True), None
        elif "restored" in call.fault:
            yield state, []

    @after_possible_cleanup
    def list_keys(self, state: ChordState, call: Call) -> Any:
        counters = {"size": state.size, "done": state.parts, "extra": state.added}
        keys = {f"parts/{n}" for n in state.parts} | {f"added/{n}" for n in state.added}
        yield state, keys | {name for name, value in counters.items() if value}


class Callback(Signature):
    def delay(self, results: list[object]) -> None:
        self.options["sent"].append(results)


finish, resize = me.on_chord_part_return, me.set_chord_size
finish_elsewhere = other.on_chord_part_return
CHORDS = "kvorum.integrations.celery.backend.chords"


class Chords(Application):
    model = ChordModel()
    is_worker = True
    result_expires = None
    permanent_keys = (*Application.permanent_keys, "celery/chords/c/*")  # the model checks these
    scenarios = (
        Scenario("size", resize(1), after=[finish_elsewhere(0)]),
        Scenario(
            "add",
            me.add_to_chord(1),
            before=[resize(1)],
            after=[finish_elsewhere(0), finish_elsewhere(1)],
        ),
        Scenario("part", finish(0), before=[resize(2)], after=[finish(0), finish_elsewhere(1)]),
        Scenario("overtaken-part", finish(0), before=[resize(2)], rival=[finish_elsewhere(1)]),
        Scenario(
            "last-part",
            finish(1),
            before=[resize(2), finish_elsewhere(0)],
            after=[other.list_keys(), other.set_chord_size(2), finish_elsewhere(0)],
        ),
    )
    finally_ = (other.list_keys(),)
    bugs = (
        Bug(
            "a part that runs again counts twice",
            CHORDS,
            "when=[key.missing, *staged.conditions]",
            "when=staged.conditions",
            found_by="/part///none",
        ),
    )

    async def set_chord_size(self, size: int) -> None:
        with self.working():
            self.backend.set_chord_size("c", size)

    async def add_to_chord(self, index: int) -> None:
        with self.working():
            self.backend.add_to_chord("c", self.app.AsyncResult(str(index)))

    async def on_chord_part_return(self, index: int) -> list[object]:
        """Return the arguments of each callback that this has sent."""
        sent = list[object]()
        callback = Callback("sum", options={"task_id": "sum", "sent": sent}, app=self.app)
        part = SimpleNamespace(id=str(index), group="c", group_index=index, chord=callback)
        with self.working():
            self.backend.on_chord_part_return(part, states.SUCCESS, index)
        return sent

    async def list_keys(self) -> set[str]:
        return {entry.key for entry in self.db.namespace("chords/c/").range()}
