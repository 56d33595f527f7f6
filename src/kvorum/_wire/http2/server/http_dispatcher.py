"""Run the HTTP handler for each request, and write its response to the ``ResponseWriter``."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from typing import Final

from kvorum._common.errors import ErrorReporter
from kvorum._common.fair_queue import FairQueue
from kvorum._common.scheduler import FairScheduler, Job
from kvorum._wire.http2.server.http_messages import (
    DeferredHttpResponse,
    HttpHandler,
    HttpRequest,
    HttpResponse,
    ResponseWriter,
    not_found_response,
    text_response,
    too_large_response,
)

_UNSAFE_HEADER_CHARS: Final = re.compile("[\r\n\0]|[^\0-\xff]")
# Maximum bytes of a streamed body that may wait for the client.
_HIGH_WATER_BYTES: Final = 256 * 1024
_TIME_SLICE_SECONDS: Final = 0.002
"""Maximum time for non-gRPC HTTP in one event loop iteration, although one request always runs. A
page such as /metrics takes this long on its own, and a few KB of pipelined requests can ask for
hundreds."""


class HttpDispatcher:
    """Runs requests and sends their responses. ``report`` receives any exceptions that this raises.
    The client then gets status 500, or an incomplete response if some of it was already sent.
    ``too_large_handler`` returns the response to requests whose body is too large."""

    def __init__(
        self,
        handler: HttpHandler | None,
        report: ErrorReporter,
        jobs: FairScheduler,
        too_large_handler: Callable[[HttpRequest], HttpResponse] = too_large_response,
    ) -> None:
        self._handler = handler
        self._too_large_handler = too_large_handler
        self._report = report
        self._jobs = jobs
        self._tasks: set[asyncio.Task[None]] = set()
        self._time_left = _TIME_SLICE_SECONDS
        # Requests that wait because the time slice is used up, and their queue, which is round
        # robin by client.
        self._waiting: dict[ResponseWriter, HttpRequest] = {}
        self._queue: FairQueue[ResponseWriter] = FairQueue()

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

    def dispatch(self, writer: ResponseWriter, request: HttpRequest) -> None:
        """Handle the request now, or in a later iteration if there is no time left in this one."""
        if self._time_left <= 0:
            self._waiting[writer] = request
            self._queue.put(request.peer, writer)
            writer.on_cancel = lambda: self._remove_waiting_request(writer)
            return
        if self._time_left == _TIME_SLICE_SECONDS:
            asyncio.get_running_loop().call_soon(self._run_waiting_requests)
        # No time is left while the request runs. The end of an HTTP/1.1 response starts the
        # connection's next request, which must wait until this request's time is counted.
        # Otherwise, each of them would have a full time slice: once, 145 of 400 pipelined requests
        # were handled in a single iteration.
        time_left, self._time_left = self._time_left, 0.0
        started_at = time.perf_counter()
        self._call_handler(writer, request)
        self._time_left = time_left - (time.perf_counter() - started_at)

    def _remove_waiting_request(self, writer: ResponseWriter) -> None:
        self._waiting.pop(writer, None)

    def _run_waiting_requests(self) -> None:
        self._time_left = _TIME_SLICE_SECONDS
        while self._queue and self._time_left > 0:
            writer = self._queue.pop()
            request = self._waiting.pop(writer, None)
            if request is not None:  # otherwise, it was canceled
                writer.on_cancel = None
                self.dispatch(writer, request)

    def _call_handler(self, writer: ResponseWriter, request: HttpRequest) -> None:
        """Call the handler. A response that is ready is sent immediately. For an awaitable, a task
        waits for the response."""
        if self._handler is None:
            self._send_response(writer, request, not_found_response())
            return
        try:
            handler = self._too_large_handler if request.oversized_body_bytes else self._handler
            result = handler(request)
        except Exception as error:
            self._send_internal_error(writer, request, error)
            return
        if isinstance(result, HttpResponse):
            self._send_response(writer, request, result)
        elif not isinstance(result, DeferredHttpResponse):
            self._spawn_task(writer, self._await_and_send(writer, request, result))
        elif result.is_ready:
            self._send_deferred_response(writer, request, result)
        else:
            result.on_ready = partial(self._queue_ready_response, writer, request, result)
            result.on_abort = writer.abort
            writer.on_cancel = result.cancel

    def _queue_ready_response(
        self, writer: ResponseWriter, request: HttpRequest, result: DeferredHttpResponse
    ) -> None:
        """Schedule a deferred response. Building it can take a millisecond, and a thousand can be
        ready at once. Besides, its end may start the connection's next request, and this method is
        called from within the work that has produced the response."""
        send = partial(self._send_deferred_response, writer, request, result)
        self._jobs.add(writer, Job(send, partial(self._abort_response, writer, request)))

    def _send_deferred_response(
        self, writer: ResponseWriter, request: HttpRequest, result: DeferredHttpResponse
    ) -> None:
        writer.on_cancel = None
        try:
            response = result.build()
        except Exception as error:
            self._send_internal_error(writer, request, error)
        else:
            self._send_response(writer, request, response)

    def _spawn_task(self, writer: ResponseWriter, work: Awaitable[None]) -> None:
        task = asyncio.ensure_future(work)
        task.add_done_callback(_drop_traceback)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        writer.on_cancel = task.cancel  # type: ignore[assignment]

    def _send_internal_error(
        self, writer: ResponseWriter, request: HttpRequest, error: Exception
    ) -> None:
        """Respond with status 500. This is possible only if no part of a response was sent."""
        self._report(f"{request.method} {request.path}", error)
        self._send_response(writer, request, text_response(500, "Internal Server Error"))

    async def _await_and_send(
        self, writer: ResponseWriter, request: HttpRequest, result: Awaitable[HttpResponse]
    ) -> None:
        try:
            response = await result
        except ConnectionError:
            writer.abort()  # the client has disconnected, which is not an error
            return
        except Exception as error:
            self._send_internal_error(writer, request, error)
            return
        writer.on_cancel = None
        self._send_response(writer, request, response)

    def _send_response(
        self, writer: ResponseWriter, request: HttpRequest, response: HttpResponse
    ) -> None:
        """Send a response. If an exception is raised from here on, the response remains
        incomplete."""
        body = response.body
        # A line break in a header would start another header, or the body.
        if not _are_headers_safe(tuple(response.headers)):
            self._send_internal_error(
                writer, request, ValueError(f"invalid characters in headers: {response.headers}")
            )
            return
        try:
            if isinstance(body, bytes):
                writer.write_headers(response.status, _headers_with_date(response), len(body))
                writer.write(body)
                writer.end()
            elif isinstance(body, Iterator):
                self._spawn_task(writer, self._stream_body(writer, request, response, body))
            else:
                writer.write_headers(response.status, _headers_with_date(response), None)
                body(writer)
        except Exception as error:
            self._abort_response(writer, request, error)

    def _abort_response(
        self, writer: ResponseWriter, request: HttpRequest, error: Exception
    ) -> None:
        self._report(f"{request.method} {request.path}", error)
        writer.abort()

    async def _stream_body(
        self,
        writer: ResponseWriter,
        request: HttpRequest,
        response: HttpResponse,
        body: Iterator[bytes],
    ) -> None:
        """Send a body whose pieces are created as the client reads them."""
        writer.write_headers(response.status, _headers_with_date(response), None)
        writable = asyncio.Event()
        writer.on_writable = writable.set
        burst = 0
        try:
            for chunk in body:
                writer.write(chunk)
                burst += len(chunk)
                if writer.backlog > _HIGH_WATER_BYTES:
                    writable.clear()
                    await writable.wait()
                elif burst > _HIGH_WATER_BYTES:
                    # Without a pause, the event loop could neither write any of this nor serve
                    # others.
                    burst = 0
                    await asyncio.sleep(0)
        except Exception as error:
            self._abort_response(writer, request, error)
            return
        writer.end()


def _drop_traceback(task: asyncio.Task[None]) -> None:
    """Free a canceled task's traceback, which would keep the request in a reference cycle."""
    if task.cancelled():
        with suppress(asyncio.CancelledError):
            task.result()  # raises the exception, and clears the task's reference to it


@lru_cache(maxsize=256)
def _are_headers_safe(headers: tuple[tuple[str, str], ...]) -> bool:
    """Whether the headers can be sent: they must not contain line breaks, NUL, or characters
    outside of latin-1. The result is cached, because most responses have the same headers."""
    return not any(_UNSAFE_HEADER_CHARS.search(name + value) for name, value in headers)


def _headers_with_date(response: HttpResponse) -> list[tuple[str, str]]:
    return [*response.headers, _format_date_header(int(time.time()))]


@lru_cache(maxsize=1)
def _format_date_header(second: int) -> tuple[str, str]:
    # Imported with the first response, because this module imports many others, which would slow
    # down the start.
    from email.utils import formatdate

    return "date", formatdate(second, usegmt=True)
