"""Takes a copy through its stages, and then runs its member like ``kvorum --config-file``."""

from __future__ import annotations

import os
import sys
import threading

from kvorum.commands.cli import process
from kvorum.commands.cli.start import start
from kvorum.commands.copies.addresses import peer_url_of
from kvorum.commands.copies.agreement import CopyStage
from kvorum.commands.copies.local import AlreadyRunning, ClusterLost, LocalCopy
from kvorum.commands.copies.program import Programs
from kvorum.commands.copies.steward import REMOVED, Steward
from kvorum.commands.copies.waiting import find_cluster, wait_for_majority, wait_for_seat
from kvorum.commands.up.decide import running_cluster
from kvorum.commands.up.errors import Trouble
from kvorum.member.ipc.lastwords import LastWords


def main() -> int:
    """Return the exit code. The programs start this process again, unless they are leaving."""
    process.take_signals()
    programs = Programs()
    try:
        return _live(LocalCopy(programs))
    except AlreadyRunning:
        programs.report("restart", "another process runs this copy's member")
        return 0
    except ClusterLost as loss:
        programs.report("lost", str(loss))
    except Trouble as trouble:
        programs.report("refused", str(trouble))
    except OSError as error:
        programs.report(
            "refused", f"{error.filename or programs.orders.data_dir}: {error.strerror}"
        )
    return 1


def _live(copy: LocalCopy) -> int:
    try:
        copy.configure(running_cluster(_take_seat(copy)))
        return _run(copy)
    except Exception:  # without its files, any step can fail in any way
        if not copy.is_deleted():
            raise
        copy.report_deletion()
        return 1


def _take_seat(copy: LocalCopy) -> str:
    """Return ``--initial-cluster`` once the copy has a member to run."""
    find_cluster(copy)
    if copy.state.charter is not None:
        from kvorum.commands.copies.founders import found_together

        found_together(copy, copy.state.charter)
    if copy.state.stage is CopyStage.MEMBER:
        if not copy.has_log():
            wait_for_majority(copy)
        if copy.has_log():
            return f"{copy.state.name}={peer_url_of(copy.address)}"  # the log has the others
    copy.enter(CopyStage.SPARE)
    cluster = wait_for_seat(copy)
    copy.enter(CopyStage.MEMBER)
    return cluster


def _run(copy: LocalCopy) -> int:
    steward = Steward(copy)
    copy.programs.is_needed = steward.is_needed
    threading.Thread(target=steward.run, name="steward", daemon=True).start()

    def report(words: LastWords) -> None:
        # A new member fails to start if the list of members has just changed. It then asks again.
        kind = "refused" if copy.has_log() else "failed"
        copy.programs.report(kind, f"the member stopped: {words.error} (see {copy.home.log})")

    code = start(["--config-file", copy.home.config], report)
    if code:
        return code
    copy.enter(CopyStage.SPARE)  # without a signal, only a removal stops the member
    copy.programs.report("restart", REMOVED)
    return 0


if __name__ == "__main__":
    code = main()
    sys.stderr.flush()
    os._exit(code)  # do not wait for greetings that are in flight
