"""What can go wrong at a request. A fault is a sequence of stages, which run in the thread or task
that sends the request. Unless one of them raises an error, the request then gets its response."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

from kvorum.client import rpc_methods as rpc
from kvorum.client.plan import Plan, SleepStep
from kvorum.common.status_codes import Code
from kvorum.http2.core.grpc_headers import RpcError
from tests.harness.faults.feature import Scenario
from tests.harness.faults.network import MOMENT, Message, Request

if TYPE_CHECKING:
    from tests.harness.faults.trial import Trial

Stage = Callable[["Trial", Request], Iterable[Any] | None]

NEXT_REQUEST: Final = -1
"""When a late request arrives. Otherwise, that is after this many steps have followed the call."""
_SLOW_SHARE: Final = 0.8
"""Of its timeout, which a slow response takes."""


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
    yield Fault("outage", (partial(_refuse, _as_unreachable), _reset))
    yield Fault("denied", (partial(_refuse, _as_denied),))
    if request.needs_space:
        yield Fault("no-space", (partial(_refuse, _as_full),))
        yield Fault("crosses-quota", (_deliver, partial(_refuse, _as_full), _report_full))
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
    refusals = {"outage": _as_unreachable, "denied": _as_denied, "no-space": _as_full}
    for fault in *changes, *(Fault(n, (partial(_refuse, one),)) for n, one in refusals.items()):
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


def _refuse(get_error: Callable[[Message], RpcError | None], trial: Trial, _: Request) -> None:
    trial.network.refuse = get_error


def _as_unreachable(message: Message) -> RpcError:
    return RpcError(Code.UNAVAILABLE, "connection refused", unprocessed=True)


def _as_denied(message: Message) -> RpcError | None:
    """Only requests for keys need a permission. So does revoking a lease that has any."""
    is_checked = "KV/" in message.path or message.path == rpc.LEASE_REVOKE.path
    return RpcError(Code.PERMISSION_DENIED, "etcdserver: permission denied") if is_checked else None


def _as_full(message: Message) -> RpcError | None:
    return _make_full_error() if message.needs_space else None


def _report_full(trial: Trial, request: Request) -> NoReturn:
    raise _make_full_error()


def _make_full_error() -> RpcError:
    return RpcError(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")


FULL_STORE: Final = Fault("full-store", (partial(_refuse, _as_full),), must_succeed=True)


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
