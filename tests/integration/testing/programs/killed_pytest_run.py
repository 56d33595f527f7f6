"""Sample user test that kills pytest with SIGKILL.

One member is paused at the time, so it cannot notice that pytest has exited.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # `lazy_imports.py` counts the imported modules in the same process
    from kvorum.testing import Cluster


def test_pytest_is_killed_while_member_is_paused(kvorum_cluster: Cluster) -> None:
    first = kvorum_cluster.members[0]
    # The child process outlives pytest and keeps the inherited sockets open.
    if not (child_pid := os.fork()):
        signal.pause()
    first.pause()
    member_pids = [member._require_process().pid for member in kvorum_cluster.members]
    pids = [child_pid, first._fork_server._process.pid, *member_pids]
    Path("pids").write_text(" ".join(map(str, pids)))
    os.kill(os.getpid(), signal.SIGKILL)
