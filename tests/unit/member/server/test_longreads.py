"""Ranges that go on while others write."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from kvorum.common import errors
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import ANONYMOUS, LeaseID, MemberID
from kvorum.member.backend import Backend
from kvorum.member.mvcc.reading import Moment
from kvorum.member.mvcc.store import Store
from kvorum.member.server.kv import longreads, ranges
from kvorum.member.server.kv.header import HeaderWriter
from kvorum.member.server.kv.longreads import LongReads
from kvorum.member.server.kv.ranges import Walk, execute_range, is_long, walk
from tests.harness.compacting import carried_out

pytestmark = pytest.mark.interpreted_only  # with bounds of its own

NO_LEASE = LeaseID(0)
KEYS = 40


class FakeCall:
    """An RPC that may be given up. ``conn`` is its connection."""

    principal = ANONYMOUS

    def __init__(self, conn: object = None) -> None:
        self.conn = self if conn is None else conn
        self.done = False
        self.message = b""
        self.error = ""
        self.ended = asyncio.Event()

    def reply(self, message: bytes) -> None:
        self.message = message
        self.done = True
        self.ended.set()

    def fail(self, code: int, message: str) -> None:
        del code
        self.error = message
        self.done = True
        self.ended.set()


class Site:
    """A store with keys that were put twice, and long reads of it, three keys at a time."""

    def __init__(self, folder: Path) -> None:
        self.loop = asyncio.get_running_loop()
        self.store = Store(Backend(folder / "kvorum.mdb", loop=self.loop))
        for number in range(2 * KEYS):
            self.store.put(b"%03d" % (number % KEYS), b"%d" % number, NO_LEASE)
        self.header = HeaderWriter(1, MemberID(2))
        self.reads = LongReads(self.store, self.header, self.loop)

    def expected(self, request: pb.RangeRequest) -> bytes:
        body, revision = execute_range(self.store, request)
        return self.header.field(revision) + body

    def ask(self, request: pb.RangeRequest, call: FakeCall) -> None:
        store = self.store

        def begin(moment: Moment) -> Walk:
            moment = store.moment(request.revision) if request.revision else moment
            return walk(moment, request, store.backend.load_revisions, store.largest)

        self.reads.answer(call, begin)

    async def begin(self, request: pb.RangeRequest) -> FakeCall:
        """A read that has looked at a part of the keys."""
        call = FakeCall()
        self.ask(request, call)
        for _ in range(4):
            await asyncio.sleep(0)
        assert self.store.reads
        assert not call.done
        return call

    def overwrite(self) -> None:
        """Change, delete and add keys."""
        for number in range(KEYS):
            self.store.put(b"%03d" % number, b"changed", NO_LEASE)
        write = self.store.write()
        write.delete_range(b"01", b"03")
        write.put(b"0055", b"new", NO_LEASE)
        write.end()


def on_a_site(story: Callable[[Site], Awaitable[None]], folder: Path) -> None:
    async def run() -> None:
        site = Site(folder)
        await story(site)
        assert not site.store.reads
        site.store.backend.close()

    asyncio.run(run())


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ranges, "MANY", 3)
    monkeypatch.setattr(longreads, "SLICE_SECONDS", 0.0)


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"limit": 12},
        {"revision": 60},
        {"revision": 60, "count_only": True},
        {"keys_only": True, "sort_order": 2},
        {"sort_order": 2, "sort_target": pb.RangeRequest.VALUE, "limit": 15},
        {"min_create_revision": 20, "sort_target": pb.RangeRequest.MOD},
    ],
)
def test_a_long_read_sees_one_revision(tmp_path: Path, fields: dict[str, Any]) -> None:
    """Though keys are changed, deleted and compacted while it goes on."""

    async def story(site: Site) -> None:
        request = pb.RangeRequest(key=b"0", range_end=b"\0", **fields)
        assert is_long(site.store, request)
        expected = site.expected(request)
        call = await site.begin(request)
        site.overwrite()
        compaction = site.store.compact(site.store.rev)
        await asyncio.gather(call.ended.wait(), carried_out(compaction, sleep=0))
        assert call.message == expected
        assert compaction.deleted > KEYS

    on_a_site(story, tmp_path)


def test_a_compaction_waits_for_no_later_read(tmp_path: Path) -> None:
    async def story(site: Site) -> None:
        compaction = site.store.compact(site.store.rev)
        request = pb.RangeRequest(key=b"0", range_end=b"\0")
        expected = site.expected(request)
        call = await site.begin(request)
        await compaction.run_index()
        while not compaction.delete_step():
            pass
        site.store.reads.add(call)  # a read without an end
        await carried_out(compaction, sleep=0)
        site.store.reads.remove(call)
        await call.ended.wait()
        assert call.message == expected

    on_a_site(story, tmp_path)


def test_a_read_begins_again_when_the_store_is_replaced(tmp_path: Path) -> None:
    async def story(site: Site) -> None:
        request = pb.RangeRequest(key=b"0", range_end=b"\0")
        call = await site.begin(request)
        site.overwrite()
        site.store.restore()
        expected = site.expected(request)
        await call.ended.wait()
        assert call.message == expected

    on_a_site(story, tmp_path)


def test_a_revision_that_is_not_there(tmp_path: Path) -> None:
    async def story(site: Site) -> None:
        call = FakeCall()
        site.ask(pb.RangeRequest(key=b"0", range_end=b"\0", revision=site.store.rev + 1), call)
        await call.ended.wait()
        assert call.error == errors.FutureRev.message

    on_a_site(story, tmp_path)


def test_clients_take_turns(tmp_path: Path) -> None:
    """However many answers one of them wants."""

    async def story(site: Site) -> None:
        request = pb.RangeRequest(key=b"0", range_end=b"\0")
        greedy, modest = object(), object()
        first = [FakeCall(greedy) for _ in range(20)]
        for call in first:
            site.ask(request, call)
        last = FakeCall(modest)
        site.ask(request, last)
        await last.ended.wait()
        assert sum(call.done for call in first) <= 2
        await asyncio.gather(*(call.ended.wait() for call in first))
        assert {call.message for call in first} == {last.message}

    on_a_site(story, tmp_path)


def test_what_is_quick_is_not_cut_up(tmp_path: Path) -> None:
    async def story(site: Site) -> None:
        for fields in (
            {"key": b"0"},
            {"key": b"000", "range_end": b"003"},
            {"key": b"0", "range_end": b"\0", "limit": 3},
            {"key": b"0", "range_end": b"\0", "limit": 1, "sort_order": 2},
            {"key": b"0", "range_end": b"\0", "count_only": True},
        ):
            assert not is_long(site.store, pb.RangeRequest(**fields)), fields  # type: ignore[arg-type]

    on_a_site(story, tmp_path)


def test_an_answer_that_nobody_could_take_is_refused_before_it_is_complete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(longreads, "MAX_SIZE", 100)

    async def story(site: Site) -> None:
        call = FakeCall()
        site.ask(pb.RangeRequest(key=b"0", range_end=b"9"), call)
        await call.ended.wait()
        assert "larger than max" in call.error
        few = FakeCall()
        site.ask(pb.RangeRequest(key=b"0", range_end=b"9", limit=1), few)
        await few.ended.wait()
        assert few.message

    on_a_site(story, tmp_path)
