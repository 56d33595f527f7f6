"""Notices when a quick test opens a socket or starts a process.

The result of such a test depends on how the kernel schedules both sides, so it does not belong in
`make test`. This uses Python's audit events (PEP 578), and cannot see what a C library does alone.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_ACTIONS: Final = {
    "socket.__new__": "opens a socket",
    "socket.sendmsg": "uses a socket",  # of a fork server that an earlier test has started
    "subprocess.Popen": "starts a process",
    "os.fork": "starts a process",
    "os.forkpty": "starts a process",
    "os.posix_spawn": "starts a process",
    "os.system": "starts a process",
}

_is_enabled = False
_problem = ""


@contextmanager
def record_uses(*, enabled: bool) -> Iterator[None]:
    """Watch one test, with its fixtures. Raising at once would not do: the code under test could
    catch the error."""
    global _is_enabled
    _is_enabled = enabled
    try:
        yield
    finally:
        _is_enabled = False


def take_problem() -> str:
    """Return the message for the first use since the last call, or "" if there was none."""
    global _problem
    problem, _problem = _problem, ""
    return problem


def _on_audit_event(event: str, _: tuple[object, ...]) -> None:
    global _problem
    if not _is_enabled or _problem or event not in _ACTIONS:
        return
    frame = sys._getframe(1)
    # Every event loop has a socket pair, which only connects the process to itself.
    if frame.f_back and frame.f_back.f_code.co_name == "socketpair":
        return
    while frame.f_back and frame.f_globals.get("__name__") in ("socket", "subprocess"):
        frame = frame.f_back
    _problem = (
        f"This quick test {_ACTIONS[event]}, at {frame.f_code.co_filename}:{frame.f_lineno}.\n"
        "Mark it with @pytest.mark.realtime. It then runs on every push, but not in `make test`.\n"
        "Only if `make test` needs it to show that the product works, add it to tests/smoke.txt."
    )


sys.addaudithook(_on_audit_event)
