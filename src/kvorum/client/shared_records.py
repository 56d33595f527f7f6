"""Reads the records that the member of ``embed.local`` publishes: see `common.record_memory`.

Nothing here waits. If anything is missing or in doubt, the caller sends a request.
"""

from __future__ import annotations

import mmap
import os
import select
import sys
from _socket import AF_UNIX, CMSG_SPACE, MSG_CMSG_CLOEXEC, socket  # gevent does not patch these
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from struct import Struct, calcsize
from time import monotonic
from typing import Any, Final, TypeAlias
from weakref import WeakSet

from google_crc32c import extend as extend_crc32c
from google_crc32c import value as crc32c

from kvorum.client.timeline import Timeline
from kvorum.common.clocks import boottime
from kvorum.common.record_memory import (
    CHECKSUM,
    CLUSTER_ID,
    FIELDS,
    FLOOR,
    MEMORY_BYTES,
    REORDERS_ACCESSES,
    REVISION,
    RING_BYTES,
    RING_START,
    VALID_UNTIL,
    RecordMemory,
    get_memory_socket,
    make_greeting,
    order_accesses,
)
from kvorum.net.unix_sockets import shorten_socket_path

Record: TypeAlias = tuple[bytes, int, int, int, int]
"""The fields of an `Entry` from ``raw`` to ``lease``. The version is 0 if there is no such key."""
SharedRead: TypeAlias = tuple[int, int, list[Record]]
"""The cluster's ID, its current revision, and the record of each key at that revision."""

_RETRY_SECONDS: Final = 1.0
_MAX_GREETING_BYTES: Final = 256
_DESCRIPTORS: Final = 2
"""The memory and the pipe."""
_HEAD: Final = Struct(CHECKSUM.format + FIELDS.format[1:])
_HEAD_BYTES: Final = _HEAD.size
_CHECKSUM_BYTES: Final = CHECKSUM.size

_readers: Final[WeakSet[SharedRecords]] = WeakSet()


def _make_poll(fd: int) -> Callable[[], object]:
    """Return a function that tells whether the pipe has ended. gevent's would be slower."""
    monkey: Any = sys.modules.get("gevent.monkey")
    poller = monkey.get_original("select", "poll")() if monkey else select.poll()
    poller.register(fd, select.POLLIN)
    return partial(poller.poll, 0)


class _Mapping(RecordMemory):
    """It is never closed, only dropped, because another thread may be reading."""

    def __init__(self, memory_fd: int, pipe: int) -> None:
        self.pipe = -1
        super().__init__(mmap.mmap(memory_fd, MEMORY_BYTES, prot=mmap.PROT_READ))
        self.memory.madvise(mmap.MADV_DONTDUMP)
        self.pipe = os.dup(pipe)
        self.has_ended = _make_poll(self.pipe)
        self.recorded_revision = 0
        """The newest one that the client's timeline has got from here."""

    def __del__(self, close: Callable[[int], None] = os.close) -> None:
        try:  # noqa: SIM105 - modules may be gone already
            close(self.pipe)
        except OSError:
            pass


class _Request(socket):
    """A connection on which the member sends the memory. It may be dropped at any time."""

    def __del__(self) -> None:
        self.close()


class SharedRecords:
    """One session's view of the memory. Any thread may use it."""

    def __init__(self, client_socket: str) -> None:
        self._path = get_memory_socket(client_socket)
        self._mapping: _Mapping | None = None
        self._request: _Request | None = None
        self._retry_at = 0.0
        _readers.add(self)

    def read(self, keys: Sequence[bytes], timeline: Timeline) -> SharedRead | None:
        """Return None unless all of the keys are published."""
        mapping = self._mapping or self._open()
        if mapping is None:
            return None
        memory, positions, words = mapping.memory, mapping.positions, mapping.words
        records, slots = [], []
        for key in keys:
            slot = mapping.find_slot(crc32c(key))
            if slot < 0 or (position := positions[slot]) < words[FLOOR]:
                break
            start = RING_START + position % RING_BYTES
            checksum, written_at, key_size, size, created, modified, version, lease = (
                _HEAD.unpack_from(memory, start)
            )
            if written_at != position or key_size != len(key):
                break
            middle = start + _HEAD_BYTES + key_size
            head, value = memory[start + _CHECKSUM_BYTES : middle], memory[middle : middle + size]
            if extend_crc32c(crc32c(head), value) != checksum or not head.endswith(key):
                break
            records.append((value, created, modified, version, lease))
            slots.append((slot, position))
        else:
            if revision := self._confirm(mapping, slots, timeline):
                return words[CLUSTER_ID], revision, records
        if boottime() >= mapping.times[VALID_UNTIL]:
            self._is_alive(mapping)  # so that a successor's memory is found
        return None

    def _confirm(self, mapping: _Mapping, slots: list[tuple[int, int]], timeline: Timeline) -> int:
        """Return a revision at which all of these records were published, or 0. Positions are never
        used twice, so a record that is still there has been there since it was read."""
        # The system call also keeps the loads before it and after it in order.
        if not self._is_alive(mapping) or boottime() >= mapping.times[VALID_UNTIL]:
            return 0
        revision = mapping.words[REVISION]
        if REORDERS_ACCESSES:
            order_accesses()
        floor, positions = mapping.words[FLOOR], mapping.positions
        for slot, position in slots:
            if positions[slot] != position or position < floor:
                return 0
        if revision != mapping.recorded_revision:
            if revision < timeline.revision:
                return 0  # only a request can tell whether the store was restored
            timeline.record(revision)
            mapping.recorded_revision = revision
        return revision

    def _is_alive(self, mapping: _Mapping) -> bool:
        try:
            has_ended = mapping.has_ended()
        except RuntimeError:  # another thread is in this call
            has_ended = _make_poll(mapping.pipe)()
        if has_ended:
            self.forget()
        return not has_ended

    def forget(self) -> None:
        """Free the memory. The next read asks for it again."""
        self._mapping, self._request, self._retry_at = None, None, 0.0

    def _open(self) -> _Mapping | None:
        """One read asks for the memory, and a later one takes the answer."""
        try:
            if (request := self._request) is not None:
                self._mapping, self._request = _receive(request), None
            elif monotonic() >= self._retry_at:
                self._retry_at = monotonic() + _RETRY_SECONDS
                self._request = _connect(self._path)
        except BlockingIOError:
            pass
        except OSError:
            self._request = None
        return self._mapping


def _connect(path: str) -> _Request:
    request = _Request(AF_UNIX)
    request.setblocking(False)
    with shorten_socket_path(path) as short_path:
        request.connect(short_path)
    return request


def _receive(request: _Request) -> _Mapping:
    """Raises BlockingIOError until the member has answered, and OSError."""
    space = CMSG_SPACE(_DESCRIPTORS * calcsize("i"))
    greeting, messages, _, _ = request.recvmsg(_MAX_GREETING_BYTES, space, MSG_CMSG_CLOEXEC)
    fds = [fd for _, _, data in messages for fd in memoryview(data).cast("i")]
    try:
        if greeting != make_greeting() or len(fds) != _DESCRIPTORS:
            raise ConnectionError("the member has no memory that this process can use")
        return _Mapping(*fds)
    finally:
        for fd in fds:
            with suppress(OSError):
                os.close(fd)


def _forget_after_fork() -> None:
    """Do this at once, because a daemon closes all descriptors, and then reuses their numbers.
    After a fork in C code, which skips this, the inherited memory and pipe keep working."""
    for reader in list(_readers):
        reader.forget()


os.register_at_fork(after_in_child=_forget_after_fork)
