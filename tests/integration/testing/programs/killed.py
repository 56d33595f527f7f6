"""A user's tests that end in the worst way, with a member that cannot notice it."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from kvorum.testing import Cluster


def test_that_is_killed(kvorum_cluster: Cluster) -> None:
    first = kvorum_cluster.members[0]
    if not (fork := os.fork()):  # what a test forked goes on, with copies of all our sockets
        signal.pause()
    first.pause()
    lives = [member._running().pid for member in kvorum_cluster.members]
    pids = [fork, first._template._process.pid, *lives]
    Path("pids").write_text(" ".join(map(str, pids)))
    os.kill(os.getpid(), signal.SIGKILL)
