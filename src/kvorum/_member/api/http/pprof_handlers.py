"""Serve profiles below /debug/pprof/, with the same paths and format as Go programs.

As in etcd, anyone who can connect to the client port can read them, without authentication.
"""

from __future__ import annotations

import asyncio
import io
import sys
import threading
import traceback
from collections.abc import Callable
from typing import Final

from kvorum._common.redact import redact_arguments
from kvorum._member.api.http.handler_utils import TEXT_CONTENT_TYPE, parse_query
from kvorum._member.api.profiles.profile_data import Profile, StackFrame
from kvorum._wire.http2.server.http_messages import (
    HttpHandler,
    HttpRequest,
    HttpResponse,
    HttpResult,
    text_response,
)

DEFAULT_PROFILE_SECONDS: Final = 30
MAX_PROFILE_SECONDS: Final = 300
MAX_TASKS: Final = 1000
"""Maximum number of tasks whose stacks are listed. A member itself has about a dozen."""

_BUSY_MESSAGE: Final = "Could not enable CPU profiling: cpu profiling already in use"
_NO_TRACE_MESSAGE: Final = (
    "Python has no execution tracer. To see what uses CPU time, get /debug/pprof/profile"
)
_BINARY_CONTENT_TYPE: Final = ("Content-Type", "application/octet-stream")
_HTML_CONTENT_TYPE: Final = ("Content-Type", "text/html; charset=utf-8")
_INDEX_HTML: Final = """\
<!doctype html><html><meta charset="utf-8"><title>/debug/pprof/</title>
<h1>Profiles</h1>
<ul>
<li>For go tool pprof: <a href="profile">CPU time</a>, <a href="heap">memory by type</a>
<li><a href="goroutine">Stacks of all threads and tasks</a>
<li><a href="cmdline">Command line</a>
</ul></html>
"""


def build_pprof_routes() -> dict[str, HttpHandler]:
    """Return the handlers of one member by path."""
    profiles = _ProfileHandler()
    empty = Profile("contentions", "delay", "nanoseconds")
    handlers: dict[str, HttpHandler] = {
        "": lambda request: HttpResponse(200, _INDEX_HTML.encode(), [_HTML_CONTENT_TYPE]),
        "cmdline": lambda request: _make_text_response("\0".join(redact_arguments(sys.argv))),
        "symbol": lambda request: _make_text_response("num_symbols: 0\n"),  # profiles have names
        "trace": lambda request: text_response(501, _NO_TRACE_MESSAGE),
        "goroutine": lambda request: _make_text_response(_format_all_stacks()),
        "threadcreate": lambda request: _make_pprof_response(_build_thread_profile()),
        "profile": profiles.handle_cpu,
        "heap": profiles.handle_heap,
        "allocs": profiles.handle_heap,
        # These are also empty in etcd, which does not enable their recording.
        "block": lambda request: _make_pprof_response(empty),
        "mutex": lambda request: _make_pprof_response(empty),
    }
    return {
        "/debug/pprof": lambda request: HttpResponse(307, b"", [("Location", "/debug/pprof/")]),
        **{f"/debug/pprof/{name}": handler for name, handler in handlers.items()},
    }


class _ProfileHandler:
    """Creates profiles that take a while, in a thread and one at a time."""

    def __init__(self) -> None:
        self._busy = False

    def handle_cpu(self, request: HttpRequest) -> HttpResult:
        """Return a CPU profile of a number of seconds."""
        from kvorum._member.api.profiles.cpu import record_cpu_profile

        text = parse_query(request).get("seconds", [str(DEFAULT_PROFILE_SECONDS)])[0]
        if not (text.isascii() and text.isdecimal() and 0 < int(text) <= MAX_PROFILE_SECONDS):
            return text_response(400, f"seconds must be a number from 1 to {MAX_PROFILE_SECONDS}")
        return self._record_in_thread(lambda stop: record_cpu_profile(int(text), stop))

    def handle_heap(self, request: HttpRequest) -> HttpResult:
        """Return a profile of the current memory use."""
        from kvorum._member.api.profiles.heap import record_heap_profile

        return self._record_in_thread(lambda stop: record_heap_profile())

    async def _record_in_thread(self, record: Callable[[threading.Event], Profile]) -> HttpResponse:
        if self._busy:
            return text_response(500, _BUSY_MESSAGE)
        self._busy = True
        stop = threading.Event()
        try:
            return await asyncio.to_thread(lambda: _make_pprof_response(record(stop)))
        # The client may have disconnected, or the member is stopping, so nothing needs the profile
        # any more.
        finally:
            stop.set()
            self._busy = False


def _make_pprof_response(profile: Profile) -> HttpResponse:
    # Imported here, because few requests need these modules, and they would slow down the start.
    from kvorum._member.api.profiles.pprof import encode_pprof

    return HttpResponse(200, encode_pprof(profile), [_BINARY_CONTENT_TYPE])


def _make_text_response(text: str) -> HttpResponse:
    return HttpResponse(200, text.encode("utf-8", "replace"), [TEXT_CONTENT_TYPE])


def _build_thread_profile() -> Profile:
    profile = Profile("threadcreate", "threads", "count")
    for thread in threading.enumerate():
        profile.add((StackFrame(thread.name),), 1, 1)
    return profile


def _format_all_stacks() -> str:
    """Return the stacks of all threads and tasks."""
    out = io.StringIO()
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    for ident, frame in sys._current_frames().items():
        out.write(f"thread {names.get(ident, ident)}:\n")
        out.write("".join(traceback.format_stack(frame)))
    for task in list(asyncio.all_tasks())[:MAX_TASKS]:
        out.write(f"task {task.get_name()}:\n")
        task.print_stack(file=out)
    return out.getvalue()
