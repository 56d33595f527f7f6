"""An exception, a cancellation or a fork between any two steps of a program: what it was taking,
had or was giving back is given back all the same, and nothing is left of it here."""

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
from kvorum import AsyncClient, Client
from kvorum.client.methods import LEASES
from kvorum.common.pb import etcdserverpb as pb
from kvorum.testing import Factory, Member
from tests.harness.plugin import refreeze
from tests.harness.portable import posix_only

TTL: Final = 2
PATIENCE: Final = 60
EACH: Final = 5
"""So many lines are between two forks, as each child takes its time. With 1, each line has one."""
SOURCE: Final = str(Path(kvorum.client.__file__).parent)
Line = tuple[str, int]

LOCKS: Final = count()
"""Each has a name of its own: one that was left behind is there until its time is up."""
KINDS: Final[dict[str, Callable[[Any, int], Any]]] = {
    "lease": lambda db, ttl: db.lease(ttl=ttl),
    "lock": lambda db, ttl: db.lock(f"lock/{next(LOCKS)}", ttl=ttl),
    "announce": lambda db, ttl: db.announce("service", "here", ttl=ttl),
    "mirror": lambda db, _: db.mirror(prefix="service"),
    "watch": lambda db, _: db.watch(prefix="service"),
    "leaders": lambda db, _: db.leaders("lock"),
}


class Planted(KeyboardInterrupt):
    """Raised on purpose, as by Ctrl-C."""


@pytest.fixture(scope="module")
def member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member() as made:
        yield made


@contextmanager
def tracing(at_line: Callable[[Line], object], files: str = SOURCE) -> Iterator[None]:
    """Call a function before each line of the client's that this thread runs; or of one of its
    files, which takes much less time."""

    thread = threading.get_ident()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        # Under gevent, the other threads are traced, too.
        if threading.get_ident() != thread or not frame.f_code.co_filename.startswith(files):
            return None
        if event == "line":
            at_line((frame.f_code.co_filename, frame.f_lineno))
        return trace

    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(None)
        thread = None  # suspended frames keep `trace`, and may be resumed during a later call


def blocking(member: Member, kind: str) -> None:
    with Client(member.endpoint) as db, KINDS[kind](db, TTL):
        pass


def in_a_loop(member: Member, kind: str) -> None:
    asyncio.run(held(member, kind))


async def held(member: Member, kind: str) -> None:
    async with AsyncClient(member.endpoint) as db, KINDS[kind](db, TTL):
        pass


Story = Callable[[Member, str], None]


def lines(member: Member, story: Story) -> dict[Line, str]:
    """Each line that stories of all kinds pass, with one of these."""
    found: dict[Line, str] = {}
    for _ in range(2):
        found.clear()  # what is done once in a process, such as imports, is not done again
        for kind in KINDS:
            with tracing(lambda line, kind=kind: found.setdefault(line, kind)):
                story(member, kind)
    return found


@contextmanager
def nothing_left(member: Member) -> Iterator[None]:
    """After the body, the server has no lease, and this process no new thread or file."""
    threads, files = threading.active_count(), len(os.listdir("/proc/self/fd"))
    reporting, sys.unraisablehook = sys.unraisablehook, lambda _: None  # it would keep objects
    try:
        yield
    finally:
        sys.unraisablehook = reporting
    end = time.monotonic() + PATIENCE
    with Client(member.endpoint) as db:
        while True:
            gc.collect()
            leases = db._transport.run(db._view.ask(LEASES, pb.LeaseLeasesRequest())).leases
            db._transport._close_idle()
            left = (
                len(leases),
                threading.active_count() - threads,
                len(os.listdir("/proc/self/fd")) - files,
            )
            if max(left) <= 0:
                return
            assert time.monotonic() < end, f"leases, threads, files: {left}"
            time.sleep(0.1)


def once(point: Line, act: Callable[[], object]) -> Callable[[Line], None]:
    """Does something before a line is run for the first time."""
    left = [act]

    def at_line(line: Line) -> None:
        if line == point and left:
            left.pop()()

    return at_line


def interrupt() -> None:
    raise Planted


@pytest.mark.slow
@pytest.mark.parametrize("story", [blocking, in_a_loop])
def test_an_interrupt_at_any_line(member: Member, story: Story) -> None:
    points = lines(member, story)
    assert len(points) > 500
    with nothing_left(member):
        for point, kind in points.items():
            with suppress(Planted), tracing(once(point, interrupt), point[0]):
                story(member, kind)


def test_a_watch_that_is_interrupted_and_read_on_loses_nothing(member: Member) -> None:
    with Client(member.endpoint) as db, db.watch("watched") as changes:
        points: dict[Line, None] = {}
        for _ in range(2):
            db.put("watched", "")
            with tracing(lambda line: points.setdefault(line)):
                changes.wait(PATIENCE)
        assert len(points) > 50
        for point in points:
            written = [db.put("watched", ""), db.put("watched", "")]
            with suppress(Planted), tracing(once(point, interrupt), point[0]):
                assert changes.wait(PATIENCE).revision == written[0]
            left = [revision for revision in written if revision > changes.revision]
            assert [changes.wait(PATIENCE).revision for _ in left] == left


class Hurried:
    """A coroutine whose task is cancelled at some of its steps, those where it has to wait."""

    def __init__(self, work: Coroutine[Any, Any, None], steps: range) -> None:
        self.work = work
        self.steps = steps
        self.taken = 0

    def __await__(self) -> Generator[Any, Any, None]:
        act: Callable[[Any], Any] = self.work.send
        value: Any = None
        task = asyncio.current_task()
        assert task is not None
        while True:
            try:
                awaited = act(value)
            except StopIteration:
                return
            if self.taken in self.steps:
                task.cancel()
            self.taken += 1
            try:
                value = yield awaited
                act = self.work.send
            except BaseException as error:
                act, value = self.work.throw, error


@pytest.mark.parametrize("how_often", [1, 2, 1000])
def test_a_cancellation_at_any_await(member: Member, how_often: int) -> None:
    async def hurry(kind: str) -> None:
        for first in count():
            hurried = Hurried(held(member, kind), range(first, first + how_often))
            with suppress(asyncio.CancelledError):
                await asyncio.create_task(_awaited(hurried))
            if hurried.taken <= first:
                return

    with nothing_left(member):
        for kind in KINDS:
            asyncio.run(hurry(kind))


async def _awaited(hurried: Hurried) -> None:
    await hurried


@contextmanager
def frozen() -> Iterator[None]:
    """Meanwhile, children look for garbage in what is new, and not in all of pytest."""
    gc.freeze()
    try:
        yield
    finally:
        refreeze()


def leave(_: Client) -> None:
    """As at the end of a child that was forked in a body."""
    sys.exit()


def work(db: Client) -> None:
    """As in a child that another thread has forked: nobody there goes on with what was begun."""
    db.put("child", "")
    with db.lease(ttl=TTL) as lease:
        assert lease.held
    os._exit(0)


TAKING_AND_GIVING_BACK: Final = ("background.py", "held.py", "holding.py", "keeping.py")


async def work_in_a_loop(endpoint: str, parents: AsyncClient) -> None:
    with suppress(RuntimeError):  # unless nobody had used it yet
        await parents.get("child")
    async with AsyncClient(endpoint) as db:
        await db.get("child")


@pytest.mark.slow
@posix_only("fork")
def test_a_fork_at_any_line_in_a_loop(member: Member) -> None:
    """Each child works with a loop of its own and ends as those of multiprocessing do; the parent
    has what it had. One that ends its copy of the loop breaks that of its parent, without us."""
    forked: dict[Line, int] = {}
    seen: set[Line] = set()

    async def story(kind: str) -> None:
        async with AsyncClient(member.endpoint) as db:

            def fork(line: Line) -> None:
                if line in seen or Path(line[0]).name not in TAKING_AND_GIVING_BACK:
                    return
                seen.add(line)
                if len(seen) % EACH != 0:
                    return
                child = os.fork()
                if child:
                    forked[line] = os.waitpid(child, 0)[1]
                    return
                sys.settrace(None)
                signal.alarm(PATIENCE)  # ends a child that waits for ever
                try:
                    asyncio.run(work_in_a_loop(member.endpoint, db))
                    gc.collect()
                    os._exit(0)
                finally:
                    os._exit(1)

            with tracing(fork):
                async with KINDS[kind](db, 10 * PATIENCE) as held:
                    await db.put("parent", "")
                    assert getattr(held, "held", True)

    with frozen(), nothing_left(member):
        for kind in KINDS:
            asyncio.run(story(kind))
    assert len(forked) > 200 // EACH
    assert not any(forked.values()), [line for line, status in forked.items() if status]


@pytest.mark.slow
@posix_only("fork")
def test_a_fork_at_any_line(member: Member) -> None:
    """The child ends, and the parent has what it had."""
    points = [item for item in lines(member, blocking).items() if "/blocking/" in item[0][0]]
    assert len(points) > 200
    hanging = []
    with frozen():
        for (point, kind), then in zip(points[::EACH], cycle((leave, work)), strict=False):
            with Client(member.endpoint) as db:
                if not _forked(db, kind, point, then):
                    hanging.append((point, kind, then))
    assert not hanging


def _forked(db: Client, kind: str, point: Line, then: Callable[[Client], None]) -> bool:
    """Whether the child has come to an end without an error."""
    children = []

    def fork() -> None:
        children.append(os.fork())
        if not children[0]:
            sys.settrace(None)
            signal.alarm(PATIENCE)  # ends a child that waits for ever
            then(db)

    try:
        with tracing(once(point, fork), point[0]), KINDS[kind](db, PATIENCE) as held:
            assert getattr(held, "held", True)
    except SystemExit:
        os._exit(0)
    finally:
        if 0 in children:
            os._exit(1)
    return not children or not os.waitpid(children[0], 0)[1]
