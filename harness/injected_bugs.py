"""Runs Kvorum with a deliberately injected bug, to show that ``make conformance`` and ``make
kubernetes`` can detect it.

Set ``KVORUM_NO_EXTENSIONS=1``, and run ``python -m harness.injected_bugs BUG [FLAGS]``.
"""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import Any, Final

from kvorum.entry_points import kvorum

BUG_INTERVAL: Final = 50
"""A bug affects every Nth revision or log entry, where N is this value."""


def _inject_stale_reads() -> None:
    """Serve linearizable reads from local state, without asking the leader."""
    from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue

    assert LinearizableReadQueue.read
    LinearizableReadQueue.read = lambda self, handler, request, caller: handler(request, caller)


def _inject_dropped_events() -> None:
    """Drop the events for some revisions instead of sending them to synced watchers."""
    from kvorum._member.mvcc.watch.hub import WatchHub

    notify = WatchHub._notify_synced

    def notify_some(self: WatchHub, changes: Any, last: Any) -> None:
        kept = [change for change in changes if int.from_bytes(change[0][:8]) % BUG_INTERVAL]
        notify(self, kept, last)

    WatchHub._notify_synced = notify_some


def _inject_unlogged_writes() -> None:
    """Replace some writes with empty entries in the WAL, while still applying and acknowledging
    them."""
    from kvorum._member.raft.types import Entry
    from kvorum._member.wal.log import WAL

    encode = WAL.encode

    def encode_some(self: WAL, hard_state: Any, entries: Any) -> Any:
        logged = [
            entry if entry.index % BUG_INTERVAL else Entry(entry.term, entry.index)
            for entry in entries
        ]
        return encode(self, hard_state, logged)

    WAL.encode = encode_some


BUGS: Final = {
    "stale-read": _inject_stale_reads,
    "dropped-event": _inject_dropped_events,
    "unlogged-write": _inject_unlogged_writes,
}


def write_buggy_server(path: Path, bug: str) -> Path:
    """Create an executable at ``path`` that runs Kvorum with one of `BUGS`, and return the path."""
    # Disable the compiled modules, because they cannot be patched.
    environment = ["KVORUM_NO_EXTENSIONS=1", f"PYTHONPATH={Path(__file__).parents[1]}"]
    command = ["/usr/bin/env", *environment, sys.executable, "-m", __name__, bug]
    path.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    path.chmod(0o755)
    return path


if __name__ == "__main__":
    BUGS[sys.argv.pop(1)]()
    sys.exit(kvorum())
