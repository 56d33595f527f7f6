"""Publishes the records that were recently written or read: see `kvorum._common.record_memory`.

The memory only exists once a process has asked for it. Each gets the read end of a pipe with it,
which tells it when this member has ended, so the member keeps nothing for a reader.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import mmap
import os
import socket
from contextlib import ExitStack, suppress
from typing import Final, NoReturn

from google_crc32c import value as crc32c

from kvorum._common.disk_errors import SHORTAGE_ERRNOS
from kvorum._common.log import get_logger
from kvorum._common.record_memory import (
    CHECKSUM,
    CLUSTER_ID,
    FIELDS,
    FLOOR,
    MAX_RECORD_BYTES,
    MEMORY_BYTES,
    REVISION,
    RING_BYTES,
    RING_START,
    SLOT_MASK,
    SLOTS_PER_KEY,
    VALID_UNTIL,
    RecordMemory,
    compute_checksum,
    get_memory_socket,
    make_greeting,
    order_accesses,
    order_before_copy,
)
from kvorum._member.backend import BackendError
from kvorum._member.mvcc.kv_codec import (
    decode_key,
    decode_lease_id,
    decode_revisions_and_version,
    decode_value,
    encode_tombstone,
)
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.repair.health import HealthState
from kvorum._member.server.server import Server
from kvorum._wire.net.unix_sockets import shorten_socket_path

_MAX_WRITTEN_RECORDS: Final = 8
_MAX_SMALL_BYTES: Final = 16 << 10
"""Only so many records of a batch, each up to this size, are published before the responses. More
would slow down writes. The others follow when they are read."""
_MAX_LARGE_RECORDS: Final = 4 * RING_BYTES // _MAX_SMALL_BYTES
"""How many first reads are remembered: several times as many as the ring could keep."""
_REVISIONS_BYTES: Final = 32
"""Without its key, so much of the start of a record includes its revisions."""
_MAX_READ_BYTES: Final = 4 << 20
"""How much reads publish in one iteration of the loop."""
_GROWTH_BYTES: Final = 256 << 10
_F_SEAL_FUTURE_WRITE: Final = 0x10
"""Python only has this name since 3.13."""
_RETRY_SECONDS: Final = 1.0

lg = get_logger(__name__)


class RecordWriter(RecordMemory):
    """Creates the memory, which no other process can write or resize. Raises OSError."""

    def __init__(self) -> None:
        self.fd = os.memfd_create("kvorum-records", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        self._allocated = 0
        try:
            os.ftruncate(self.fd, MEMORY_BYTES)
            self._allocate(RING_START)
            super().__init__(mmap.mmap(self.fd, MEMORY_BYTES))
            seals = fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW | fcntl.F_SEAL_SEAL
            fcntl.fcntl(self.fd, fcntl.F_ADD_SEALS, seals | _F_SEAL_FUTURE_WRITE)
        except OSError:
            os.close(self.fd)
            raise
        self._next_position = self.words[FLOOR] = 1

    def _allocate(self, end: int) -> None:
        """A page that cannot be allocated when it is first touched would cause SIGBUS."""
        end = min(end + _GROWTH_BYTES, MEMORY_BYTES)
        os.posix_fallocate(self.fd, self._allocated, end - self._allocated)
        self._allocated = end

    def is_published(self, key: bytes) -> bool:
        slot = self.find_slot(crc32c(key))
        return slot >= 0 and self.positions[slot] >= self.words[FLOOR]

    def withdraw(self, key: bytes) -> None:
        if (slot := self.find_slot(crc32c(key))) >= 0:
            self.positions[slot] = 0

    def withdraw_all(self) -> None:
        self.words[FLOOR] = self._next_position

    def set_revision(self, revision: int) -> None:
        """Call this after the changed keys are withdrawn, and before any is published."""
        order_accesses()
        self.words[REVISION] = revision
        order_accesses()

    def publish(self, record: bytes) -> None:
        """Take a record of the database, or a tombstone for a key that does not exist. Do nothing
        if it is too large, or there is no memory for it."""
        key, value, position = decode_key(record), decode_value(record), self._next_position
        created, modified, version = decode_revisions_and_version(record)
        lease = decode_lease_id(record)
        head = FIELDS.pack(position, len(key), len(value), created, modified, version, lease) + key
        head = CHECKSUM.pack(compute_checksum(head, value)) + head
        size, start = len(head) + len(value), RING_START + position % RING_BYTES
        if size > MAX_RECORD_BYTES:
            return
        if start + size > self._allocated:
            try:
                self._allocate(start + size)
            except OSError:
                return
        self._next_position += size
        self.words[FLOOR] = max(self.words[FLOOR], self._next_position - RING_BYTES)
        order_before_copy(value)
        self.memory[start : start + len(head)] = head
        self.memory[start + len(head) : start + size] = value
        self.positions[self._take_slot(crc32c(key))] = position

    def _take_slot(self, key_hash: int) -> int:
        """Return the key's slot, or else take over the one with the oldest record."""
        if (slot := self.find_slot(key_hash)) < 0:
            first = key_hash & SLOT_MASK
            positions = self.positions[first : first + SLOTS_PER_KEY].tolist()
            slot = first + positions.index(min(positions))
            self.hashes[slot] = key_hash
        return slot


class RecordPublisher:
    """Only an applied entry changes a record, so nothing is published before it is durable."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._store = server.state.store
        self._writer: RecordWriter
        self._descriptors: list[int] = []
        """What a reader gets. Empty until the memory exists, and after the end."""
        self._valid_until = 0.0
        self._read_keys: set[bytes] = set()
        self._large_records: set[int] = set()
        """A hash of each large record that was read."""
        self._cleanup = ExitStack()

    def start(self) -> None:
        """Without Linux or its sockets, processes just keep sending requests."""
        if not hasattr(os, "memfd_create") or self._server.state.auth.enabled:
            return
        for url in self._server.config.listen_client_urls:
            self._server.tasks.spawn(self._serve(get_memory_socket(url.socket_path)))

    def vouch_until(self, deadline: float) -> None:
        """Let processes use the memory until this `boottime`, even if this member is frozen."""
        self._valid_until = deadline
        if self._descriptors:
            self._writer.times[VALID_UNTIL] = deadline

    # Handing out the memory

    async def _serve(self, path: str) -> None:
        try:
            with socket.socket(socket.AF_UNIX) as listener:
                with suppress(FileNotFoundError):
                    os.unlink(path)
                with shorten_socket_path(path) as short_path:
                    listener.bind(short_path)
                listener.listen(socket.SOMAXCONN)
                listener.setblocking(False)
                await self._hand_out(listener)
        except OSError as error:
            lg.warn("cannot share memory, so each read needs a request", error=str(error))
        finally:
            self._descriptors = []
            self._cleanup.close()
            with suppress(OSError):
                os.unlink(path)

    async def _hand_out(self, listener: socket.socket) -> NoReturn:
        greeting = make_greeting()
        while True:
            try:
                connection, _ = await self._server.loop.sock_accept(listener)
            except OSError:  # too many open files
                await asyncio.sleep(_RETRY_SECONDS)
                continue
            with connection:  # without an answer, the process asks again
                if self._descriptors or self._try_to_create_memory():
                    with suppress(OSError):
                        socket.send_fds(connection, [greeting], self._descriptors)

    def _try_to_create_memory(self) -> bool:
        """Return False during a shortage. Raises OSError if the system has no such memory."""
        try:
            self._create_memory()
        except OSError as error:
            if error.errno not in SHORTAGE_ERRNOS and error.errno != errno.ENOSPC:
                raise
            self._cleanup.close()
        return bool(self._descriptors)

    def _create_memory(self) -> None:
        server, cleanup = self._server, self._cleanup
        self._writer = writer = RecordWriter()
        cleanup.callback(os.close, writer.fd)
        for fd in (pipe := os.pipe()):
            cleanup.callback(os.close, fd)
        writer.words[CLUSTER_ID] = server.state.cluster.id
        writer.set_revision(self._store.rev)
        server.events.feed.subscribe_first(self)
        cleanup.callback(server.events.feed.unsubscribe, self)
        server.health.on_unhealthy = writer.withdraw_all
        server.events.on_key_read = self._on_key_read
        self._descriptors = [writer.fd, pipe[0]]
        self.vouch_until(self._valid_until)

    # Writes

    def on_applied(self, batch: AppliedBatch) -> None:
        changes, writer = batch.changes, self._writer
        if batch.bulk_deletes:
            self.reload_state()
        elif changes:
            for change in changes:
                writer.withdraw(change[1])
            writer.set_revision(batch.revision)
            if self._server.health.state is HealthState.HEALTHY:
                newest = {key: record for _, key, record, _ in changes[-_MAX_WRITTEN_RECORDS:]}
                for record in newest.values():
                    if len(record) <= _MAX_SMALL_BYTES:
                        writer.publish(record)

    def reload_state(self) -> None:
        self._writer.withdraw_all()
        self._writer.set_revision(self._store.rev)

    # Reads

    def _on_key_read(self, key: bytes) -> None:
        if not self._read_keys:
            # The response is sent in the next iteration of the loop, and should not wait for this.
            call_soon = self._server.loop.call_soon
            call_soon(call_soon, self._publish_read_keys)
        self._read_keys.add(key)

    def _publish_read_keys(self) -> None:
        """Look each key up again, because it may have changed since the read."""
        keys, self._read_keys, size = self._read_keys, set(), 0
        if self._server.health.state is not HealthState.HEALTHY or not self._descriptors:
            return
        for key in keys:
            if size >= _MAX_READ_BYTES or self._writer.is_published(key):
                continue
            try:
                record = self._store.get(key) or encode_tombstone(key)
            except BackendError:  # the read itself has reported it
                return
            size += len(record)
            if len(record) <= _MAX_SMALL_BYTES or self._is_read_again(key, record):
                self._writer.publish(record)

    def _is_read_again(self, key: bytes, record: bytes) -> bool:
        """Copying a large record delays the next request, and many are only read once."""
        identity = hash(record[: len(key) + _REVISIONS_BYTES])
        if identity in self._large_records:
            return True
        if len(self._large_records) >= _MAX_LARGE_RECORDS:
            self._large_records.clear()
        self._large_records.add(identity)
        return False
