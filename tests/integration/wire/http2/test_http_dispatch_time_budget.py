"""Tests that HTTP requests use only a limited part of each event loop iteration.

The clock is simulated: each request takes one second, and each iteration has a budget of two
seconds.
"""

from __future__ import annotations

import asyncio
from math import inf
from types import SimpleNamespace
from typing import Any

import pytest

from harness.async_runner import async_test, poll_until
from kvorum._common import scheduler
from kvorum._common.request_error_log import log_request_error
from kvorum._common.scheduler import FairScheduler, Job
from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.http2.server import HttpRequest, HttpResponse, http_dispatcher
from kvorum._wire.http2.server.http1 import Http1Connection
from kvorum._wire.http2.server.http_dispatcher import HttpDispatcher
from kvorum._wire.http2.server.http_messages import DeferredHttpResponse, RemotePeerInfo
from tests.integration.wire.http2.connection_driver import InMemoryHttp2Client

pytestmark = pytest.mark.interpreted_only  # patches the clock and subclasses a compiled class

UNUSED_SCHEDULER: Any = None  # only deferred responses need one
GET_HEADERS = [(":method", "GET"), (":scheme", "http"), (":path", ""), (":authority", "x")]


class DispatcherHarness:
    """Creates connections that share a dispatcher. `handled_paths` lists the request paths in the
    order in which they were handled."""

    def __init__(self, version: str) -> None:
        self.version = version
        self.handled_paths: list[str] = []
        self.dispatcher = HttpDispatcher(self.handle_request, log_request_error, UNUSED_SCHEDULER)

    def handle_request(self, request: HttpRequest) -> HttpResponse:
        self.handled_paths.append(request.path)
        return HttpResponse()

    def send_requests(self, *paths: str) -> Http1Connection | InMemoryHttp2Client:
        """Open a connection and send requests for all paths in a single write."""
        if self.version == "1.1":
            conn = Http1Connection(
                self.dispatcher.dispatch,
                Limits(),
                lambda: None,
                0.0,
                remote=RemotePeerInfo(paths[0][:2]),
            )
            requests = [f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode() for path in paths]
            conn.receive(b"".join(requests), 0.0)
            return conn
        driver = InMemoryHttp2Client(http=self.dispatcher.dispatch)
        driver.conn.peer = paths[0][:2]
        flags = frames.END_HEADERS | frames.END_STREAM
        header_frames = [
            frames.encode_frame(
                frames.HEADERS,
                flags,
                2 * index + 1,
                driver.encode_header_block(path, base_headers=GET_HEADERS),
            )
            for index, path in enumerate(paths)
        ]
        driver.conn.receive(b"".join(header_frames), 0.0)
        return driver


@pytest.fixture(params=["1.1", "2"])
def harness(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> DispatcherHarness:
    harness = DispatcherHarness(request.param)
    clock = SimpleNamespace(
        perf_counter=lambda: float(len(harness.handled_paths)), time=lambda: 0.0
    )
    monkeypatch.setattr(http_dispatcher, "time", clock)
    monkeypatch.setattr(http_dispatcher, "_TIME_SLICE_SECONDS", 2.0)
    harness.dispatcher = HttpDispatcher(harness.handle_request, log_request_error, UNUSED_SCHEDULER)
    return harness


@async_test
async def test_slow_requests_are_handled_in_order_over_several_iterations(
    harness: DispatcherHarness,
) -> None:
    paths = [f"/a{number}" for number in range(20)]
    harness.send_requests(*paths)
    harness.send_requests("/b")
    counts = [len(harness.handled_paths)]
    while len(harness.handled_paths) < 21:
        await asyncio.sleep(0)
        counts.append(len(harness.handled_paths))
    assert counts == [*range(2, 21, 2), 21]
    assert [path for path in harness.handled_paths if path != "/b"] == paths
    assert harness.handled_paths.index("/b") <= 4, "/b must not wait for all other requests"
    await asyncio.sleep(0)
    harness.send_requests("/c")
    assert harness.handled_paths[-1] == "/c", "an idle dispatcher must not delay requests"


@async_test
async def test_requests_canceled_while_queued_are_not_handled(harness: DispatcherHarness) -> None:
    canceled = harness.send_requests("/a0", "/a1", "/a2", "/a3")
    harness.send_requests("/b")
    conn = canceled if isinstance(canceled, Http1Connection) else canceled.conn
    conn.on_connection_lost()
    for _ in range(5):
        await asyncio.sleep(0)
    assert harness.handled_paths == ["/a0", "/a1", "/b"]


class ManualDeferredResponse(DeferredHttpResponse):
    """A deferred response that the test completes by hand. Cancellations are recorded in
    `canceled`."""

    def __init__(self, canceled: list[DeferredHttpResponse]) -> None:
        super().__init__()
        self.canceled = canceled
        self.response: HttpResponse | None = None

    def set_response(self, response: HttpResponse | None) -> None:
        """Mark the response as ready. If `response` is None, building it later raises an error."""
        self.response = response
        self.mark_ready()

    def _create_response(self) -> HttpResponse:
        if self.response is None:
            raise KeyError("no response")
        return self.response

    def cancel(self) -> None:
        self.canceled.append(self)


class DeferredResponseHarness:
    """Creates connections whose requests all get deferred responses."""

    def __init__(self) -> None:
        self.responses: list[ManualDeferredResponse] = []
        self.canceled: list[DeferredHttpResponse] = []
        self.failures: list[BaseException] = []
        self.dispatcher = HttpDispatcher(
            self.handle_request,
            lambda _, error: self.failures.append(error),
            FairScheduler(asyncio.get_running_loop()),
        )
        self.dispatcher._time_left = inf  # never postpone requests, even on a busy machine

    def send_two_requests(self) -> Http1Connection:
        """Open a connection and send two pipelined requests."""
        conn = Http1Connection(self.dispatcher.dispatch, Limits(), lambda: None, 0.0)
        conn.receive(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 2, 0.0)
        return conn

    def handle_request(self, request: HttpRequest) -> DeferredHttpResponse:
        deferred = ManualDeferredResponse(self.canceled)
        deferred.add_headers([("x", "common")])
        self.responses.append(deferred)
        return deferred


@async_test
async def test_completing_deferred_response_does_not_run_next_request_inline() -> None:
    harness = DeferredResponseHarness()
    conn = harness.send_two_requests()
    harness.responses[0].set_response(HttpResponse(200, b"first"))
    assert (len(harness.responses), conn.take_output()) == (1, b"")
    await asyncio.sleep(0)
    sent = conn.take_output()
    assert sent.endswith(b"first")
    assert b"x: common\r\n" in sent
    assert len(harness.responses) == 2
    conn.on_connection_lost()
    assert harness.canceled == harness.responses[1:]


@pytest.mark.parametrize(
    ("bad_response", "error_type"),
    [(None, KeyError), (HttpResponse(200, b"", [("x", "\u20ac")]), ValueError)],
)
@async_test
async def test_failed_deferred_response_does_not_block_others(
    bad_response: HttpResponse | None, error_type: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    # Disable the time limit, so that a busy machine does not affect the result.
    monkeypatch.setattr(scheduler, "TIME_SLICE_SECONDS", inf)
    harness = DeferredResponseHarness()
    first_conn, second_conn = harness.send_two_requests(), harness.send_two_requests()
    harness.responses[0].set_response(bad_response)
    harness.responses[1].set_response(HttpResponse(200, b"good"))
    await asyncio.sleep(0)
    assert first_conn.take_output().startswith(b"HTTP/1.1 500 ")
    assert [type(error) for error in harness.failures] == [error_type]
    assert second_conn.take_output().endswith(b"good")


@async_test
async def test_each_deferred_response_has_its_own_turn_among_long_jobs() -> None:
    harness = DeferredResponseHarness()
    conns, steps = [harness.send_two_requests() for _ in range(10)], []
    for deferred in harness.responses[:]:
        deferred.set_response(HttpResponse(200, b"done"))
    job = Job(lambda: steps.append(len(harness.responses)), harness.failures.append)
    harness.dispatcher._jobs.add("another client", job)
    await poll_until(lambda: bool(steps))
    assert steps == [2 * len(conns)]  # each response has started the next request


@async_test
async def test_slow_deferred_responses_are_sent_over_several_iterations(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Building a response takes one simulated second, and each event loop iteration has a budget of
    two seconds."""
    sent: list[int] = []
    monkeypatch.setattr(scheduler, "perf_counter", lambda: float(len(sent)))
    monkeypatch.setattr(scheduler, "TIME_SLICE_SECONDS", 2.0)
    build_response = ManualDeferredResponse.build

    def count_and_build_response(deferred: ManualDeferredResponse) -> HttpResponse:
        sent.append(1)
        return build_response(deferred)

    monkeypatch.setattr(ManualDeferredResponse, "build", count_and_build_response)
    harness = DeferredResponseHarness()
    conns = [harness.send_two_requests() for _ in range(7)]
    for number, deferred in enumerate(harness.responses[:]):
        deferred.set_response(HttpResponse(200, b"%d" % number))
    counts = []
    while len(sent) < 7:
        await asyncio.sleep(0)
        counts.append(len(sent))
    assert counts == [2, 4, 6, 7]
    assert [conn.take_output()[-1:] for conn in conns] == [b"%d" % number for number in range(7)]
