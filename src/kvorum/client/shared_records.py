"""Reads the records that the member of ``embed.local`` publishes: see `_common.record_memory`.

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
from struct import calcsize
from time import monotonic
from typing import Any, Final, TypeAlias
from weakref import WeakSet

from kvorum._common.clocks import boottime
from kvorum._common.record_memory import (
    CLUSTER_ID,
    MEMORY_BYTES,
    VALID_UNTIL,
    Record,
    RecordMemory,
    get_memory_socket,
    make_greeting,
)
from kvorum._wire.net.unix_sockets import shorten_socket_path
from kvorum.client.timeline import Timeline

SharedRead: TypeAlias = tuple[int, int, list[Record]]
"""The cluster's ID, its current revision, and the record of each key at that revision."""

_RETRY_SECONDS: Final = 1.0
_MAX_GREETING_BYTES: Final = 256
_DESCRIPTORS: Final = 2
"""The memory and the pipe."""

_readers: Final[WeakSet[SharedRecords]] = WeakSet()


def _make_poll(fd: int) -> Callable[[], object]:
    """Return a function that tells whether the pipe has ended. gevent's would be slower."""
    monkey: Any = sys.modules.get("gevent.monkey")
    poller = monkey.get_original("select", "poll")() if monkey else select.poll()
    poller.register(fd, select.POLLIN)
    return partial(poller.poll, 0)


class _Mapping:
    """It is never closed, only dropped, because another thread may be reading."""

    def __init__(self, memory_fd: int, pipe: int) -> None:
        self.pipe = -1
        memory = mmap.mmap(memory_fd, MEMORY_BYTES, prot=mmap.PROT_READ)
        memory.madvise(mmap.MADV_DONTDUMP)
        self.memory = RecordMemory(memory)
        self.cluster_id = self.memory.words[CLUSTER_ID]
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
        memory = mapping.memory
        if (records := memory.find(keys)) is None:
            if boottime() >= memory.times[VALID_UNTIL]:
                self._is_alive(mapping)  # so that a successor's memory is found
            return None
        # The system call also keeps the loads before it and after it in order.
        if not self._is_alive(mapping) or boottime() >= memory.times[VALID_UNTIL]:
            return None
        if not (revision := memory.confirm(records)):
            return None
        if revision != mapping.recorded_revision:
            if revision < timeline.revision:
                return None  # only a request can tell whether the store was restored
            timeline.record(revision)
            mapping.recorded_revision = revision
        return mapping.cluster_id, revision, records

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
