"""A user's tests that end in the worst way, with a member that cannot notice it."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from kvorum.testing import Cluster


def test_pytest_is_killed_while_member_is_paused(kvorum_cluster: Cluster) -> None:
    first = kvorum_cluster.members[0]
    if not (child_pid := os.fork()):  # what a test forked goes on, with copies of all our sockets
        signal.pause()
    first.pause()
    member_pids = [member._require_process().pid for member in kvorum_cluster.members]
    pids = [child_pid, first._fork_server._process.pid, *member_pids]
    Path("pids").write_text(" ".join(map(str, pids)))
    os.kill(os.getpid(), signal.SIGKILL)
