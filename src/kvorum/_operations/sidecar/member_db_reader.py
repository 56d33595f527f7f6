"""Read-only access to the member's database and index, which the server process has open."""

from __future__ import annotations

import asyncio
from math import inf
from pathlib import Path
from typing import Final

from kvorum._common.types import Revision
from kvorum._member.backend import DB_FILE_NAME, INDEX_FILE_NAME, ReadView
from kvorum._member.backend.cross_process_reader import ReadOnlyDatabase, ReadOnlyIndexFile
from kvorum._member.ipc import to_server
from kvorum._member.mvcc.cross_process_store_reader import CrossProcessStoreReader
from kvorum._member.mvcc.index.disk_index import INDEX_TABLES
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._operations.sidecar.insight.sidecar_context import ServerProcessClient

MAX_STALENESS_SECONDS: Final = 1.0
"""Seconds for which `MemberDatabaseReader.get_recent_store` returns the same state."""
IDLE_RELEASE_SECONDS: Final = 10.0
"""Seconds after a refresh until the files may be released. The database cannot reuse pages that are
being read."""


class MemberDatabaseReader:
    """Implements `kvorum._operations.sidecar.insight.sidecar_context.StoreProvider`. ``directory``
    contains the database."""

    def __init__(self, directory: Path, server: ServerProcessClient) -> None:
        self._directory = directory
        self._server = server
        self._reader: CrossProcessStoreReader | None = None
        self._refreshed_at = -inf
        self._loop = asyncio.get_running_loop()
        self._needed_until = -inf

    @property
    def store(self) -> StoreReader:
        return self._require_reader().store

    def _require_reader(self) -> CrossProcessStoreReader:
        assert self._reader is not None, "the files were never refreshed"
        return self._reader

    def open(self) -> None:
        """Open the database. The server makes sure that it is not replaced at the same time."""
        # Concurrent refreshes each ask for this, but LMDB lets a process open a file only once.
        if self._reader is not None and self._reader.is_database_current():
            return
        database = ReadOnlyDatabase(self._directory / DB_FILE_NAME)
        if self._reader is None:
            self._reader = CrossProcessStoreReader(
                database, ReadOnlyIndexFile(self._directory / INDEX_FILE_NAME, INDEX_TABLES)
            )
        else:
            self._reader.switch_database(database)
        self._refreshed_at = -inf

    async def refresh(self) -> StoreReader:
        await self._server.request(to_server.COMMIT)
        store = await self._reload_store()
        self._needed_until = self._loop.time() + IDLE_RELEASE_SECONDS
        return store

    @property
    def committed_revision(self) -> Revision:
        return self.store.rev

    async def get_recent_store(self) -> StoreReader:
        if self._loop.time() < self._refreshed_at + MAX_STALENESS_SECONDS:
            return self.store
        return await self._reload_store()

    async def _reload_store(self) -> StoreReader:
        await self._server.request(to_server.WAIT_FOR_INDEX)
        # A defragmentation, or a snapshot from the leader, replaces the file.
        while self._reader is None or not self._reader.is_database_current():
            await self._server.request(to_server.OPEN_FILES)
        self._refreshed_at = -inf  # a failed refresh leaves nothing to read
        self._reader.refresh()
        self._refreshed_at = self._loop.time()
        return self._reader.store

    def release_if_unused(self) -> None:
        if self._reader is not None and self._loop.time() >= self._needed_until:
            self._reader.end_transactions()
            self._refreshed_at = -inf
            if not self._reader.is_database_current():
                self._reader.database.close()  # its space is not freed while it is open

    def get_used_bytes(self) -> int:
        return self._require_reader().database.sizes().in_use

    def open_view(self) -> ReadView:
        return ReadView(self._require_reader().database)
