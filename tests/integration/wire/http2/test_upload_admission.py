"""Tests for how large requests wait for memory before they are received."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from harness.async_grpc_client import GrpcChannel
from harness.async_runner import async_test
from kvorum._common.errors import MemoryBudgetExhausted, StalledCallEnded
from kvorum._wire.http2.core import frames
from kvorum._wire.http2.server.memory_budget import MemoryBudget
from kvorum._wire.http2.server.upload_admission import LONG_STALL_SECONDS, STALL_SECONDS
from tests.integration.wire.http2.connection_driver import InMemoryHttp2Client, encode_grpc_message
from tests.integration.wire.http2.sample_server import run_sample_server
from tests.integration.wire.http2.test_http_requests import (
    EchoHttpHandler,
    InMemoryHttp1Client,
    build_http_headers,
)
from tests.integration.wire.http2.test_memory_budget import MIB, MemoryBudgetHarness, pass_time

FRAME_BYTES = frames.DEFAULT_FRAME_SIZE
MESSAGE = encode_grpc_message(bytes(MIB - 5))
"""With the harness's budget, eight of these are admitted at a time, and two per connection."""


class Uploader:
    """A client that interleaves its requests frame by frame, and obeys the streams' windows."""

    def __init__(self, budget: MemoryBudget, count: int = 1, path: str = "/t.S/Hold") -> None:
        self.http = EchoHttpHandler()
        self.driver = InMemoryHttp2Client(budget=budget, http=self.http)
        self.sent: dict[int, int] = {}
        self.granted: dict[int, int] = {}
        self.errors: list[str] = []
        self.open_streams(count, path)

    def open_streams(self, count: int, path: str = "/t.S/Hold") -> None:
        driver = self.driver
        for _ in range(count):
            sid = 2 * len(self.sent) + 1
            self.sent[sid], self.granted[sid] = 0, frames.DEFAULT_WINDOW
            driver.send(
                build_http_headers(driver, sid, "POST", path, end=False)
                if path == "/keep"
                else driver.build_headers(sid, path)
            )

    def send_frames(self, max_offset: int = MIB) -> bool:
        """Send one frame of each request, up to this offset. Return whether any could be sent."""
        has_sent = False
        for sid, offset in self.sent.items():
            self.read()
            end = min(offset + FRAME_BYTES, self.granted[sid], max_offset)
            if end > offset:
                data = self.driver.build_data(sid, MESSAGE[offset:end], end=end == MIB)
                self.driver.conn.receive(data, self.driver.now)
                self.driver.conn.report_memory(0, end - offset)
                self.sent[sid], has_sent = end, True
        self.read()
        return has_sent

    def send_all(self, max_offset: int = MIB) -> Uploader:
        while self.send_frames(max_offset):
            pass
        return self

    def read(self) -> None:
        for call in self.driver.calls:
            call.reply(b"")
        for frame in self.driver.read_frames():
            if frame.kind == frames.WINDOW_UPDATE and frame.sid:
                self.granted[frame.sid] += int.from_bytes(frame.payload, "big")
            elif frame.kind == frames.PING:
                self.driver.conn.receive(
                    frames.encode_ping(frame.payload, ack=True), self.driver.now
                )
            elif error := dict(frame.fields).get("grpc-message"):
                self.errors.append(error)
                self.granted[frame.sid] = 0

    @property
    def admitted(self) -> int:
        self.read()
        return sum(granted >= MIB for granted in self.granted.values())


class InOrderUploader(Uploader):
    """A load balancer that sends nothing while the window of any request is closed."""

    def send_frames(self, max_offset: int = MIB) -> bool:
        self.read()
        is_blocked = any(self.granted[sid] == sent < MIB for sid, sent in self.sent.items())
        return not is_blocked and super().send_frames(max_offset)


def pass_time_answering_pings(
    harness: MemoryBudgetHarness, seconds: float, *uploaders: Uploader
) -> None:
    for _ in range(int(seconds) + 1):
        pass_time(harness, 0)
        for uploader in uploaders:
            uploader.read()


def fill_with_stalled_uploads(budget: MemoryBudget, connections: int = 4) -> list[Uploader]:
    return [Uploader(budget, 2).send_all(FRAME_BYTES) for _ in range(connections)]


@pytest.mark.parametrize(("connections", "calls"), [(1, 100), (100, 1)])
@pytest.mark.slow
@async_test
async def test_large_requests_that_exceed_the_budget_all_succeed(
    connections: int, calls: int
) -> None:
    async with run_sample_server() as sample:
        budget = sample.server.budget = MemoryBudget(64 * MIB)
        sample.methods["/t.S/Hold"].handler = lambda call, _: sample.server.loop.call_later(
            0.05, call.reply, b"done"
        )
        channels = [GrpcChannel("127.0.0.1", sample.port) for _ in range(connections)]
        replies = await asyncio.gather(
            *(channel.unary("/t.S/Hold", MESSAGE) for channel in channels for _ in range(calls))
        )
        assert set(replies) == {b"done"}
        assert (budget.refused, budget.evicted, budget.uploads.reserved) == (0, 0, 0)
        for channel in channels:
            await channel.close()


def test_length_prefix_reserves_nothing() -> None:
    budget = MemoryBudgetHarness().budget
    Uploader(budget, 100).send_all(5)
    assert budget.uploads.reserved == 0


def test_one_stalled_connection_does_not_delay_others() -> None:
    harness = MemoryBudgetHarness()
    stalled = Uploader(harness.budget, 100).send_all(FRAME_BYTES)
    assert stalled.admitted == 2
    assert len(Uploader(harness.budget, 3).send_all().driver.calls) == 3


def test_uploads_may_stall_while_nobody_waits() -> None:
    harness = MemoryBudgetHarness()
    uploaders = fill_with_stalled_uploads(harness.budget)
    pass_time(harness, 100)
    assert [len(uploader.send_all().driver.calls) for uploader in uploaders] == [2] * 4


def test_new_client_does_not_wait_for_every_stalled_connection() -> None:
    harness = MemoryBudgetHarness()
    stalled = fill_with_stalled_uploads(harness.budget, connections=50)
    harness.now = 1.0
    honest = Uploader(harness.budget).send_all()
    pass_time(harness, STALL_SECONDS - 2)
    assert not honest.admitted
    pass_time(harness, 0)
    assert len(honest.send_all().driver.calls) == 1
    assert len(stalled[0].send_all().driver.calls) == 2  # nobody has needed their memory


def test_small_upload_passes_newer_clients_that_only_trickle() -> None:
    harness = MemoryBudgetHarness()

    def start_upload(size: int) -> InMemoryHttp1Client:
        driver = InMemoryHttp1Client(budget=harness.budget)
        head = b"POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % size
        driver.send(head + bytes(70_000))
        return driver

    attackers = [start_upload(8 * MIB) for _ in range(10)]
    honest = start_upload(100_000)
    for _ in range(int(STALL_SECONDS) + 1):
        assert honest.conn.should_pause_reading
        attackers.append(start_upload(8 * MIB))
        for attacker in attackers[:2]:
            attacker.send(bytes(100_000))
        pass_time(harness, 0)
    assert honest.send(bytes(30_000)).endswith("POST /a? 100000")


def test_waiting_uploads_do_not_block_responses() -> None:
    harness = MemoryBudgetHarness()
    Uploader(harness.budget, 1000).send_all(frames.DEFAULT_WINDOW)
    assert harness.open_account("reader").can_buffer(MIB)


@async_test
async def test_stalled_uploads_are_ended_if_others_need_their_memory() -> None:
    harness = MemoryBudgetHarness()
    stalled = Uploader(harness.budget, 600).send_all(frames.DEFAULT_WINDOW)
    pass_time(harness, STALL_SECONDS)
    assert not stalled.send_all(0).errors
    harness.open_account("reader").wait_for_memory(20 * MIB, Mock())
    pass_time(harness, STALL_SECONDS)
    assert set(stalled.send_all(0).errors) == {StalledCallEnded.message}
    assert not stalled.driver.conn.closed


def test_slow_uploads_continue_while_others_wait() -> None:
    harness = MemoryBudgetHarness()
    uploaders = [Uploader(harness.budget, 2) for _ in range(5)]
    for _ in range(70):
        for uploader in uploaders:  # 32 KiB per second each
            uploader.send_frames()
        pass_time(harness, 0)
    assert [len(uploader.driver.calls) for uploader in uploaders] == [2] * 5


def test_clients_are_not_blamed_for_a_pause_of_the_server() -> None:
    harness = MemoryBudgetHarness()
    uploaders = fill_with_stalled_uploads(harness.budget, connections=5)
    harness.now = 10.0
    pass_time(harness, 1)
    assert not uploaders[-1].admitted


def test_abandoned_uploads_do_not_block_their_own_connection_forever() -> None:
    harness = MemoryBudgetHarness()
    uploader = Uploader(harness.budget, 3).send_all(FRAME_BYTES)
    pass_time(harness, LONG_STALL_SECONDS)
    assert uploader.admitted == 3


@pytest.mark.parametrize("end", ["reset", "disconnect"])
def test_ended_uploads_make_room(end: str) -> None:
    budget = MemoryBudgetHarness().budget
    first = fill_with_stalled_uploads(budget)[0].driver
    waiting = Uploader(budget).send_all()
    assert not waiting.admitted
    if end == "reset":
        first.send(frames.encode_rst_stream(1, 8))
    else:
        first.conn.account.close()
    assert waiting.admitted


def test_stream_reserves_each_large_message_only_until_it_is_delivered() -> None:
    budget = MemoryBudgetHarness().budget
    driver = InMemoryHttp2Client(budget=budget)
    driver.send(driver.build_headers(1, "/t.S/Stream"))
    data = MESSAGE * 2
    for offset in range(0, len(data), 10_000):
        driver.send(driver.build_data(1, data[offset : offset + 10_000]))
    assert driver.events == [f"message of {MIB - 5}"] * 2
    assert budget.uploads.reserved == 0
    assert driver.calls[0].recv_window <= driver.limits.request_window


def test_requests_whose_first_windows_do_not_fit_fail_without_their_connection() -> None:
    harness = MemoryBudgetHarness()
    budget = harness.budget
    uploader = Uploader(budget, 1000).send_all(frames.DEFAULT_WINDOW)
    assert set(uploader.errors) == {MemoryBudgetExhausted.message}
    assert len(uploader.errors) < 400
    assert (budget.evicted, uploader.admitted) == (0, 2)


def test_http_2_body_waits_for_its_turn() -> None:
    harness = MemoryBudgetHarness()
    fill_with_stalled_uploads(harness.budget)
    uploader = Uploader(harness.budget, path="/keep").send_all()
    assert uploader.sent == {1: frames.DEFAULT_WINDOW}
    pass_time(harness, STALL_SECONDS)
    assert [request.body for request in uploader.send_all().http.requests] == [MESSAGE]
    uploader.http.pending_writers[0].write_headers(200, [], 0)
    assert uploader.driver.conn.account.uploads.reserved == 0


def test_http_1_body_waits_for_its_turn() -> None:
    harness = MemoryBudgetHarness()
    stalled = fill_with_stalled_uploads(harness.budget)
    driver = InMemoryHttp1Client(budget=harness.budget)
    driver.send(b"POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % MIB + MESSAGE)
    assert driver.conn.should_pause_reading
    assert driver.advance_clock(1000) == ""
    stalled[0].driver.conn.account.close()
    assert not driver.conn.should_pause_reading
    assert driver.send(b"").endswith(f"POST /a? {MIB}")
    assert harness.budget.uploads.reserved == 6 * MIB


def test_complete_request_that_waits_long_loses_only_its_reservation() -> None:
    """For example, a request for a lock."""
    harness = MemoryBudgetHarness()
    size = MIB
    drivers = [InMemoryHttp1Client(budget=harness.budget) for _ in range(4)]
    for driver in drivers:
        head = b"POST /keep HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % size
        driver.send(head)
        driver.send(bytes(size))
    waiting = Uploader(harness.budget).send_all()
    assert not waiting.admitted
    pass_time(harness, STALL_SECONDS)
    assert (waiting.admitted, harness.budget.evicted) == (1, 0)


def test_members_do_not_wait_for_clients() -> None:
    budget = MemoryBudgetHarness().budget
    fill_with_stalled_uploads(budget)
    peer = InMemoryHttp1Client(budget=budget)
    peer.conn.account.is_peer = True
    request = b"POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % MIB + MESSAGE
    assert peer.send(request).endswith(f"POST /a? {MIB}")


def test_sender_that_cannot_reorder_is_blocked_only_once() -> None:
    harness = MemoryBudgetHarness()
    uploader = InOrderUploader(harness.budget, 5).send_all()
    assert not uploader.driver.calls
    pass_time_answering_pings(harness, 3, uploader)
    assert len(uploader.send_all().driver.calls) == 5
    uploader.open_streams(5)
    assert len(uploader.send_all().driver.calls) == 10


@pytest.mark.slow
def test_blocked_connections_take_turns_if_only_one_fits() -> None:
    harness = MemoryBudgetHarness()
    uploaders = [InOrderUploader(harness.budget, 25) for _ in range(5)]
    for _ in range(3 * int(LONG_STALL_SECONDS)):
        for uploader in uploaders * 5:
            uploader.send_frames()
        pass_time(harness, 0)
    assert [len(uploader.driver.calls) for uploader in uploaders] == [25] * 5
    assert harness.budget.peak < harness.budget.shares.soft_limit


@pytest.mark.slow
def test_connections_that_are_blocked_again_halfway_do_not_wait_for_each_other() -> None:
    harness = MemoryBudgetHarness()
    uploaders = [InOrderUploader(harness.budget, 12).send_all() for _ in range(3)]
    pass_time_answering_pings(harness, 3, *uploaders)
    for uploader in uploaders:
        uploader.send_all(MIB - 1).open_streams(10)
        uploader.send_all(MIB - 1)
    for _ in range(5):
        pass_time(harness, 1)
        finished = [len(uploader.send_all().driver.calls) for uploader in uploaders]
    assert finished == [22] * 3


def test_blocked_requests_that_can_never_fit_fail_without_their_connection() -> None:
    harness = MemoryBudgetHarness()
    uploader = InOrderUploader(harness.budget, 70).send_all()
    pass_time_answering_pings(harness, LONG_STALL_SECONDS - 1, uploader)
    assert uploader.admitted == 2
    pass_time(harness, 0)
    assert set(uploader.send_all().errors) == {MemoryBudgetExhausted.message}
    assert len(uploader.driver.calls) == 70 - len(uploader.errors) > 35
    assert harness.budget.evicted == 0


def test_pretending_to_be_blocked_neither_overbooks_memory_nor_delays_others() -> None:
    harness = MemoryBudgetHarness()
    attackers = [Uploader(harness.budget, 30).send_all(FRAME_BYTES) for _ in range(3)]
    pass_time_answering_pings(harness, 10, *attackers)
    assert [attacker.admitted for attacker in attackers] == [30, 2, 2]
    assert len(Uploader(harness.budget, 3).send_all().driver.calls) == 3


def test_client_that_pauses_gets_no_spare_memory() -> None:
    """That memory would be missing for the first windows of its further requests."""
    harness = MemoryBudgetHarness()
    uploader = Uploader(harness.budget, 30).send_all(frames.DEFAULT_WINDOW)
    pass_time(harness, 10)
    uploader.read()
    pass_time(harness, 0)
    assert uploader.admitted == 2


def test_connection_that_keeps_sending_gets_no_spare_memory() -> None:
    harness = MemoryBudgetHarness()
    uploader = Uploader(harness.budget, 5)
    for _ in range(10):
        uploader.send_frames()
        pass_time(harness, 0)
    assert uploader.admitted == 2


def test_blocked_connection_is_not_evicted_while_it_waits_for_its_turn() -> None:
    harness = MemoryBudgetHarness()
    first, second = (InOrderUploader(harness.budget, 30).send_all() for _ in range(2))
    pass_time_answering_pings(harness, STALL_SECONDS, first, second)
    first.send_all(MIB - 1)
    fill_with_stalled_uploads(harness.budget)  # so that others wait
    pass_time(harness, 0)
    assert not second.send_all().errors
