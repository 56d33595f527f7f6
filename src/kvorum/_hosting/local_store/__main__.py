"""Opens the directory, and runs its member until the last application has left."""

from __future__ import annotations

import os
import time
from functools import partial
from typing import Final, NoReturn

from kvorum._common.current_process import pause_gc_then_freeze
from kvorum._common.supervision import start_thread_with_restarts
from kvorum._hosting.attachment import reports
from kvorum._hosting.attachment.ipc import LocalOptions
from kvorum._hosting.daemon import process_setup
from kvorum._hosting.daemon.attached_app_processes import (
    AttachedAppProcesses,
    run_and_report_errors,
)
from kvorum._hosting.local_store.directory import StoreDirectory
from kvorum._member.ipc.exit_report import MemberExitReport

_DIRECTORY_POLL_SECONDS: Final = 0.2
"""Shorter than a start, so that this process never writes into a store that replaces its own."""


def _run_store(apps: AttachedAppProcesses[LocalOptions]) -> int:
    os.umask(0o077)
    directory = StoreDirectory(apps)
    start_thread_with_restarts("data-dir-monitor", _exit_when_deleted, directory, apps)
    apps.listen(directory.check_same_store)
    apps.report_activity(f"the store in {directory.path} is starting (see {directory.log_file})")
    process_setup.prepare_process()
    # Only now, because many applications may have started a process at once.
    with pause_gc_then_freeze():
        from kvorum._hosting.daemon.member_runner import run_member
        from kvorum._hosting.local_store.member import LocalLoop, LocalMember

    def on_exit(report: MemberExitReport) -> None:
        # The advice for damaged files is mostly about other members.
        error = "its files are damaged" if report.cause == "DAMAGED" else report.error
        text = f"the store in {directory.path} cannot run: {error} (see {directory.log_file})"
        apps.report(
            reports.Lost(directory.gone_message)
            if directory.is_deleted()
            else reports.Refused(text)
        )

    create_member = partial(LocalMember, directory=directory, apps=apps)
    return run_member(
        directory.build_config(), on_exit, create_member=create_member, create_loop=LocalLoop
    )


def _exit_when_deleted(
    directory: StoreDirectory, apps: AttachedAppProcesses[LocalOptions]
) -> NoReturn:
    while not directory.is_deleted():
        time.sleep(_DIRECTORY_POLL_SECONDS)
    apps.report(reports.Lost(directory.gone_message))
    os._exit(1)


if __name__ == "__main__":
    process_setup.configure_signals()
    os._exit(run_and_report_errors(AttachedAppProcesses(LocalOptions), _run_store))
