"""Maintenance.Defragment: shrinks the database file while requests are served."""

from __future__ import annotations

import time

from kvorum._common.log import get_logger, to_duration
from kvorum._member.backend import Backend
from kvorum._member.server.kv.quota import BackendQuota

lg = get_logger()


async def defragment(backend: Backend, quota: BackendQuota) -> None:
    """Return once the file has no more free pages. Raises BackendError."""
    lg.info("starting defragment")
    started_at, size, in_use = time.monotonic(), backend.size(), backend.size_in_use()
    await backend.defrag()
    # The quota applies to the size of the file, so there may be free space again.
    quota.refresh_size()
    lg.info(
        "finished defragmenting directory",
        path=str(backend.database.path),
        current_db_size_bytes_diff=backend.size() - size,
        current_db_size_bytes=backend.size(),
        current_db_size_in_use_bytes_diff=backend.size_in_use() - in_use,
        current_db_size_in_use_bytes=backend.size_in_use(),
        took=to_duration(time.monotonic() - started_at),
    )
    lg.info("finished defragment")
