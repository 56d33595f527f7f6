"""Keeps the files of a store small.

Automatic compaction and the autopilot only know the age of what a member has seen since its start.
A store that only scripts use never runs long enough for them, so each start does their work.
"""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from kvorum._common import errors
from kvorum._common.errors import EtcdError
from kvorum._common.log import get_logger
from kvorum._member.backend import BackendError
from kvorum._member.config import cluster_settings
from kvorum._member.server.consensus.awaitable_requests import RequestFailedError, propose_and_wait
from kvorum._member.server.maintenance.defragment import defragment
from kvorum._member.server.server import Server
from kvorum._wire.pb import etcdserverpb as pb

_CHECK_INTERVAL_SECONDS: Final = 1.0
_MAX_WAL_SEGMENTS: Final = 2
"""With more, a snapshot is taken early, so that the old ones can be deleted."""

lg = get_logger()


async def start(server: Server, run_dir: str) -> None:
    """Free what earlier runs have left, and keep checking. Call this before the member serves."""
    try:
        await _compact(server, _take_old_revision(server, Path(run_dir, "revision")))
        if _is_half_full(server) and not (server.autopilot and server.autopilot.is_paused):
            await _free_all_history(server)
    except (EtcdError, RequestFailedError, BackendError, OSError) as error:
        lg.warn("cannot free the space of old revisions", error=str(error))
    _check(server)
    server.tasks.call_every(_CHECK_INTERVAL_SECONDS, partial(_check, server))


def _is_half_full(server: Server) -> bool:
    return 2 * server.state.backend.size() >= server.state.quota.limit > 0


def _check(server: Server) -> None:
    if _is_half_full(server):
        server.sidecar.keep_running()  # for the autopilot
    with suppress(OSError):
        segments = sum(name.endswith(".wal") for name in os.listdir(server.config.wal_path))
        if segments > _MAX_WAL_SEGMENTS:
            server.maintenance.snapshots.force_snapshot(server.consensus.applier.index)
            server.state.backend.commit_soon()
            server.purge_old_files()


def _take_old_revision(server: Server, path: Path) -> int:
    """Return a revision that is older than the retention, or 0. The file has the revision of an
    earlier start, and is replaced once it is that old."""
    settings = cluster_settings.get_values(server.state.auth.role_names)
    retention = cluster_settings.parse_retention(
        settings.get(cluster_settings.RETENTION) or server.config.auto_compaction_retention
    )
    age, revision = -1.0, 0
    with suppress(FileNotFoundError, ValueError):
        age, revision = time.time() - path.stat().st_mtime, int(path.read_text())
    if not retention or 0 <= age < retention:
        return 0
    path.write_text(f"{server.state.store.rev}\n")
    return revision if age > 0 else 0  # the clock may have been set back


async def _free_all_history(server: Server) -> None:
    state = server.state
    is_full = any(alarm.alarm == pb.NOSPACE for alarm in state.alarms.get())
    if is_full or 2 * state.backend.size_in_use() >= state.quota.limit:
        await _compact(server, state.store.rev)
    if is_full:
        compacted = asyncio.Event()
        server.maintenance.compactions.call_when_finished(compacted.set)
        await compacted.wait()
        await defragment(state.backend, state.quota)
        request = pb.AlarmRequest(
            action=pb.AlarmRequest.DEACTIVATE, memberID=server.id, alarm=pb.NOSPACE
        )
        await propose_and_wait(server.consensus.proposer, "alarm", request)


async def _compact(server: Server, revision: int) -> None:
    if max(server.state.store.compact_rev, 0) < revision <= server.state.store.rev:
        with suppress(errors.Compacted):
            request = pb.CompactionRequest(revision=revision)
            await propose_and_wait(server.consensus.proposer, "compaction", request)
