"""Runs one scenario with one fault, and checks everything that must hold afterwards."""

from __future__ import annotations

import logging
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from fnmatch import fnmatchcase
from itertools import count
from math import inf
from typing import Any, Final, NamedTuple

from harness.faults.clock import clock
from harness.faults.faults import NEXT_REQUEST, Fault
from harness.faults.feature import Feature, Scenario, Step
from harness.faults.leases import Grant, Leases
from harness.faults.model import Call, Event, Killed, is_explained
from harness.faults.network import MOMENT, Network, Request
from harness.faults.process import Process
from harness.faults.store import Store
from kvorum import Error
from kvorum._common.reserved_names import UNTIL_RESTORE_TTL
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum.client.plan import Plan, SleepStep

_OUTAGE_SECONDS: Final = 15
"""A refusal ends with the call, or else after this time, which is longer than a default lease."""
_HANG_SECONDS: Final = 120
_MAX_REQUESTS: Final = 3000
_trial_numbers: Final = count()


class Combination(NamedTuple):
    feature: type[Feature]
    scenario: Scenario
    form: str
    is_crowded: bool = False
    """Whether the scenario's ``behind`` runs."""
    fault: Fault | None = None
    index: int = 0
    """Which of the call's requests meets the fault."""

    def __str__(self) -> str:
        form = self.form + "+behind" * self.is_crowded
        fault = f"{self.index}/{self.fault.name}" if self.fault else "none"
        return f"{self.feature.__name__}/{self.scenario.name}/{form}/{fault}"


class Violation(AssertionError):
    """Raised when a feature has broken a promise."""


class Trial:
    def __init__(self, store: Store, combination: Combination) -> None:
        self.store = store
        self._combination = combination
        self._feature, self._scenario, _, _, self._fault, _ = combination
        self._prefix = f"trial{next(_trial_numbers)}/"
        self.leases = Leases(store, self._on_lease_end)
        token = store.root if self._feature.role is None else store.app
        self.network = Network(store, self.leases, token, self._on_request)
        self.requests: list[Request] = []
        """Those of ``me``, from the start of the call until it has ended."""
        self.late: tuple[int, Request] | None = None
        self._processes: dict[str, Process] = {}
        self._free_ports = list(store.ports)
        self._calls: list[Call] = []
        self._events: list[Event] = []
        self._exposed: list[Call] = []
        """The call and those behind it, while faults may happen."""
        self._backup: tuple[Sequence[Any], dict[int, Grant]] = (), {}
        self._rival_steps = list(self._scenario.rival)
        self._is_in_fault = False
        self._request_count = 0
        self._started_at = clock.now
        self._lines: list[str] = []
        self._lock = threading.RLock()

    def run(self) -> Violation | None:
        """Return what is wrong, with a trace of the calls and requests."""
        role = [f"{self._prefix}{prefix}".encode() for prefix in self._feature.role or ()]
        self.store.permit(role)
        clock.reset_date()
        Network.current = self.network
        try:
            with self._tracing_logs():
                self._run_scenario()
                self._check_results()
                self._check_leftovers()
        except Violation as violation:
            name, trace = self._combination, "\n".join(self._lines[-300:])
            return Violation(f"{name}: {violation}\n{trace}")
        finally:
            if os.environ.get("FAULTS_TRACE"):
                print(f"\n{self._combination}", *self._lines, sep="\n")
            self._clean_up()
            self.store.forbid(role)
        return None

    def _run_scenario(self) -> None:
        scenario = self._scenario
        age = self._fault.backup_age if self._fault else None
        self._get_process("me")
        for done, step in enumerate((*scenario.before, scenario.call)):
            if len(scenario.before) - done == age:
                self._backup = self.store.read(self._prefix.encode()), self.leases.live.copy()
                self._record("backed_up")
            if done < len(scenario.before):
                self._run_step(step)
        self._run_call()
        if self._processes["me"].port not in self.network.senders:
            self._close("me")
            self._wait(lambda: False, self._feature.lease_seconds)
        self._wait_for_calls(self._calls)
        steps = (*self._rival_steps, *scenario.after)
        for done, step in enumerate(steps, len(scenario.rival) - len(self._rival_steps)):
            self._deliver_late(done)
            self._run_step(step)
        self._deliver_late(inf)
        for step in self._feature.finally_:
            self._run_step(step)

    def _run_call(self) -> None:
        scenario = self._scenario
        for step in (*scenario.meanwhile, *scenario.rival):
            self._get_process(step.who)
        self._start(scenario.call, is_exposed=True)

        def has_ended() -> bool:
            return not self._is_in_fault and all(call.ended_at < inf for call in self._exposed)

        if scenario.meanwhile:
            self._wait(has_ended, 1)
            for step in scenario.meanwhile:
                self._run_step(step)
        deadline = clock.now + _HANG_SECONDS
        while not self._wait(has_ended, _OUTAGE_SECONDS):
            self.network.refuse = None
            if clock.now > deadline:
                raise self._report_hang()
        self.network.refuse, self._exposed = None, []

    # --- calls ----------------------------------------------------------------------------------

    def _get_process(self, who: str) -> Process:
        if who not in self._processes:
            port = self._free_ports.pop()
            feature = self._feature(who, self._combination.form, f"127.0.0.1:{port}", self._prefix)
            self.network.senders[port] = who
            self._processes[who] = Process(feature, port)
            self._run_unrecorded(who, "open")
        return self._processes[who]

    def _close(self, who: str) -> None:
        try:
            self._run_unrecorded(who, "close")
        finally:
            self._processes.pop(who).stop()

    def _run_unrecorded(self, who: str, name: str) -> None:
        call, process = Call(who, name, (), self._note(f"{who}.{name}()")), self._processes[who]
        process.start(call, self._on_call_end)
        self._wait_for_calls([call])
        if call.result is not None and process.port in self.network.senders:
            raise Violation(f"{call} has failed")

    def _run_step(self, step: Step) -> None:
        self._get_process(step.who)
        self._wait_for_calls([self._start(step)])

    def _start(self, step: Step, *, is_exposed: bool = False) -> Call:
        call = Call(*step, started_at=0)
        call.started_at = self._note(str(call))
        self._calls.append(call)
        if is_exposed:
            self._exposed.append(call)
        self._processes[step.who].start(call, self._on_call_end)
        return call

    def _on_call_end(self, call: Call, result: Any) -> None:
        if call.ended_at < inf:
            return  # it was killed
        text = repr(result)[:300]
        if isinstance(result, Exception) and not isinstance(result, Error):
            text = "".join(traceback.format_exception(result, limit=-6))
        call.result, call.ended_at = result, self._note(f"{call} -> {text}")

    # --- time -----------------------------------------------------------------------------------

    def _wait(self, is_done: Callable[[], bool], seconds: float) -> bool:
        deadline = clock.now + seconds
        while True:
            clock.wait_until_idle(self.store.list_threads())
            if self._request_count > _MAX_REQUESTS and self.network.senders:
                raise Violation("the requests do not end")
            if self.leases.next_expiry <= clock.now:
                self.leases.end(lambda grant: grant.expires_at <= clock.now)
            elif is_done() or clock.now >= deadline:
                return is_done()
            elif self._should_continue_rival():
                self._start(self._rival_steps.pop(0))
            else:
                clock.advance(min(deadline, self.leases.next_expiry))

    def _wait_for_calls(self, calls: Sequence[Call]) -> None:
        if not self._wait(lambda: all(call.ended_at < inf for call in calls), _HANG_SECONDS):
            raise self._report_hang()

    def _report_hang(self) -> Violation:
        running = [str(call) for call in self._calls if call.ended_at == inf]
        return Violation(f"a call does not end: {running}\n{_format_stacks(clock.list_threads())}")

    # --- faults ---------------------------------------------------------------------------------

    def _on_request(self, request: Request) -> Plan[None]:
        with self._lock:
            self._request_count += 1
            is_exposed, index = request.who == "me" and bool(self._exposed), len(self.requests)
            if is_exposed:
                self.requests.append(request)
        if self._request_count > _MAX_REQUESTS:
            yield SleepStep(_HANG_SECONDS)  # so that the test's thread gets to report it
        self._note(f"    {request.who}{f' #{index}' * is_exposed}: {request}")
        if is_exposed and index == 0 and self._combination.is_crowded:
            for step in self._scenario.behind:
                self._start(step, is_exposed=True)
                yield MOMENT
        if is_exposed and self._fault and index == self._combination.index:
            yield from self._inject(self._fault, request)
        elif request.who == "me" and self.late and self.late[0] == NEXT_REQUEST:
            late, self.late = self.late[1], None
            yield from self.network.deliver(request)
            yield from self._arrive(late)

    def _inject(self, fault: Fault, request: Request) -> Plan[None]:
        self._note(f"    FAULT: {fault.name}")
        for call in self._exposed:
            if call.ended_at == inf and not fault.must_succeed:
                call.fault = fault.name
        self._is_in_fault = True
        try:
            for stage in fault.stages:
                yield from stage(self, request) or ()
        finally:
            self._is_in_fault = False

    def _deliver_late(self, steps_done: float) -> None:
        if self.late and self.late[0] <= steps_done:
            late, self.late = self.late[1], None
            self.store.run(self._arrive(late))
            self._wait(lambda: True, 0)

    def _arrive(self, request: Request) -> Plan[None]:
        self._note(f"    ARRIVES LATE: {request}")
        with suppress(RpcError):
            yield from self.network.deliver(request)

    def start_rival(self) -> None:
        self._start(self._rival_steps.pop(0))

    def _should_continue_rival(self) -> bool:
        has_started = 0 < len(self._rival_steps) < len(self._scenario.rival)
        is_free = all(call.ended_at < inf for call in self._calls if call.who != "me")
        return self._is_in_fault and has_started and is_free

    def interrupt(self) -> None:
        process = self._processes["me"]
        process.interrupt(process.find_own_call() or self._exposed[0])

    def kill(self) -> None:
        process = self._processes["me"]
        del self.network.senders[process.port]
        for call in process.running.copy():
            self._on_call_end(call, Killed())
            process.interrupt(call)
        self._record("killed", "me")

    def restore(self) -> None:
        keys, leases = self._backup
        self._record("restored")
        self.leases.restore(leases)
        self.store.restore(self._prefix.encode(), keys)
        self.leases.end(lambda grant: grant.ttl == UNTIL_RESTORE_TTL)

    def _on_lease_end(self, who: str, keys: list[bytes]) -> None:
        self._record("lease_ended", who, tuple(map(self._to_name, keys)))

    # --- checks ---------------------------------------------------------------------------------

    def _check_results(self) -> None:
        if not is_explained(self._feature.model, self._calls, self._events):
            raise Violation("the model does not allow these results")

    def _check_leftovers(self) -> None:
        if not self._feature.keeps_lease:
            self._check_no_renewals()
        for who in list(self._processes):
            self._close(who)
        if not self._wait(lambda: not clock.list_threads(), self._feature.lease_seconds):
            raise Violation(f"threads are left:\n{_format_stacks(clock.list_threads())}")
        for kv in self.store.read(self._prefix.encode()):
            name, patterns = self._to_name(kv.key), self._feature.permanent_keys
            if not (kv.lease or any(fnmatchcase(name, pattern) for pattern in patterns)):
                raise Violation(f"the key {name!r} is left, and has no lease")

    def _check_no_renewals(self) -> None:
        seconds = self._feature.lease_seconds
        short = {number for number, grant in self.leases.live.items() if grant.ttl < seconds}
        if short and not self._wait(lambda: not short & self.leases.live.keys(), 2 * seconds):
            raise Violation("a lease is still being renewed, although nothing is held")

    def _clean_up(self) -> None:
        self.network.senders.clear()
        for who in list(self._processes):
            with suppress(Violation):
                self._close(who)
        if clock.list_threads() and not self._wait(lambda: not clock.list_threads(), 10):
            clock.disown_threads()
        self.leases.restore({})
        self.store.delete(self._prefix.encode())

    # --- the trace ------------------------------------------------------------------------------

    def _note(self, text: str) -> float:
        """Add a line to the trace, and return a time that no other line has."""
        with self._lock:
            at = clock.tick(1e-6)
            self._lines.append(f"{at - self._started_at:8.3f}  {text}")
            return at

    def _record(self, name: str, *args: Any) -> None:
        self._events.append(Event(self._note(f"    {name.upper()} {args or ''}"), name, args))

    def _to_name(self, key: bytes) -> str:
        return key.decode(errors="replace").removeprefix(self._prefix)

    @contextmanager
    def _tracing_logs(self) -> Iterator[None]:
        logger, handler = logging.getLogger("kvorum"), logging.Handler()
        handler.emit = lambda record: self._note(f"    log: {handler.format(record)}")
        original = logger.handlers, logger.propagate
        logger.handlers, logger.propagate = [handler], False
        try:
            yield
        finally:
            logger.handlers, logger.propagate = original


def _format_stacks(threads: Sequence[threading.Thread]) -> str:
    frames = sys._current_frames()
    stacks = ((one.name, traceback.format_stack(frames.get(one.ident), 9)) for one in threads)
    return "\n".join(f"thread {name}:\n{''.join(stack[:-2])}" for name, stack in stacks)
