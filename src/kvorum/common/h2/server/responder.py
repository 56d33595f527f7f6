"""Run the HTTP handler for each request, and write its response to the ``ResponseWriter``."""

from __future__ import annotations

import asyncio
import re
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from typing import Final

from kvorum.common.errors import Report
from kvorum.common.h2.server.http import (
    HttpHandler,
    HttpRequest,
    HttpResponse,
    LaterResponse,
    ResponseWriter,
    not_found,
    refuse_size,
    text_response,
)
from kvorum.common.rounds import Rounds

_UNSAFE: Final = re.compile("[\r\n\0]|[^\0-\xff]")
_PAUSE_ABOVE: Final = 256 * 1024  # maximum bytes of a streamed body that may wait for the client
_TURN_SECONDS: Final = 0.002
"""Maximum time for plain HTTP in one turn of the event loop, although one request always runs. A
page such as /metrics takes this long on its own, and a few KB of pipelined requests can ask for
hundreds."""


class Responder:
    """Runs requests and sends their responses. ``report`` receives exceptions raised in the
    process. The client then gets status 500, or an incomplete response if some of it was already
    sent. ``refuse_size`` returns the response to requests whose body is too large."""

    def __init__(
        self,
        handler: HttpHandler | None,
        report: Report,
        refuse_size: Callable[[HttpRequest], HttpResponse] = refuse_size,
    ) -> None:
        self._handler = handler
        self._refuse_size = refuse_size
        self._report = report
        self._tasks: set[asyncio.Task[None]] = set()
        self._time_left = _TURN_SECONDS
        # Requests that wait for lack of time, and the order in which they run, in which clients
        # take turns.
        self._waiting: dict[ResponseWriter, HttpRequest] = {}
        self._order: Rounds[ResponseWriter] = Rounds()
        # Delayed responses that can now be sent.
        self._settled: deque[tuple[ResponseWriter, HttpRequest, LaterResponse]] = deque()

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

    def run(self, answer: ResponseWriter, request: HttpRequest) -> None:
        """Handle the request now, or in a later turn if there is no time left in this one."""
        if self._time_left <= 0:
            self._waiting[answer] = request
            self._order.put(request.peer, answer)
            answer.on_cancel = lambda: self._forget(answer)
            return
        if self._time_left == _TURN_SECONDS:
            asyncio.get_running_loop().call_soon(self._next_turn)
        # No time is left while the request runs. The end of an HTTP/1.1 response starts the
        # connection's next request, which must wait until this request's time is counted.
        # Otherwise, each of them would have a full turn: once, 145 of 400 pipelined requests were
        # handled in a single turn.
        left, self._time_left = self._time_left, 0.0
        began = time.perf_counter()
        self._run(answer, request)
        self._time_left = left - (time.perf_counter() - began)

    def _forget(self, answer: ResponseWriter) -> None:
        self._waiting.pop(answer, None)

    def _next_turn(self) -> None:
        self._time_left = _TURN_SECONDS
        while self._order and self._time_left > 0:
            answer = self._order.take()
            request = self._waiting.pop(answer, None)
            if request is not None:  # otherwise, it was cancelled
                answer.on_cancel = None
                self.run(answer, request)

    def _run(self, answer: ResponseWriter, request: HttpRequest) -> None:
        """Call the handler. A response that is ready is sent immediately. For an awaitable, a task
        waits for the response."""
        if self._handler is None:
            self._send(answer, request, not_found())
            return
        try:
            handle = self._refuse_size if request.too_large else self._handler
            result = handle(request)
        except Exception as error:
            self._failed(answer, request, error)
            return
        if isinstance(result, HttpResponse):
            self._send(answer, request, result)
        elif not isinstance(result, LaterResponse):
            self._spawn(answer, self._await(answer, request, result))
        elif result.settled:
            self._send_later(answer, request, result)
        else:
            result.on_settled = partial(self._settle, answer, request, result)
            result.on_broken_off = answer.abort
            answer.on_cancel = result.cancel

    def _settle(self, answer: ResponseWriter, request: HttpRequest, result: LaterResponse) -> None:
        """Schedule a delayed response, together with others of this turn of the event loop. It is
        not sent immediately, because the end of a response may start the connection's next request,
        and this method is called from within the work that has produced the response."""
        if not self._settled:
            asyncio.get_running_loop().call_soon(self._send_settled)
        self._settled.append((answer, request, result))

    def _send_settled(self) -> None:
        """Send delayed responses until the time of this turn is used up. Building a response can
        take a millisecond, and a thousand can be ready at the same time."""
        settled, self._settled = self._settled, deque()
        until = time.perf_counter() + _TURN_SECONDS
        while settled:
            answer, request, result = settled.popleft()
            answer.on_cancel = None
            try:
                self._send_later(answer, request, result)
            except Exception as error:  # the others must still be sent
                self._break_off(answer, request, error)
            if settled and time.perf_counter() >= until:
                # Otherwise, `_settle` has already scheduled the next turn.
                if not self._settled:
                    asyncio.get_running_loop().call_soon(self._send_settled)
                settled.extend(self._settled)
                self._settled = settled
                return

    def _send_later(
        self, answer: ResponseWriter, request: HttpRequest, result: LaterResponse
    ) -> None:
        try:
            response = result.make()
        except Exception as error:
            self._failed(answer, request, error)
        else:
            self._send(answer, request, response)

    def _spawn(self, answer: ResponseWriter, work: Awaitable[None]) -> None:
        task = asyncio.ensure_future(work)
        task.add_done_callback(_drop_traceback)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        answer.on_cancel = task.cancel  # type: ignore[assignment]

    def _failed(self, answer: ResponseWriter, request: HttpRequest, error: Exception) -> None:
        """Respond with status 500. This is possible only if no part of a response was sent."""
        self._report(f"{request.method} {request.path}", error)
        self._send(answer, request, text_response(500, "Internal Server Error"))

    async def _await(
        self, answer: ResponseWriter, request: HttpRequest, result: Awaitable[HttpResponse]
    ) -> None:
        try:
            response = await result
        except ConnectionError:
            answer.abort()  # the client has disconnected, which is not an error
            return
        except Exception as error:
            self._failed(answer, request, error)
            return
        answer.on_cancel = None
        self._send(answer, request, response)

    def _send(self, answer: ResponseWriter, request: HttpRequest, response: HttpResponse) -> None:
        """Send a response. If an exception is raised from here on, the response remains
        incomplete."""
        body = response.body
        # A line break in a header would start another header, or the body.
        if not _are_safe(tuple(response.headers)):
            self._failed(
                answer, request, ValueError(f"invalid characters in headers: {response.headers}")
            )
            return
        try:
            if isinstance(body, bytes):
                answer.begin(response.status, _with_date(response), len(body))
                answer.write(body)
                answer.end()
            elif isinstance(body, Iterator):
                self._spawn(answer, self._stream(answer, request, response, body))
            else:
                answer.begin(response.status, _with_date(response), None)
                body(answer)
        except Exception as error:
            self._break_off(answer, request, error)

    def _break_off(self, answer: ResponseWriter, request: HttpRequest, error: Exception) -> None:
        self._report(f"{request.method} {request.path}", error)
        answer.abort()

    async def _stream(
        self,
        answer: ResponseWriter,
        request: HttpRequest,
        response: HttpResponse,
        body: Iterator[bytes],
    ) -> None:
        """Send a body whose pieces are created as the client reads them."""
        answer.begin(response.status, _with_date(response), None)
        writable = asyncio.Event()
        answer.on_writable = writable.set
        burst = 0
        try:
            for chunk in body:
                answer.write(chunk)
                burst += len(chunk)
                if answer.backlog > _PAUSE_ABOVE:
                    writable.clear()
                    await writable.wait()
                elif burst > _PAUSE_ABOVE:
                    # Without a pause, the event loop could neither write any of this nor serve
                    # others.
                    burst = 0
                    await asyncio.sleep(0)
        except Exception as error:
            self._break_off(answer, request, error)
            return
        answer.end()


def _drop_traceback(task: asyncio.Task[None]) -> None:
    """A canceled task keeps its traceback, and through it the request, in a reference cycle."""
    if task.cancelled():
        with suppress(asyncio.CancelledError):
            task.result()  # which passes the exception on, and forgets it


@lru_cache(maxsize=256)
def _are_safe(headers: tuple[tuple[str, str], ...]) -> bool:
    """Whether the headers can be sent: they must not contain line breaks, NUL, or characters
    outside of latin-1. The result is cached, because most responses have the same headers."""
    return not any(_UNSAFE.search(name + value) for name, value in headers)


def _with_date(response: HttpResponse) -> list[tuple[str, str]]:
    return [*response.headers, _date(int(time.time()))]


@lru_cache(maxsize=1)
def _date(second: int) -> tuple[str, str]:
    # Imported with the first response, because this module imports many others, which would slow
    # down the start.
    from email.utils import formatdate

    return "date", formatdate(second, usegmt=True)
