"""Read-write locks: who may be in together, who comes first, what a loss does."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from kvorum import AsyncClient, Busy, Client, Put
from kvorum.recipes import AsyncReadWriteLock, ReadWriteLock
from tests.harness.crowd import together, together_async
from tests.harness.loops import story
from tests.harness.member import Member
from tests.harness.wait import wait_for

TURNS = 4


class Room:
    """What the lock is for: it fails if a writer is not alone."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._inside: list[str] = []
        self.visits = 0

    @contextmanager
    def visited(self, kind: str) -> Iterator[None]:
        with self._mutex:
            self._inside.append(kind)
            self.visits += 1
            assert self._inside == ["write"] or "write" not in self._inside
        try:
            yield
        finally:
            with self._mutex:
                self._inside.remove(kind)


def test_a_writer_is_alone(store: Member, name: str) -> None:
    room = Room()

    def visit(db: Client, kind: str) -> list[int]:
        lock = ReadWriteLock(db, name)
        tokens = []
        for _ in range(TURNS):
            with (lock.write if kind == "write" else lock.read)() as place, room.visited(kind):
                assert place.held
                tokens.append(place.token)
        return tokens

    tokens = together(store.endpoint, visit, ["read", "write"] * 3)
    assert room.visits == TURNS * 6
    assert all(own == sorted(own) for own in tokens)
    assert len({token for own in tokens for token in own}) == TURNS * 6


def test_a_writer_is_alone_async(store: Member, name: str) -> None:
    room = Room()

    async def visit(db: AsyncClient, kind: str) -> None:
        lock = AsyncReadWriteLock(db, name)
        for _ in range(TURNS):
            async with (lock.write if kind == "write" else lock.read)():
                with room.visited(kind):
                    await db.get("anything")

    together_async(store.endpoint, visit, ["read", "write"] * 3)
    assert room.visits == TURNS * 6


def test_readers_are_in_together(store: Member, name: str) -> None:
    met = threading.Barrier(4, timeout=30)

    def read(db: Client, _: int) -> int:
        with ReadWriteLock(db, name).read():
            return met.wait()

    assert sorted(together(store.endpoint, read, range(4))) == [0, 1, 2, 3]


def test_who_came_first_is_first(db: Client, name: str) -> None:
    """A reader waits for the writer that waits for a reader."""
    lock = ReadWriteLock(db, name)
    order = []

    def enter(kind: str) -> None:
        with (lock.write if kind == "write" else lock.read)():
            order.append(kind)

    with ThreadPoolExecutor(2) as pool:
        with lock.read():
            writer = pool.submit(enter, "write")
            wait_for(lambda: db.count(prefix=f"{name}/write/") == 1, "writer in the line")
            with pytest.raises(Busy), lock.read(timeout=0):
                raise AssertionError
            reader = pool.submit(enter, "read")
            wait_for(lambda: db.count(prefix=f"{name}/read/") == 2, "reader in the line")
            assert order == []
        writer.result()
        reader.result()
    assert order == ["write", "read"]
    assert db.count(prefix=f"{name}/") == 0


def test_a_program_in_go_has_it(db: Client, name: str) -> None:
    """With a key as its recipe makes them, named after the time."""
    lock = ReadWriteLock(db, name)
    db.put(f"{name}/read/1766224800000000000", "")
    with pytest.raises(Busy), lock.write(timeout=0):
        raise AssertionError
    with lock.read(timeout=0):
        db.put(f"{name}/write/1766224800000000001", "")
        with pytest.raises(Busy), lock.read(timeout=0):
            raise AssertionError


def test_time_is_up(db: Client, name: str) -> None:
    lock = ReadWriteLock(db, name)
    with lock.write():
        with pytest.raises(Busy), lock.write(timeout=0.2):
            raise AssertionError
        assert db.count(prefix=f"{name}/") == 1
    with lock.write(timeout=0):
        pass


def test_a_late_writer_is_stopped(db: Client, name: str) -> None:
    """Somebody took its place away, as an end of its lease would do."""
    with ReadWriteLock(db, name).write() as place:
        assert db.commit(Put(f"{name}.data", "1", lease=place.lease), when=place.entry)
        db.delete(place.entry.key)
        assert not db.commit(Put(f"{name}.data", "2"), when=place.entry)
    assert db.get(f"{name}.data") is None


def test_a_place_in_the_line_is_lost(db: Client, name: str) -> None:
    """The writer lines up again."""
    lock = ReadWriteLock(db, name)

    def wait() -> bool:
        with lock.write() as place:
            return db.get(place.entry.key) == place.entry

    with ThreadPoolExecutor(1) as pool:
        with lock.read():
            writer = pool.submit(wait)
            wait_for(lambda: db.count(prefix=f"{name}/write/") == 1, "writer in the line")
            db.delete(prefix=f"{name}/write/")
        assert writer.result()


@story
async def test_cancelled_while_it_waits(store: Member, name: str) -> None:
    """It gives its place back, and others go on."""
    async with AsyncClient(store.endpoint) as db:
        lock = AsyncReadWriteLock(db, name)
        async with lock.write():
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.3), lock.read():
                    raise AssertionError
            assert await db.count(prefix=f"{name}/") == 1
