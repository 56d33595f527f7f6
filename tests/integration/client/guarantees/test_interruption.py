"""Inject an exception, cancellation or fork at every step of acquiring, holding and releasing a
resource. Check that the resource is still released and that nothing leaks."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager, suppress
from itertools import count, cycle
from pathlib import Path
from types import FrameType
from typing import Any, Final

import pytest

import kvorum.client
from harness.hide_nonportable_apis import posix_only
from harness.pytest_plugin import reset_gc_freeze
from kvorum import AsyncClient, Client
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.rpc_methods import LEASES
from kvorum.testing import Factory, Member

pytestmark = pytest.mark.realtime

TTL_SECONDS: Final = 2
TIMEOUT_SECONDS: Final = 60
FORK_INTERVAL_LINES: Final = 5
"""Forking is slow, so fork only at every Nth line. Set to 1 to fork at every line."""
CLIENT_SOURCE_DIR: Final = str(Path(kvorum.client.__file__).parent)
SourceLine = tuple[str, int]

LOCK_IDS: Final = count()
"""Gives each lock a unique name, because an abandoned lock remains until its lease expires."""
RESOURCE_FACTORIES: Final[dict[str, Callable[[Any, int], Any]]] = {
    "lease": lambda db, ttl: db.lease(ttl=ttl),
    "lock": lambda db, ttl: db.lock(f"lock/{next(LOCK_IDS)}", ttl=ttl),
    "announce": lambda db, ttl: db.announce("service", "here", ttl=ttl),
    "mirror": lambda db, _: db.mirror(prefix="service"),
    "watch": lambda db, _: db.watch(prefix="service"),
    "leaders": lambda db, _: db.leaders("lock"),
}


class InjectedInterrupt(KeyboardInterrupt):
    """Simulates Ctrl-C."""


@pytest.fixture(scope="module")
def member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member() as started:
        yield started


@contextmanager
def trace_lines(
    on_line: Callable[[SourceLine], object], path_prefix: str = CLIENT_SOURCE_DIR
) -> Iterator[None]:
    """Call `on_line` before each line of client code that this thread executes.

    Restricting `path_prefix` to a single file is much faster.
    """

    thread_id = threading.get_ident()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        # Under gevent, the trace function is also called for other threads, so ignore those calls.
        if threading.get_ident() != thread_id or not frame.f_code.co_filename.startswith(
            path_prefix
        ):
            return None
        if event == "line":
            on_line((frame.f_code.co_filename, frame.f_lineno))
        return trace

    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(None)
        # Make `trace` a no-op. Suspended frames still refer to it, and they might be resumed later.
        thread_id = None


def count_uses(kind: str) -> int:
    """The second use takes no task."""
    return 2 if kind in ("lease", "lock") else 1


def use_resource_blocking(member: Member, kind: str) -> None:
    with Client(member.endpoint) as db:
        for _ in range(count_uses(kind)):
            with RESOURCE_FACTORIES[kind](db, TTL_SECONDS):
                pass


def use_resource_in_new_loop(member: Member, kind: str) -> None:
    asyncio.run(use_resource_async(member, kind))


async def use_resource_async(member: Member, kind: str) -> None:
    async with AsyncClient(member.endpoint) as db:
        for _ in range(count_uses(kind)):
            async with RESOURCE_FACTORIES[kind](db, TTL_SECONDS):
                pass


Scenario = Callable[[Member, str], None]


def collect_executed_lines(member: Member, scenario: Scenario) -> dict[SourceLine, str]:
    """Run the scenario with every kind of resource. Return a dict that maps each executed line to
    the first kind of resource that reached it."""
    kind_by_line: dict[SourceLine, str] = {}
    for _ in range(2):
        kind_by_line.clear()  # discard the first pass, which includes one-time work such as imports
        for kind in RESOURCE_FACTORIES:
            with trace_lines(lambda line, kind=kind: kind_by_line.setdefault(line, kind)):
                scenario(member, kind)
    return kind_by_line


@contextmanager
def assert_no_leaks(member: Member) -> Iterator[None]:
    """Check that the ``with`` block leaks no leases, threads or file descriptors.

    Disable pytest's unraisable exception hook during the block, because it keeps objects alive.
    """
    threads, files = threading.active_count(), len(os.listdir("/proc/self/fd"))
    original_hook, sys.unraisablehook = sys.unraisablehook, lambda _: None
    try:
        yield
    finally:
        sys.unraisablehook = original_hook
    deadline = time.monotonic() + TIMEOUT_SECONDS
    with Client(member.endpoint) as db:
        while True:
            gc.collect()
            leases = db._transport.run(db._view.call(LEASES, pb.LeaseLeasesRequest())).leases
            db._transport._close_idle()
            leaked = (
                len(leases),
                threading.active_count() - threads,
                len(os.listdir("/proc/self/fd")) - files,
            )
            if max(leaked) <= 0:
                return
            assert time.monotonic() < deadline, f"leases, threads, files: {leaked}"
            time.sleep(0.1)


def call_once_at_line(
    point: SourceLine, action: Callable[[], object]
) -> Callable[[SourceLine], None]:
    """Return a trace callback that calls `action` the first time `point` is reached."""
    pending = [action]

    def on_line(line: SourceLine) -> None:
        if line == point and pending:
            pending.pop()()

    return on_line


def raise_interrupt() -> None:
    raise InjectedInterrupt


@pytest.mark.slow
@pytest.mark.parametrize("scenario", [use_resource_blocking, use_resource_in_new_loop])
def test_interrupt_at_any_line_leaks_nothing(member: Member, scenario: Scenario) -> None:
    points = collect_executed_lines(member, scenario)
    assert len(points) > 500
    with assert_no_leaks(member):
        for point, kind in points.items():
            with (
                suppress(InjectedInterrupt),
                trace_lines(call_once_at_line(point, raise_interrupt), point[0]),
            ):
                scenario(member, kind)


def test_interrupted_watch_resumes_without_losing_events(member: Member) -> None:
    with Client(member.endpoint) as db, db.watch("watched") as changes:
        points: dict[SourceLine, None] = {}
        for _ in range(2):
            db.put("watched", "")
            with trace_lines(lambda line: points.setdefault(line)):
                changes.wait(TIMEOUT_SECONDS)
        assert len(points) > 50
        for point in points:
            written = [db.put("watched", ""), db.put("watched", "")]
            with (
                suppress(InjectedInterrupt),
                trace_lines(call_once_at_line(point, raise_interrupt), point[0]),
            ):
                assert changes.wait(TIMEOUT_SECONDS).revision == written[0]
            unread = [revision for revision in written if revision > changes.revision]
            assert [changes.wait(TIMEOUT_SECONDS).revision for _ in unread] == unread


class CancellationInjector:
    """Wraps a coroutine and counts the number of times that it suspends. Whenever the count reaches
    a value in `cancel_at`, the coroutine's task is canceled."""

    def __init__(self, coroutine: Coroutine[Any, Any, None], cancel_at: range) -> None:
        self.coroutine = coroutine
        self.cancel_at = cancel_at
        self.steps_taken = 0

    def __await__(self) -> Generator[Any, Any, None]:
        resume: Callable[[Any], Any] = self.coroutine.send
        value: Any = None
        task = asyncio.current_task()
        assert task is not None
        while True:
            try:
                awaited = resume(value)
            except StopIteration:
                return
            if self.steps_taken in self.cancel_at:
                task.cancel()
            self.steps_taken += 1
            try:
                value = yield awaited
                resume = self.coroutine.send
            except BaseException as error:
                resume, value = self.coroutine.throw, error


@pytest.mark.parametrize("cancellations", [1, 2, 1000])
def test_cancellation_at_any_await_leaks_nothing(member: Member, cancellations: int) -> None:
    async def cancel_at_each_step(kind: str) -> None:
        for first in count():
            injector = CancellationInjector(
                use_resource_async(member, kind), range(first, first + cancellations)
            )
            with suppress(asyncio.CancelledError):
                await asyncio.create_task(_await_injector(injector))
            if injector.steps_taken <= first:
                return

    with assert_no_leaks(member):
        for kind in RESOURCE_FACTORIES:
            asyncio.run(cancel_at_each_step(kind))


async def _await_injector(injector: CancellationInjector) -> None:
    await injector


@contextmanager
def freeze_gc() -> Iterator[None]:
    """Freeze existing objects so that garbage collection in forked children skips pytest's heap."""
    gc.freeze()
    try:
        yield
    finally:
        reset_gc_freeze()


def exit_child(_: Client) -> None:
    """Exit normally, unwinding the ``with`` block in which the child was forked."""
    sys.exit()


def use_client_in_child(db: Client) -> None:
    """Use the client in the child process, and exit without resuming the interrupted operation.

    This simulates a fork from another thread. Only the forking thread survives in the child, so an
    operation on any other thread never finishes there.
    """
    db.put("child", "")
    with db.lease(ttl=TTL_SECONDS) as lease:
        assert lease.held
    os._exit(0)


RESOURCE_LIFECYCLE_FILES: Final = (
    "background_runner.py",
    "managed_resource.py",
    "lease_resource.py",
    "lock_resource.py",
    "ephemeral_key_resource.py",
    "keeper.py",
    "resource_lifecycle.py",
)


async def use_async_client_in_child(endpoint: str, parent_client: AsyncClient) -> None:
    with suppress(RuntimeError):  # raised if the parent has already used the client
        await parent_client.get("child")
    async with AsyncClient(endpoint) as db:
        await db.get("child")


@pytest.mark.slow
@posix_only("fork")
def test_async_client_survives_fork_at_any_line(member: Member) -> None:
    """The parent must keep its resources after a fork.

    Each child runs its own event loop and calls ``os._exit``, as multiprocessing does. The children
    leave the inherited loop open, because closing it would break the parent's loop. That limitation
    is not specific to Kvorum.
    """
    exit_statuses: dict[SourceLine, int] = {}
    seen: set[SourceLine] = set()

    async def scenario(kind: str) -> None:
        async with AsyncClient(member.endpoint) as db:

            def fork(line: SourceLine) -> None:
                if line in seen or Path(line[0]).name not in RESOURCE_LIFECYCLE_FILES:
                    return
                seen.add(line)
                if len(seen) % FORK_INTERVAL_LINES != 0:
                    return
                child = os.fork()
                if child:
                    exit_statuses[line] = os.waitpid(child, 0)[1]
                    return
                sys.settrace(None)
                signal.alarm(TIMEOUT_SECONDS)  # kill the child if it hangs
                try:
                    asyncio.run(use_async_client_in_child(member.endpoint, db))
                    gc.collect()
                    os._exit(0)
                finally:
                    os._exit(1)

            with trace_lines(fork):
                for _ in range(count_uses(kind)):
                    async with RESOURCE_FACTORIES[kind](db, 10 * TIMEOUT_SECONDS) as resource:
                        await db.put("parent", "")
                        assert getattr(resource, "held", True)

    with freeze_gc(), assert_no_leaks(member):
        for kind in RESOURCE_FACTORIES:
            asyncio.run(scenario(kind))
    assert len(exit_statuses) > 200 // FORK_INTERVAL_LINES
    assert not any(exit_statuses.values()), [
        line for line, status in exit_statuses.items() if status
    ]


@pytest.mark.slow
@posix_only("fork")
def test_blocking_client_survives_fork_at_any_line(member: Member) -> None:
    """The child exits cleanly, and the parent keeps its resources."""
    points = [
        item
        for item in collect_executed_lines(member, use_resource_blocking).items()
        if "/blocking/" in item[0][0]
    ]
    assert len(points) > 200
    failures = []
    with freeze_gc():
        for (point, kind), child_action in zip(
            points[::FORK_INTERVAL_LINES], cycle((exit_child, use_client_in_child)), strict=False
        ):
            with Client(member.endpoint) as db:
                if not _fork_at_line(db, kind, point, child_action):
                    failures.append((point, kind, child_action))
    assert not failures


def _fork_at_line(
    db: Client, kind: str, point: SourceLine, child_action: Callable[[Client], None]
) -> bool:
    """Fork when `point` is reached, and return whether the child exited successfully."""
    children = []

    def fork() -> None:
        children.append(os.fork())
        if not children[0]:
            sys.settrace(None)
            signal.alarm(TIMEOUT_SECONDS)  # kill the child if it hangs
            child_action(db)

    try:
        with (
            trace_lines(call_once_at_line(point, fork), point[0]),
        ):
            for _ in range(count_uses(kind)):
                with RESOURCE_FACTORIES[kind](db, TIMEOUT_SECONDS) as resource:
                    assert getattr(resource, "held", True)
    except SystemExit:
        os._exit(0)
    finally:
        if 0 in children:
            os._exit(1)
    return not children or not os.waitpid(children[0], 0)[1]
