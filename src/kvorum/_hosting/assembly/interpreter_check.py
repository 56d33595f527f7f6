"""Detects ``python -O``, gevent and eventlet, under which a member cannot run."""

from __future__ import annotations

import sys

from kvorum._member.server.errors import StartError


def check_interpreter() -> None:
    """Raise StartError if a member cannot run safely in this process."""
    if sys.flags.optimize:
        raise StartError(
            "a member will not run under python -O, which removes the assertions that protect the "
            "data: start Python without -O and PYTHONOPTIMIZE"
        )
    _reject_green_threads()


def _reject_green_threads() -> None:
    """Raise StartError if the standard library is monkey-patched. The member's threads would be
    greenlets, and its event loop would never let them run."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_anything_patched():
        library = "gevent"
    elif eventlet is not None and eventlet.already_patched:
        library = "eventlet"
    else:
        return
    raise StartError(
        f"cannot embed a member in a program that {library} has monkey-patched, because the member "
        "needs real threads: run `kvorum` as a separate process, and connect to it with a client"
    )
