"""Decides whether a feature's model can explain the results of a trial's calls."""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, Final, NamedTuple
from unittest.mock import ANY

from kvorum import AccessDenied, OutcomeUnknown, QuotaExceeded, Unavailable

__all__ = ["ANY", "Call", "Event", "Model", "is_explained"]


class Killed(BaseException):
    """The result of a call whose process was killed."""


_ABANDONED: Final = (Killed, CancelledError, KeyboardInterrupt)


@dataclass(eq=False)
class Call:
    who: str
    name: str
    args: tuple[Any, ...]
    started_at: float
    """On the test's monotonic clock, on which no two calls start or end at the same time."""
    ended_at: float = inf
    result: Any = None
    """What the call has returned or raised."""
    fault: str = ""
    """The name of the fault, if its process has met that during the call."""

    def __str__(self) -> str:
        return f"{self.who}.{self.name}({', '.join(repr(arg)[:40] for arg in self.args)})"


class Event(NamedTuple):
    """Something that has happened to the store or a process, and the model's method for it."""

    at: float
    name: str
    args: tuple[Any, ...] = ()


class Model:
    """What a feature's documentation promises, if each call takes effect at a single moment.

    For each operation, a method with the same name gets a state, the `Call` and its arguments. It
    yields every allowed pair of the next state and the result, or nothing if the call must wait. A
    result may also be an exception's class, or `ANY`. States must be hashable.
    """

    initial: Hashable = None
    refusals: tuple[type[BaseException], ...] = (Unavailable, QuotaExceeded, AccessDenied)
    """What a call may raise because of a fault, if it has no effect, and never will."""
    unknowns: tuple[type[BaseException], ...] = (OutcomeUnknown,)
    """What a call may raise because of a fault, if it may have acted, or may still do so."""

    def sleep(self, state: Any, call: Call, seconds: float) -> Iterable[tuple[Any, Any]]:
        yield state, None

    def refused(self, state: Any, call: Call) -> Iterable[Any]:
        """Yield the states after one of the `refusals`, or none if the call must not fail."""
        yield state

    def abandoned(self, state: Any, call: Call) -> Iterable[Any]:
        """Yield the states after a call without a known outcome has acted. That happens at most
        once, at any time after its start."""
        return (after for after, _ in getattr(self, call.name)(state, call, *call.args))

    def lease_ended(self, state: Any, who: str, keys: tuple[str, ...]) -> Iterable[Any]:
        """Yield the states after a lease that ``who`` has requested ends, and deletes ``keys``."""
        yield state

    def killed(self, state: Any, who: str) -> Iterable[Any]:
        """Yield the states after a process has died. A new one then takes its name."""
        yield state

    def restored(self, state: Any, backup: Any) -> Iterable[Any]:
        """Yield the states after the store has gone back to the time of the state ``backup``."""
        yield backup


def is_explained(model: Model, calls: Sequence[Call], events: Sequence[Event]) -> bool:
    """Whether there is an order in which each call acts between its start and its end."""
    # A call without an outcome need not act, and nothing has to wait for it.
    optional = {call for call in calls if _is_abandoned(model, call)}
    spans: dict[Call | Event, tuple[float, float]] = {
        call: (call.started_at, inf if call in optional else call.ended_at) for call in calls
    } | {event: (event.at, event.at) for event in events}
    start = frozenset(spans), model.initial, None
    stack, seen = [start], {start}
    while stack:
        left, state, backup = stack.pop()
        if left <= optional:
            return True
        first_end = min(spans[item][1] for item in left)
        for item in (item for item in left if spans[item][0] <= first_end):
            saved = state if item.name == "backed_up" else backup
            for after in _apply(model, item, state, backup):
                if (node := (left - {item}, after, saved)) not in seen:
                    seen.add(node)
                    stack.append(node)
    return False


def _is_abandoned(model: Model, call: Call) -> bool:
    return bool(call.fault) and isinstance(call.result, (*_ABANDONED, *model.unknowns))


def _apply(model: Model, item: Call | Event, state: Any, backup: Any) -> Iterator[Any]:
    if item.name == "backed_up":
        yield state
    elif item.name == "restored":
        yield from model.restored(state, backup)
    elif isinstance(item, Event):
        yield from getattr(model, item.name)(state, *item.args)
    elif _is_abandoned(model, item):
        yield from model.abandoned(state, item)
    else:
        if item.fault and isinstance(item.result, model.refusals):
            yield from model.refused(state, item)
        for after, allowed in getattr(model, item.name)(state, item, *item.args):
            if _matches(item.result, allowed):
                yield after


def _matches(result: Any, allowed: Any) -> bool:
    if isinstance(result, BaseException):
        return isinstance(allowed, type) and isinstance(result, allowed)
    return bool(allowed == result)
