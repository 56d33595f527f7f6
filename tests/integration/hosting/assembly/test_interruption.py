"""Inject an exception, signal, cancellation or fork at each line of code that starts or stops a
member. Check that the member's port, files and threads are released.

Testing a line requires starting a new member, so only a sample of the lines is tested by default.
Use ``--long`` to test all of them.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple, TypeVar

import pytest

from harness.free_ports import free_port
from harness.pytest_plugin import reset_gc_freeze
from kvorum import Client, embed
from kvorum._hosting.assembly import background_member, fork_safety, member

pytestmark = [
    pytest.mark.slow,  # each test starts a member many times
    pytest.mark.interpreted_only,
    pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning"),
]

T = TypeVar("T")
SAMPLE_SIZE: Final = 4
TIMEOUT_SECONDS: Final = 60
TRACED_FILES: Final = (background_member.__file__, fork_safety.__file__, member.__file__)
STARTUP_FUNCTIONS: Final = (
    "start",
    "_bind_listeners",
    "_build_rpc_methods",
    "_bootstrap_and_start_server",
    "_start_server",
    "_serve_clients",
)


class SourceLine(NamedTuple):
    file: str
    function: str
    number: int


class InjectedError(Exception):
    """An error that the test raises deliberately."""


class MemberDirectoryAndPort:
    """A data directory and a port, which are reused by every member that a test starts."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = free_port()
        self.last_revision = 0
        self.settings: dict[str, Any] = {
            "data_dir": directory,
            "listen_client_urls": f"http://127.0.0.1:{self.port}",
            "log_level": "fatal",
            "unsafe_no_fsync": True,
        }

    def put_key(self, url: str) -> None:
        with Client(url) as db:
            self.last_revision = db.put("key", "")

    def list_open_files(self, pid: int) -> list[str]:
        """Return the member's files that process `pid` has open."""
        targets = []
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                targets.append(os.readlink(link))
        return [target for target in targets if target.startswith(str(self.directory))]

    def assert_released(self, step: object) -> None:
        assert self.list_open_files(os.getpid()) == [], step
        with socket.socket() as probe:
            assert probe.connect_ex(("127.0.0.1", self.port)), f"the port is open after {step}"


@pytest.fixture
def resources(tmp_path: Path) -> Iterator[MemberDirectoryAndPort]:
    """Provide a data directory and a port. After the test, check that no writes were lost and that
    no threads or file descriptors leaked."""
    resources = MemberDirectoryAndPort(tmp_path)
    # Warm up, so that one-time work such as imports is not traced.
    run_member_in_with_block(resources)
    gc.collect()
    threads, files = threading.active_count(), len(os.listdir("/proc/self/fd"))
    gc.freeze()  # so that the garbage collector skips pytest's objects
    try:
        yield resources
        with embed.run(**resources.settings) as running, Client(running.client_url) as db:
            assert db.get("key", default="").mod_revision >= resources.last_revision
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            gc.collect()
            leaked = threading.active_count() - threads, len(os.listdir("/proc/self/fd")) - files
            if max(leaked) <= 0:
                break
            assert time.monotonic() < deadline, f"leaked threads and descriptors: {leaked}"
            time.sleep(0.05)
    finally:
        reset_gc_freeze()


@pytest.fixture
def sampler(request: pytest.FixtureRequest) -> Callable[[Sequence[T]], Sequence[T]]:
    """Return a function that selects which injection points to test."""
    if request.config.getoption("--long"):
        return lambda steps: steps
    return lambda steps: steps[len(steps) // SAMPLE_SIZE // 2 :: max(1, len(steps) // SAMPLE_SIZE)]


StepSampler = Callable[[Sequence[Any]], Sequence[Any]]
Scenario = Callable[[MemberDirectoryAndPort], None]


def run_member_in_with_block(resources: MemberDirectoryAndPort) -> None:
    with embed.run(**resources.settings) as running:
        resources.put_key(running.client_url)


def run_member_with_start_stop(resources: MemberDirectoryAndPort) -> None:
    running = embed.start(**resources.settings)
    try:
        resources.put_key(running.client_url)
    finally:
        running.stop()


async def run_member_on_event_loop(resources: MemberDirectoryAndPort) -> None:
    async with embed.Member(embed.config(**resources.settings)):
        await asyncio.sleep(0)


@contextmanager
def trace_lines(on_line: Callable[[SourceLine], object], *, this_thread: bool) -> Iterator[None]:
    """Call `on_line` before each line in `TRACED_FILES` is executed.

    If `this_thread` is true, trace only the current thread. Otherwise, trace all new threads.
    """

    def on_trace_event(frame: FrameType, event: str, _: object) -> Any:
        code = frame.f_code
        if code.co_filename not in TRACED_FILES:
            return None
        if event == "line":
            on_line(SourceLine(code.co_filename, code.co_name, frame.f_lineno))
        return on_trace_event

    install = sys.settrace if this_thread else threading.settrace
    install(on_trace_event)
    try:
        yield
    finally:
        install(None)


def collect_executed_lines(
    resources: MemberDirectoryAndPort, scenario: Scenario, *, this_thread: bool
) -> list[SourceLine]:
    seen: dict[SourceLine, None] = {}
    with trace_lines(seen.setdefault, this_thread=this_thread):
        scenario(resources)
    assert len(seen) > (30 if this_thread else 150)
    return list(seen)


def run_once_at_line(
    target: SourceLine, action: Callable[[], object]
) -> Callable[[SourceLine], None]:
    """Return a `trace_lines` callback that calls `action` just before `target` first runs."""
    pending = [action]

    def on_line(line: SourceLine) -> None:
        if line == target and pending:
            pending.pop()()

    return on_line


def raise_error(error: type[BaseException]) -> None:
    raise error


def interrupt_twice(calls: int) -> None:
    """Raise KeyboardInterrupt now, and again after the number of function calls given by `calls`.

    Python disables a trace function once it has raised an exception, so the second interrupt comes
    from a profile hook instead.
    """
    entered = count(1)

    def on_profile_event(frame: FrameType, event: str, _: object) -> None:
        # Do not interrupt at the moment when `stop` is entered or `run` is resumed. An exception
        # there would be raised before any cleanup code could handle it.
        code = frame.f_code
        is_interruptible = code.co_filename == background_member.__file__ and code.co_name not in (
            "run",
            "stop",
        )
        if event == "call" and is_interruptible and next(entered) == calls:
            raise KeyboardInterrupt

    sys.setprofile(on_profile_event)
    raise KeyboardInterrupt


@pytest.mark.parametrize("scenario", [run_member_in_with_block, run_member_with_start_stop])
def test_ctrl_c_at_any_caller_line_releases_resources(
    resources: MemberDirectoryAndPort, scenario: Scenario, sampler: StepSampler
) -> None:
    steps = [
        (line, calls)
        for calls in range(4)
        for line in collect_executed_lines(resources, scenario, this_thread=True)
    ]
    for line, calls in sampler([step for step in steps if not is_bare_try(step[0])]):
        # The interrupt is not always raised, because some lines run only if the member's thread is
        # slow.
        with suppress(KeyboardInterrupt):
            try:
                with trace_lines(
                    run_once_at_line(line, partial(interrupt_twice, calls)), this_thread=True
                ):
                    scenario(resources)
            finally:
                sys.setprofile(None)
        resources.assert_released((line, calls))


def is_bare_try(line: SourceLine) -> bool:
    """Return whether the line is just ``try:``.

    Such lines are skipped. They have no instructions, so a real signal cannot arrive there, and an
    exception injected there by the trace function would bypass all enclosing ``try`` blocks.
    """
    return Path(line.file).read_text().splitlines()[line.number - 1].strip() == "try:"


@pytest.mark.parametrize("times", [1, 2])
def test_ctrl_c_at_any_member_line_releases_resources(
    resources: MemberDirectoryAndPort, times: int, sampler: StepSampler
) -> None:
    """Send real signals. After each one, the member's thread waits until the calling thread has
    received it."""
    received, finished = threading.Semaphore(0), threading.Event()
    is_inside = False

    def on_sigint(*_: object) -> None:
        received.release()
        if is_inside:
            raise KeyboardInterrupt

    def send_sigint() -> None:
        for _ in range(times):
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
            assert received.acquire(timeout=TIMEOUT_SECONDS)
            # Pause between signals. Back-to-back interrupts are covered by the previous test.
            time.sleep(0.002)
        finished.set()

    def start_and_stop(resources: MemberDirectoryAndPort) -> None:
        with embed.run(**resources.settings):
            pass

    old_handler = signal.signal(signal.SIGINT, on_sigint)
    try:
        interrupted = 0
        for line in sampler(collect_executed_lines(resources, start_and_stop, this_thread=False)):
            finished.clear()
            with trace_lines(run_once_at_line(line, send_sigint), this_thread=False):
                try:
                    try:
                        is_inside = True
                        start_and_stop(resources)
                    finally:
                        is_inside = False
                except KeyboardInterrupt:
                    interrupted += 1
                    assert finished.wait(TIMEOUT_SECONDS)
            resources.assert_released(line)
        assert interrupted >= SAMPLE_SIZE - 1
    finally:
        signal.signal(signal.SIGINT, old_handler)


def test_error_at_any_startup_line_releases_resources(
    resources: MemberDirectoryAndPort, sampler: StepSampler
) -> None:
    steps = [
        line
        for line in collect_executed_lines(resources, run_member_in_with_block, this_thread=False)
        if line.file == member.__file__
        and line.function in STARTUP_FUNCTIONS
        and not is_bare_try(line)
    ]
    for line in sampler(steps):
        with (
            pytest.raises(InjectedError),
            trace_lines(
                run_once_at_line(line, partial(raise_error, InjectedError)), this_thread=False
            ),
        ):
            run_member_in_with_block(resources)
        resources.assert_released(line)


def call_after_iterations(iterations: int, action: Callable[[], object], times: int = 1) -> None:
    """Call `action` once per event loop iteration, after an initial delay.

    `iterations` is the number of iterations to skip, and `times` is the number of calls to make.
    """
    if iterations <= 0:
        action()
    if iterations + times > 1:
        asyncio.get_running_loop().call_soon(call_after_iterations, iterations - 1, action, times)


def run_with_action_at_line(
    resources: MemberDirectoryAndPort,
    line: SourceLine,
    action: Callable[[asyncio.Task[Any]], object],
) -> None:
    """Run a member on this thread's event loop. When execution reaches `line`, pass the main task
    to `action`."""
    tasks = []

    async def main() -> None:
        tasks.append(asyncio.current_task())
        await run_member_on_event_loop(resources)

    def on_line() -> None:
        with suppress(RuntimeError):  # The event loop may already have stopped.
            asyncio.get_running_loop()
            action(tasks[0])

    with trace_lines(run_once_at_line(line, on_line), this_thread=True):
        asyncio.run(main())


def collect_async_lines(resources: MemberDirectoryAndPort) -> list[SourceLine]:
    return collect_executed_lines(
        resources,
        lambda resources: asyncio.run(run_member_on_event_loop(resources)),
        this_thread=True,
    )


@pytest.mark.parametrize("times", [1, 1000])
def test_cancellation_at_any_line_releases_resources(
    resources: MemberDirectoryAndPort, times: int, sampler: StepSampler
) -> None:
    for line in sampler(collect_async_lines(resources)):
        with suppress(asyncio.CancelledError):
            run_with_action_at_line(
                resources, line, lambda task: call_after_iterations(0, task.cancel, times)
            )
        resources.assert_released(line)


def test_loop_shutdown_at_any_line_releases_resources(
    resources: MemberDirectoryAndPort, sampler: StepSampler
) -> None:
    """Simulate the effect of a second Ctrl-C on `asyncio.run`."""
    for line in sampler(collect_async_lines(resources)):
        with suppress(KeyboardInterrupt):
            run_with_action_at_line(
                resources,
                line,
                lambda _: call_after_iterations(1, partial(raise_error, KeyboardInterrupt)),
            )
        resources.assert_released(line)


@pytest.mark.parametrize("this_thread", [True, False], ids=["caller", "member"])
def test_fork_at_any_line_leaks_nothing_to_child(
    resources: MemberDirectoryAndPort, this_thread: bool, sampler: StepSampler
) -> None:
    """Fork from another thread, and keep the child process alive until after the member has
    stopped."""
    children: list[int] = []
    fork_threads: list[threading.Thread] = []

    def fork_idle_child() -> None:
        children.append(os.fork())
        if not children[-1]:
            time.sleep(TIMEOUT_SECONDS)
            os._exit(0)

    def fork_in_thread() -> None:
        fork_threads.append(threading.Thread(target=fork_idle_child))
        fork_threads[-1].start()
        # Use a timeout, because at some lines the fork blocks until the member continues.
        fork_threads[-1].join(0.2)

    for line in sampler(
        collect_executed_lines(resources, run_member_in_with_block, this_thread=this_thread)
    ):
        try:
            with trace_lines(run_once_at_line(line, fork_in_thread), this_thread=this_thread):
                run_member_in_with_block(resources)
            while fork_threads:
                fork_threads.pop().join()
            assert [resources.list_open_files(child) for child in children] in ([], [[]]), line
            resources.assert_released(line)
        finally:
            while children:
                os.kill(children[-1], signal.SIGKILL)
                os.waitpid(children.pop(), 0)
