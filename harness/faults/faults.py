"""What can go wrong at a request. A fault is a sequence of stages, which run in the thread or task
that sends the request. Unless one of them raises an error, the request then gets its response."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

from harness.faults.feature import Scenario
from harness.faults.network import MOMENT, Request
from kvorum._common.status_codes import Code
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum.client.plan import Plan, SleepStep

if TYPE_CHECKING:
    from harness.faults.trial import Trial

Stage = Callable[["Trial", Request], Iterable[Any] | None]

NEXT_REQUEST: Final = -1
"""When a late request arrives. Otherwise, that is after this many steps have followed the call."""
_SLOW_SHARE: Final = 0.8
"""Of its timeout, which a slow response takes."""
_DENIED: Final = Code.PERMISSION_DENIED, "etcdserver: permission denied"
_FULL: Final = Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"


class Fault(NamedTuple):
    name: str
    stages: tuple[Stage, ...]
    backup_age: int | None = None
    """For a restore, how many of the steps before the call it undoes."""
    must_succeed: bool = False


def list_faults(scenario: Scenario, request: Request, *, is_crowded: bool) -> Iterator[Fault]:
    """Leave out what makes no difference: a read that arrives is like one that does not."""
    yield from _list_losses(request)
    yield from _at_both_times("interrupted", request, _interrupt)
    if is_crowded:
        return
    yield from _at_both_times("killed", request, _kill)
    yield Fault("outage", (_cut_off, _reset))
    yield Fault("denied", (_deny,))
    if request.needs_space:
        yield Fault("no-space", (_fill_store,))
        yield Fault("crosses-quota", (_deliver, _fill_store, _report_full))
    changes = [Fault("compacted", (_compact,)), Fault("leases-end", (_end_leases,))]
    changes += [Fault("rival", (_run_rival,))] * bool(scenario.rival)
    changes += [Fault("restored", (_restore,), 0)]
    changes += [Fault("restored-further", (_restore,), 1)] * bool(scenario.before)
    yield from changes
    if request.writes:
        yield from _list_late_arrivals(scenario, request)
        yield from _list_second_faults(scenario, changes)


def _list_losses(request: Request) -> Iterator[Fault]:
    yield Fault("request-lost", (_reset,))
    yield Fault("request-times-out", (_time_out,))
    if not request.is_stream:
        yield Fault("response-slow", (_deliver, _delay))
    if request.writes:
        yield Fault("response-lost", (_deliver, _reset))
        yield Fault("response-times-out", (_deliver, _time_out))


def _at_both_times(name: str, request: Request, stage: Stage) -> Iterator[Fault]:
    yield Fault(f"{name}-before", (stage,))
    if request.writes:
        yield Fault(f"{name}-after", (_deliver, stage))


def _list_late_arrivals(scenario: Scenario, request: Request) -> Iterator[Fault]:
    last = len(scenario.rival) + len(scenario.after)
    yield Fault("late-after-next-request", (partial(_hold, NEXT_REQUEST), _reset))
    for steps in range(last + 1):
        yield Fault(f"late-after-{steps}-steps", (partial(_hold, steps), _reset))
    yield Fault("late-after-timeout", (partial(_hold, last), _time_out))
    yield Fault("late-after-interrupt", (partial(_hold, last), _interrupt, _reset))
    if request.companion:
        yield Fault("companion-overtaken", (_overtake_companion,))
        yield Fault("only-companion-arrives", (_deliver_companion, _reset))
        yield Fault("only-companion-in-time", (_deliver_companion, partial(_hold, last), _reset))


def _list_second_faults(scenario: Scenario, changes: list[Fault]) -> Iterator[Fault]:
    """These make it hard to find out what has become of a request."""
    refusals = {"outage": _cut_off, "denied": _deny, "no-space": _fill_store}
    for fault in *changes, *(Fault(name, (stage,)) for name, stage in refusals.items()):
        stages = (*fault.stages, _reset)
        yield fault._replace(name=f"response-lost+{fault.name}", stages=(_deliver, *stages))
        if fault.name in ("compacted", "rival", "denied", "no-space"):
            hold = partial(_hold, len(scenario.rival) + len(scenario.after))
            yield fault._replace(name=f"late+{fault.name}", stages=(hold, *stages))
    if scenario.rival:
        yield Fault("response-slow+rival", (_deliver, _run_rival, _delay))
        yield Fault("response-lost+rival+compacted", (_deliver, _run_rival, _compact, _reset))


# --- the request and its response ---------------------------------------------------------------


def _deliver(trial: Trial, request: Request) -> Plan[None]:
    return trial.network.deliver(request)


def _deliver_companion(trial: Trial, request: Request) -> Plan[None]:
    return trial.network.deliver_companion(request)


def _overtake_companion(trial: Trial, request: Request) -> Plan[None]:
    companion, request.companion = request.companion, None
    with suppress(RpcError):
        yield from trial.network.deliver(request)
    request.companion = companion
    yield from trial.network.deliver_companion(request)
    if request.response is None:  # it has needed the companion's lease
        request.step.companion.response = request.companion_response
        raise RpcError(Code.NOT_FOUND, "etcdserver: requested lease not found")


def _hold(steps: int, trial: Trial, request: Request) -> None:
    trial.late = steps, copy(request)


def _reset(trial: Trial, request: Request) -> NoReturn:
    raise RpcError(Code.UNAVAILABLE, "the server closed the connection")


def _time_out(trial: Trial, request: Request) -> Plan[None]:
    yield SleepStep(request.step.timeout)
    raise RpcError(Code.DEADLINE_EXCEEDED, "no response in time")


def _delay(trial: Trial, request: Request) -> Plan[None]:
    yield SleepStep(request.step.timeout * _SLOW_SHARE)


# --- the store ----------------------------------------------------------------------------------


def _cut_off(trial: Trial, request: Request) -> None:
    trial.network.refuse = lambda _: RpcError(Code.UNAVAILABLE, "refused", unprocessed=True)


def _deny(trial: Trial, request: Request) -> None:
    trial.network.refuse = lambda message: RpcError(*_DENIED) if message.needs_role else None


def _fill_store(trial: Trial, request: Request) -> None:
    trial.network.refuse = lambda message: RpcError(*_FULL) if message.needs_space else None


def _report_full(trial: Trial, request: Request) -> NoReturn:
    raise RpcError(*_FULL)


FULL_STORE: Final = Fault("full-store", (_fill_store,), must_succeed=True)


def _compact(trial: Trial, request: Request) -> None:
    trial.store.compact()


def _end_leases(trial: Trial, request: Request) -> None:
    trial.leases.end(lambda grant: grant.who == "me")


def _restore(trial: Trial, request: Request) -> Plan[None]:
    trial.network.is_down = True
    try:
        yield MOMENT
        trial.network.break_streams()
        yield MOMENT
        trial.restore()
    finally:
        trial.network.is_down = False


# --- the processes ------------------------------------------------------------------------------


def _run_rival(trial: Trial, request: Request) -> Plan[None]:
    """Go on as soon as the rival has finished, or has to wait."""
    trial.start_rival()
    yield MOMENT


def _interrupt(trial: Trial, request: Request) -> Plan[None]:
    """If a background task has sent the request, the caller is interrupted while it waits."""
    yield MOMENT
    trial.interrupt()
    yield MOMENT


def _kill(trial: Trial, request: Request) -> None:
    trial.kill()
