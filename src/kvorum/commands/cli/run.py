"""Runs a member: starts it, waits for a signal or a fatal error, and stops it."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final

import uvloop

from kvorum.commands.cli import process
from kvorum.commands.up.home import home_with
from kvorum.common import log
from kvorum.common.config import ServerConfig
from kvorum.common.config.server import cluster_of_one
from kvorum.common.net.urls import join
from kvorum.embed import Member
from kvorum.embed.farewell import REFRESH, Farewell
from kvorum.member.backend import FILE_NAME, BackendError
from kvorum.member.ipc.lastwords import LastWords
from kvorum.member.server.errors import (
    BadInitialCluster,
    DiscoveryFailed,
    MemberRemoved,
    StartError,
)
from kvorum.member.server.repair.manifest import is_damage
from kvorum.member.server.repair.startup_check import report_crashes
from kvorum.member.wal.errors import WALError

DEFAULT_PEER_URL: Final = "http://localhost:2380"
MAX_RESTARTS: Final = 10
RESTART_WINDOW_SECONDS: Final = 600.0
"""A member that has to replace a file more than `MAX_RESTARTS` times within this time exits,
because the repairs do not help."""

lg = log.get_logger()


class StartFailed(Exception):
    """Raised when the member could not start. The exception's cause is the reason."""


class Died(Exception):
    """Raised when a running member cannot continue. The exception's cause is the reason."""


def run(config: ServerConfig, report: Callable[[LastWords], None]) -> int:
    """Run a member until a signal arrives, which then terminates the process. Otherwise, return the
    exit code: 0 if the member was removed from its cluster, and 1 after an error. ``report``
    is called with the reason for an error."""
    farewell = Farewell(config)
    farewell.withdraw()

    def leave(cause: BaseException) -> None:
        report(farewell.leave(cause))

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        try:
            number = runner.run(_serve(config, farewell))
        except StartFailed as failure:
            leave(failure.__cause__ or failure)
            return _report_failed_start(config, failure)
        except Died as death:
            _report_death(death, leave)
    return 0 if number is None else process.end_by(number)


async def _serve(config: ServerConfig, farewell: Farewell) -> signal.Signals | None:
    """Run a member. Return the signal that stopped it, or None if it was removed from its cluster.

    If a file turns out to be damaged, the member starts again, which replaces the file. Raises
    StartFailed, Died.
    """
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(process.loop_failed)
    signals: asyncio.Future[signal.Signals] | None = None
    restarts: deque[float] = deque(maxlen=MAX_RESTARTS)
    while True:
        starting = asyncio.ensure_future(_started(config))
        # A repair can take long, and signals no longer terminate the process by themselves.
        if signals is not None:
            await asyncio.wait((signals, starting), return_when=asyncio.FIRST_COMPLETED)
            if starting.cancel():
                await asyncio.wait((starting,))
                return signals.result()
        member = await starting
        if member is None:
            return None
        signals = signals or _watch_signals(loop)
        # This comes after the start, which reads the report of the previous run, because it empties
        # the file.
        report_crashes(Path(config.snap_dir) / FILE_NAME)
        farewell.reserve(member.server.state.cluster)
        member.server.tasks.every(REFRESH, farewell.refresh)
        process.notify_init_daemon()
        died = asyncio.ensure_future(member.wait_fatal())
        listing = loop.create_task(_list_members(config, member))
        await asyncio.wait((signals, died), return_when=asyncio.FIRST_COMPLETED)
        listing.cancel()
        if signals.done():
            died.cancel()
            number = signals.result()
            lg.info("received signal; shutting down", signal=process.SIGNAL_NAMES[number])
            await _stop(member)
            return number
        cause = died.exception() or died.result()
        if not isinstance(cause, MemberRemoved):
            await member.abdicate()
        if is_damage(cause) and not _is_looping(restarts, loop.time()):
            restarts.append(loop.time())
            lg.warn("starting again to replace a damaged file", error=str(cause))
        elif not isinstance(cause, MemberRemoved):
            raise Died from cause
        await _stop(member)
        if isinstance(cause, MemberRemoved):
            return None


def _is_looping(restarts: deque[float], now: float) -> bool:
    return len(restarts) == MAX_RESTARTS and now - restarts[0] < RESTART_WINDOW_SECONDS


async def _list_members(config: ServerConfig, member: Member) -> None:
    """If ``kvorum up`` created this member, keep the list of members in its directory current."""
    home = home_with(config.data_dir)
    if home is not None:
        from kvorum.commands.up.attending import list_members

        server = member.server
        await list_members(home, server.state.cluster, server.consensus.raft.id)


async def _started(config: ServerConfig) -> Member | None:
    """Start a member. Return None if it was removed from its cluster. Raises StartFailed."""
    member = Member(config)
    # Otherwise, the first visitor would have to wait for the sidecar, and events would be logged
    # late.
    member.keeps_sidecar |= config.ui != "off"
    try:
        await member.start()
    except MemberRemoved:
        return None
    except Exception as error:
        raise StartFailed from error
    # The index of the store stays in memory. For a million keys, each garbage collection would take
    # 83 ms to scan it.
    gc.freeze()
    return member


async def _stop(member: Member) -> None:
    """Stop the member. Raises Died if not everything was written to disk."""
    try:
        await member.stop()
    except (WALError, BackendError) as error:
        raise Died from error


def _watch_signals(loop: asyncio.AbstractEventLoop) -> asyncio.Future[signal.Signals]:
    """Return a future for the first signal that stops the member. A second one terminates the
    process immediately."""
    first: asyncio.Future[signal.Signals] = loop.create_future()

    def arrived(number: signal.Signals) -> None:
        if first.done():
            process.end_by(number)
            # Only process 1 gets here, because signals do not terminate it.
            os._exit(0)
        first.set_result(number)

    for number in process.STOP_SIGNALS:
        loop.add_signal_handler(number, arrived, number)
    return first


def _report_failed_start(config: ServerConfig, failure: StartFailed) -> int:
    cause = failure.__cause__
    assert cause is not None
    fields: dict[str, object] = {"error": cause}
    if not isinstance(cause, StartError | WALError | OSError):
        fields["stacktrace"] = log.exception_stack(cause)
    if isinstance(cause, BadInitialCluster):
        _hint(config)
    if isinstance(cause, DiscoveryFailed):
        _hint_at_token(config, cause)
    lg.fatal("failed to start", **fields)


def _hint(config: ServerConfig) -> None:
    """Log the usual causes if --initial-cluster does not match the member."""
    own = cluster_of_one(config.name, config.initial_advertise_peer_urls)
    if config.initial_cluster == own:
        lg.warn("forgot to set --initial-cluster?")
    if join(config.initial_advertise_peer_urls) == DEFAULT_PEER_URL:
        lg.warn("forgot to set --initial-advertise-peer-urls?")


def _hint_at_token(config: ServerConfig, cause: DiscoveryFailed) -> None:
    lg.warn(
        "failed to bootstrap; discovery token was already used",
        discovery_token=config.discovery_token,
        discovery_endpoints=list(config.discovery_endpoints),
        error=cause,
    )
    lg.warn("do not reuse discovery token; generate a new one to bootstrap a cluster")


def _report_death(death: Died, leave: Callable[[BaseException], None]) -> None:
    """Log the error, ``leave`` the last words, and exit with code 1. Usually, the disk has failed,
    so no data may be written, and a thread that hangs in the kernel must not delay the exit."""
    cause = death.__cause__
    assert cause is not None
    try:
        lg.fatal("member died", error=cause, stacktrace=log.exception_stack(cause))
    finally:
        try:
            leave(cause)
        finally:
            os._exit(1)
