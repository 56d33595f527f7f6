"""Reduces the quota if the index of the keys would otherwise fill the disk."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from kvorum._common.log import get_logger
from kvorum._member.backend import Backend
from kvorum._member.config.disk_budget import MAX_INDEX_RATIO, reduce_quota_for_index
from kvorum._member.server.kv.quota import BackendQuota
from kvorum._member.server.task_manager import TaskCoroutine

INDEX_SPACE_INTERVAL_SECONDS: Final = 1.0

lg = get_logger()


@dataclass(eq=False, repr=False)
class IndexSpaceMonitor:
    """The owner calls `check` every `INDEX_SPACE_INTERVAL_SECONDS` seconds."""

    backend: Backend
    quota: BackendQuota
    spawn: Callable[[TaskCoroutine], object]

    def __post_init__(self) -> None:
        self._is_measuring = False

    def check(self) -> None:
        quota = self.quota
        may_matter = quota.is_reduced or 0 < quota.limit < MAX_INDEX_RATIO * self.backend.size()
        if may_matter and not self._is_measuring:
            self._is_measuring = True
            self.spawn(self._measure_and_adjust())

    async def _measure_and_adjust(self) -> None:
        try:
            with suppress(OSError):  # there is no index file until its first write
                self._adjust_quota(*await asyncio.to_thread(self._measure_index_and_free_bytes))
        finally:
            self._is_measuring = False

    def _measure_index_and_free_bytes(self) -> tuple[int, int]:
        path = self.backend.index_file.path
        disk = os.statvfs(path.parent)
        return path.stat().st_size, disk.f_bavail * disk.f_frsize

    def _adjust_quota(self, index: int, free: int) -> None:
        quota, was_reduced = self.quota, self.quota.is_reduced
        space = self.backend.size() + index + free
        quota.limit = reduce_quota_for_index(quota.configured, index, space)
        quota.update_headroom()
        if quota.is_reduced and not was_reduced:
            lg.warn(
                "reducing the quota, because the disk is too small for the index of so many keys",
                index_bytes=index,
                free_bytes=free,
            )
