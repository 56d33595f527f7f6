"""Runs the sidecar in the server's own process. This is for applications that cannot start another
Python process, and for tests."""

from __future__ import annotations

import asyncio
import socket

from kvorum._member.backend import ReadView
from kvorum._member.ipc.connection import ProcessConnection
from kvorum._member.mvcc.store import Store
from kvorum._operations.sidecar.ipc_handlers import SidecarIpcHandlers


class InProcessStoreReader:
    """Implements `kvorum._operations.sidecar.insight.sidecar_context.StoreProvider` with the
    server's own store."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.committed_revision = store.rev

    async def refresh(self) -> Store:
        revision = self.store.rev
        await self.store.backend.commit()
        # Revisions written during the commit may not be visible in a view.
        self.committed_revision = revision
        return self.store

    async def get_recent_store(self) -> Store:
        return self.store

    def release_if_unused(self) -> None:
        """Do nothing, because the server manages its own transactions."""

    def get_used_bytes(self) -> int:
        return self.store.backend.size_in_use()

    def open_view(self) -> ReadView:
        return self.store.backend.read_view()


class InProcessSidecarLauncher:
    """Starts the sidecar of a member with this store. ``handlers`` belongs to the most recently
    started sidecar."""

    def __init__(self, store: Store) -> None:
        self.handlers: SidecarIpcHandlers
        self._store = store

    async def __call__(self, connection: ProcessConnection) -> InProcessSidecar:
        loop, closed, handlers = asyncio.get_running_loop(), asyncio.Event(), SidecarIpcHandlers()
        handlers.files = InProcessStoreReader(self._store)
        server_socket, sidecar_socket = socket.socketpair()
        handlers.server = sidecar_connection = ProcessConnection(
            loop, handlers.get_handlers(), closed.set
        )
        await loop.create_connection(lambda: sidecar_connection, sock=sidecar_socket)
        await loop.create_connection(lambda: connection, sock=server_socket)
        self.handlers = handlers
        return InProcessSidecar(handlers, sidecar_connection, closed)


class InProcessSidecar:
    """A sidecar in this process."""

    def __init__(
        self, handlers: SidecarIpcHandlers, connection: ProcessConnection, closed: asyncio.Event
    ) -> None:
        self._handlers = handlers
        self._connection = connection
        self._closed = closed

    def kill(self) -> None:
        self._connection.close()

    async def wait_for_exit(self) -> str:
        await self._closed.wait()
        await self._handlers.close()
        return "closed"
