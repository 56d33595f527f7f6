"""An exception, a signal, a cancellation or a fork at any step of starting, running and stopping a
member: afterwards its port and its files are free, and nothing is left of it in this process.

Each step costs a start, so by default only a sample runs. ``--long`` runs all of them.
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

from kvorum import Client, embed
from kvorum.embed import blocking, forks, member
from tests.harness.plugin import refreeze
from tests.harness.ports import free_port

pytestmark = [
    pytest.mark.slow,  # each test starts a member many times
    pytest.mark.interpreted_only,
    pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning"),
]

T = TypeVar("T")
SAMPLE: Final = 4
PATIENCE: Final = 60
FILES: Final = (blocking.__file__, forks.__file__, member.__file__)
STARTING: Final = ("start", "_bind", "_make_methods", "_open", "_start_server", "_serve")


class Line(NamedTuple):
    file: str
    function: str
    number: int


class Planted(Exception):
    """Raised on purpose."""


class Place:
    """The data directory and the port that all members of a test use, one after the other."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.port = free_port()
        self.written = 0
        self.settings: dict[str, Any] = {
            "data_dir": folder,
            "listen_client_urls": f"http://127.0.0.1:{self.port}",
            "log_level": "fatal",
            "unsafe_no_fsync": True,
        }

    def write(self, url: str) -> None:
        with Client(url) as db:
            self.written = db.put("key", "")

    def held_by(self, process: int) -> list[str]:
        """Return the member's files that a process has open."""
        found = []
        for link in Path(f"/proc/{process}/fd").iterdir():
            with suppress(OSError):
                found.append(os.readlink(link))
        return [target for target in found if target.startswith(str(self.folder))]

    def check_free(self, step: object) -> None:
        assert self.held_by(os.getpid()) == [], step
        with socket.socket() as probe:
            assert probe.connect_ex(("127.0.0.1", self.port)), f"the port is open after {step}"


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Place]:
    """After the test, no acknowledged write is lost, and no thread or descriptor is left."""
    made = Place(tmp_path)
    with_block(made)  # what a process does only once, such as imports, is not a step
    gc.collect()
    threads, files = threading.active_count(), len(os.listdir("/proc/self/fd"))
    gc.freeze()  # so that collections do not have to scan all of pytest
    try:
        yield made
        with embed.run(**made.settings) as running, Client(running.client_url) as db:
            assert db.get("key", default="").mod_revision >= made.written
        deadline = time.monotonic() + PATIENCE
        while True:
            gc.collect()
            left = threading.active_count() - threads, len(os.listdir("/proc/self/fd")) - files
            if max(left) <= 0:
                break
            assert time.monotonic() < deadline, f"threads and descriptors left: {left}"
            time.sleep(0.05)
    finally:
        refreeze()


@pytest.fixture
def sample(request: pytest.FixtureRequest) -> Callable[[Sequence[T]], Sequence[T]]:
    """Return a function that picks the steps to try."""
    if request.config.getoption("--long"):
        return lambda steps: steps
    return lambda steps: steps[len(steps) // SAMPLE // 2 :: max(1, len(steps) // SAMPLE)]


Sample = Callable[[Sequence[Any]], Sequence[Any]]
Story = Callable[[Place], None]


def with_block(place: Place) -> None:
    with embed.run(**place.settings) as running:
        place.write(running.client_url)


def with_handle(place: Place) -> None:
    running = embed.start(**place.settings)
    try:
        place.write(running.client_url)
    finally:
        running.stop()


async def in_a_loop(place: Place) -> None:
    async with embed.Member(embed.config(**place.settings)):
        await asyncio.sleep(0)


@contextmanager
def tracing(at_line: Callable[[Line], object], *, here: bool) -> Iterator[None]:
    """Call a function before each line of `FILES`, in this thread or else in all new threads."""

    def trace(frame: FrameType, event: str, _: object) -> Any:
        code = frame.f_code
        if code.co_filename not in FILES:
            return None
        if event == "line":
            at_line(Line(code.co_filename, code.co_name, frame.f_lineno))
        return trace

    install = sys.settrace if here else threading.settrace
    install(trace)
    try:
        yield
    finally:
        install(None)


def lines(place: Place, story: Story, *, here: bool) -> list[Line]:
    found: dict[Line, None] = {}
    with tracing(found.setdefault, here=here):
        story(place)
    assert len(found) > (30 if here else 150)
    return list(found)


def once(point: Line, act: Callable[[], object]) -> Callable[[Line], None]:
    """Return a function for `tracing` that acts before a line runs for the first time."""
    left = [act]

    def at_line(line: Line) -> None:
        if line == point and left:
            left.pop()()

    return at_line


def throw(error: type[BaseException]) -> None:
    raise error


def interrupt_twice(calls: int) -> None:
    """Raise KeyboardInterrupt, and again when a function is entered for the ``calls``-th time.
    Python switches off a trace function that raises, so the second one comes from a profiler."""
    entered = count(1)

    def profile(frame: FrameType, event: str, _: object) -> None:
        # An exception at the entry of `stop`, or when `run` is resumed, prevents the whole call.
        code = frame.f_code
        is_ours = code.co_filename == blocking.__file__ and code.co_name not in ("run", "stop")
        if event == "call" and is_ours and next(entered) == calls:
            raise KeyboardInterrupt

    sys.setprofile(profile)
    raise KeyboardInterrupt


@pytest.mark.parametrize("story", [with_block, with_handle])
def test_ctrl_c_at_any_line_of_the_caller(place: Place, story: Story, sample: Sample) -> None:
    steps = [(line, calls) for calls in range(4) for line in lines(place, story, here=True)]
    for line, calls in sample([step for step in steps if not is_outside(step[0])]):
        # Some lines run only if the other thread is slow.
        with suppress(KeyboardInterrupt):
            try:
                with tracing(once(line, partial(interrupt_twice, calls)), here=True):
                    story(place)
            finally:
                sys.setprofile(None)
        place.check_free((line, calls))


def is_outside(line: Line) -> bool:
    """Whether this is a bare ``try``. It has no instructions, so a signal cannot arrive there, and
    only a trace function can raise an exception outside all enclosing ``try`` blocks."""
    return Path(line.file).read_text().splitlines()[line.number - 1].strip() == "try:"


@pytest.mark.parametrize("times", [1, 2])
def test_ctrl_c_at_any_line_of_the_member(place: Place, times: int, sample: Sample) -> None:
    """Real signals. The member's thread waits until the caller has received each of them."""
    received, finished = threading.Semaphore(0), threading.Event()
    is_inside = False

    def handle(*_: object) -> None:
        received.release()
        if is_inside:
            raise KeyboardInterrupt

    def press() -> None:
        for _ in range(times):
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
            assert received.acquire(timeout=PATIENCE)
            time.sleep(0.002)  # a signal during an interrupt's first steps is the other test's job
        finished.set()

    def story(place: Place) -> None:
        with embed.run(**place.settings):
            pass

    before = signal.signal(signal.SIGINT, handle)
    try:
        interrupted = 0
        for line in sample(lines(place, story, here=False)):
            finished.clear()
            with tracing(once(line, press), here=False):
                try:
                    try:
                        is_inside = True
                        story(place)
                    finally:
                        is_inside = False
                except KeyboardInterrupt:
                    interrupted += 1
                    assert finished.wait(PATIENCE)
            place.check_free(line)
        assert interrupted >= SAMPLE - 1
    finally:
        signal.signal(signal.SIGINT, before)


def test_an_error_at_any_line_of_a_start(place: Place, sample: Sample) -> None:
    steps = [
        line
        for line in lines(place, with_block, here=False)
        if line.file == member.__file__ and line.function in STARTING and not is_outside(line)
    ]
    for line in sample(steps):
        with pytest.raises(Planted), tracing(once(line, partial(throw, Planted)), here=False):
            with_block(place)
        place.check_free(line)


def after_turns(turns: int, act: Callable[[], object], times: int = 1) -> None:
    """Act in ``times`` consecutive turns of the event loop, after ``turns`` others."""
    if turns <= 0:
        act()
    if turns + times > 1:
        asyncio.get_running_loop().call_soon(after_turns, turns - 1, act, times)


def run_with(place: Place, line: Line, act: Callable[[asyncio.Task[Any]], object]) -> None:
    """Run a member on this thread's loop, and act on the program's task when it reaches a line."""
    tasks = []

    async def main() -> None:
        tasks.append(asyncio.current_task())
        await in_a_loop(place)

    def at_line() -> None:
        with suppress(RuntimeError):  # the loop has ended
            asyncio.get_running_loop()
            act(tasks[0])

    with tracing(once(line, at_line), here=True):
        asyncio.run(main())


def loop_lines(place: Place) -> list[Line]:
    return lines(place, lambda place: asyncio.run(in_a_loop(place)), here=True)


@pytest.mark.parametrize("times", [1, 1000])
def test_a_cancellation_at_any_line(place: Place, times: int, sample: Sample) -> None:
    for line in sample(loop_lines(place)):
        with suppress(asyncio.CancelledError):
            run_with(place, line, lambda task: after_turns(0, task.cancel, times))
        place.check_free(line)


def test_a_loop_that_shuts_down_after_any_line(place: Place, sample: Sample) -> None:
    """This is what a second Ctrl-C does to `asyncio.run`."""
    for line in sample(loop_lines(place)):
        with suppress(KeyboardInterrupt):
            run_with(place, line, lambda _: after_turns(1, partial(throw, KeyboardInterrupt)))
        place.check_free(line)


@pytest.mark.parametrize("here", [True, False], ids=["caller", "member"])
def test_a_fork_at_any_line(place: Place, here: bool, sample: Sample) -> None:
    """Another thread forks, and its child outlives the member."""
    children: list[int] = []
    forking: list[threading.Thread] = []

    def fork() -> None:
        children.append(os.fork())
        if not children[-1]:
            time.sleep(PATIENCE)
            os._exit(0)

    def fork_aside() -> None:
        forking.append(threading.Thread(target=fork))
        forking[-1].start()
        forking[-1].join(0.2)  # at some lines, forks have to wait

    for line in sample(lines(place, with_block, here=here)):
        try:
            with tracing(once(line, fork_aside), here=here):
                with_block(place)
            while forking:
                forking.pop().join()
            assert [place.held_by(child) for child in children] in ([], [[]]), line
            place.check_free(line)
        finally:
            while children:
                os.kill(children[-1], signal.SIGKILL)
                os.waitpid(children.pop(), 0)
