"""Runs a member: starts it, waits for a signal or a fatal error, and stops it."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import uvloop

from kvorum._common import log
from kvorum._common.error_hooks import on_loop_exception
from kvorum._common.exit_codes import EXIT_FAILED, EXIT_LOG_LOST
from kvorum._common.supervision import BackgroundTasks, keep_running, run_with_restarts
from kvorum._hosting.assembly.exit_reporter import REFRESH_INTERVAL_SECONDS, MemberExitReporter
from kvorum._hosting.assembly.member import Member
from kvorum._hosting.daemon import managed_dir, process_setup
from kvorum._member.backend import DB_FILE_NAME, BackendError, DatabaseLockedError
from kvorum._member.config import ServerConfig
from kvorum._member.config.server_config import format_single_member_cluster
from kvorum._member.ipc.exit_report import MemberExitReport
from kvorum._member.server.errors import (
    BadInitialClusterError,
    DiscoveryError,
    LogLossError,
    MemberRemovedError,
    StartError,
)
from kvorum._member.server.repair.health import is_corruption_error
from kvorum._member.server.repair.startup.file_checks import enable_crash_report
from kvorum._member.wal.errors import WALError
from kvorum._wire.net.urls import join_urls

DEFAULT_PEER_URL: Final = "http://localhost:2380"
MAX_RESTARTS: Final = 10
RESTART_WINDOW_SECONDS: Final = 600.0
"""A member that has to replace a file more than `MAX_RESTARTS` times within this time exits,
because the repairs do not help."""

lg = log.get_logger()


class StartFailedError(Exception):
    """Raised when the member could not start. The exception's cause is the reason."""


class MemberDiedError(Exception):
    """Raised when a running member cannot continue. The exception's cause is the reason."""


def run_member(
    config: ServerConfig,
    on_error: Callable[[MemberExitReport], None],
    create_member: Callable[[ServerConfig], Member],
    create_loop: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop,
) -> int:
    """Run a member until a signal arrives, which then terminates the process. Otherwise, return
    one of the `exit_codes`. ``on_error`` is called with the reason for an error."""
    exit_reporter = MemberExitReporter(config)
    exit_reporter.withdraw_previous_report()

    def write_report(cause: BaseException) -> None:
        on_error(exit_reporter.report_exit(cause))

    with asyncio.Runner(loop_factory=create_loop) as runner:
        try:
            signum = runner.run(_serve_with_restarts(config, exit_reporter, create_member))
        except StartFailedError as failure:
            report = exit_reporter.report_exit(failure.__cause__ or failure)
            on_error(report)
            _log_failed_start(config, failure, report)
            return EXIT_LOG_LOST if isinstance(failure.__cause__, LogLossError) else EXIT_FAILED
        except MemberDiedError as error:
            _report_and_exit(error, write_report)
    return 0 if signum is None else process_setup.exit_by_signal(signum)


async def _serve_with_restarts(
    config: ServerConfig,
    exit_reporter: MemberExitReporter,
    create_member: Callable[[ServerConfig], Member],
) -> signal.Signals | None:
    """Run a member. Return the signal that stopped it, or None if it was removed from its cluster.

    If a file turns out to be corrupt, the member starts again, which replaces the file. It also
    starts again after a recovery. Raises StartFailedError, MemberDiedError.
    """
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(on_loop_exception)
    stop_signal: asyncio.Future[signal.Signals] | None = None
    restarts: deque[float] = deque(maxlen=MAX_RESTARTS)
    while True:
        start_task = asyncio.ensure_future(_start_member(partial(create_member, config)))
        # A repair can take long, and signals no longer terminate the process by themselves.
        if stop_signal is not None:
            await asyncio.wait((stop_signal, start_task), return_when=asyncio.FIRST_COMPLETED)
            if start_task.cancel():
                await asyncio.wait((start_task,))
                return stop_signal.result()
        member = await start_task
        if member is None:
            return None
        stop_signal = stop_signal or _watch_signals(loop, takes_backups=bool(config.backup_to))
        # This comes after the start, which reads the report of the previous run, because it empties
        # the file.
        enable_crash_report(Path(config.snap_dir) / DB_FILE_NAME)
        exit_reporter.reserve_disk_space(member.server.state.cluster)
        member.server.tasks.call_every(REFRESH_INTERVAL_SECONDS, exit_reporter.refresh_peer_list)
        process_setup.notify_init_daemon()
        fatal_task = asyncio.ensure_future(member.wait_fatal())
        tasks = BackgroundTasks(on_failure=keep_running)
        tasks.spawn(run_with_restarts(managed_dir.maintain_member_list, config, member))
        recovery_task = tasks.spawn(
            run_with_restarts(managed_dir.wait_for_recovery_request, config)
        )
        await asyncio.wait(
            (stop_signal, fatal_task, recovery_task), return_when=asyncio.FIRST_COMPLETED
        )
        tasks.cancel()
        if stop_signal.done():
            fatal_task.cancel()
            signum = stop_signal.result()
            lg.info("received signal; shutting down", signal=process_setup.SIGNAL_NAMES[signum])
            await _stop_member(member)
            return signum
        if fatal_task.cancel():
            await _stop_member(member)
            continue
        cause = fatal_task.exception() or fatal_task.result()
        if not isinstance(cause, MemberRemovedError):
            await member.step_down()
        if is_corruption_error(cause) and not _is_restart_loop(restarts, loop.time()):
            restarts.append(loop.time())
            lg.warn("starting again to replace a damaged file", error=str(cause))
        elif not isinstance(cause, MemberRemovedError):
            raise MemberDiedError from cause
        await _stop_member(member)
        if isinstance(cause, MemberRemovedError):
            return None


def _is_restart_loop(restarts: deque[float], now: float) -> bool:
    return len(restarts) == MAX_RESTARTS and now - restarts[0] < RESTART_WINDOW_SECONDS


async def _start_member(create_member: Callable[[], Member]) -> Member | None:
    """Start a member. Return None if it was removed from its cluster. Raises StartFailedError."""
    try:
        while not await _start_unless_recovering(member := create_member()):
            pass
    except MemberRemovedError:
        return None
    except Exception as error:
        raise StartFailedError from error
    # The index of the store stays in memory. For a million keys, each garbage collection would take
    # 83 ms to scan it.
    gc.freeze()
    return member


def create_default_member(
    config: ServerConfig,
    on_unsaved_changes: Callable[[str], object],
    create: Callable[[ServerConfig], Member] | None,
) -> Member:
    """Return the member for the ``kvorum`` command."""
    member = (create or Member)(config)
    member.on_unsaved_changes = on_unsaved_changes
    # Otherwise, the first dashboard user would have to wait for the sidecar, and events would be
    # logged late.
    member.starts_sidecar_eagerly |= config.ui != "off"
    return member


async def _start_unless_recovering(member: Member) -> bool:
    """Start a member, which waits for a majority. Return False if a recovery has interrupted it."""
    await managed_dir.prepare_start(member.config)
    start = asyncio.ensure_future(member.start())
    recovery = asyncio.ensure_future(
        run_with_restarts(managed_dir.wait_for_recovery_request, member.config)
    )
    try:
        await asyncio.wait((start, recovery), return_when=asyncio.FIRST_COMPLETED)
    finally:
        recovery.cancel()
        if start.cancel():
            await asyncio.wait((start,))
    if start.cancelled():
        return False
    # A recovery can lock the database before the next poll notices it.
    is_locked = isinstance(start.exception(), DatabaseLockedError)
    if is_locked and await managed_dir.wait_for_locked_database(member.config):
        return False
    start.result()
    return True


async def _stop_member(member: Member) -> None:
    """Stop the member. Raises MemberDiedError if not everything was written to disk."""
    try:
        await member.stop()
    except (WALError, BackendError) as error:
        raise MemberDiedError from error


def _watch_signals(
    loop: asyncio.AbstractEventLoop, *, takes_backups: bool
) -> asyncio.Future[signal.Signals]:
    """Return a future for the first signal that stops the member. A second one terminates the
    process immediately, except for a SIGTERM that would cut the final backup short: under systemd,
    the member of ``embed.join`` receives one directly, and another when its application leaves."""
    first_signal: asyncio.Future[signal.Signals] = loop.create_future()

    def on_signal(signum: signal.Signals) -> None:
        if first_signal.done():
            if takes_backups and signum == signal.SIGTERM:
                return
            process_setup.exit_by_signal(signum)
            # Only process 1 gets here, because signals do not terminate it.
            os._exit(0)
        first_signal.set_result(signum)

    for signum in process_setup.STOP_SIGNALS:
        loop.add_signal_handler(signum, on_signal, signum)
    return first_signal


def _log_failed_start(
    config: ServerConfig, failure: StartFailedError, report: MemberExitReport
) -> None:
    cause = failure.__cause__
    assert cause is not None
    fields: dict[str, object] = {"error": cause}
    if report.cause == "DISK_FULL":
        fields["error"] = f"the disk of {report.place} is full ({cause}). Free some space"
    elif not isinstance(cause, StartError | WALError | BackendError | OSError):
        fields["stacktrace"] = log.format_exception_stack(cause)
    if isinstance(cause, BadInitialClusterError):
        _log_initial_cluster_hints(config)
    if isinstance(cause, DiscoveryError):
        _log_discovery_token_hint(config, cause)
    with suppress(SystemExit):  # the caller chooses the exit code
        lg.fatal("failed to start", **fields)


def _log_initial_cluster_hints(config: ServerConfig) -> None:
    """Log the usual causes if --initial-cluster does not match the member."""
    default_cluster = format_single_member_cluster(config.name, config.initial_advertise_peer_urls)
    if config.initial_cluster == default_cluster:
        lg.warn("forgot to set --initial-cluster?")
    if join_urls(config.initial_advertise_peer_urls) == DEFAULT_PEER_URL:
        lg.warn("forgot to set --initial-advertise-peer-urls?")


def _log_discovery_token_hint(config: ServerConfig, cause: DiscoveryError) -> None:
    lg.warn(
        "failed to bootstrap; discovery token was already used",
        discovery_token=config.discovery_token,
        discovery_endpoints=list(config.discovery_endpoints),
        error=cause,
    )
    lg.warn("do not reuse discovery token; generate a new one to bootstrap a cluster")


def _report_and_exit(error: MemberDiedError, write_report: Callable[[BaseException], None]) -> None:
    """Log the error, write the exit report, and exit with code 1. Usually, the disk has failed, so
    no data may be written, and a thread that hangs in the kernel must not delay the exit."""
    cause = error.__cause__
    assert cause is not None
    try:
        lg.fatal("member died", error=cause, stacktrace=log.format_exception_stack(cause))
    finally:
        try:
            write_report(cause)
        finally:
            os._exit(1)
