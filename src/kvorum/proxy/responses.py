"""Counts the responses that are arriving from a member in the memory budget of their client."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from kvorum.common import errors
from kvorum.common.errors import Code
from kvorum.common.h2.client.calls import StreamCall
from kvorum.common.h2.core.status import RpcError
from kvorum.common.h2.server import Call
from kvorum.member.api.rpc.unary import until_writable

_NO_ROOM: Final = "the proxy has no room for the response now"
_UNCOUNTED: Final = 4096
"""Bytes of a response that are a part of what every call reserves."""


class ResponseMemory:
    """The memory for the responses to one call, each of which is needed ``copies`` times. If the
    call ``is_read``, a response for which there is no room is dropped and requested again."""

    def __init__(self, call: Call, copies: int, *, is_read: bool) -> None:
        self._call = call
        self._copies = copies
        self._is_read = is_read
        self._size = 0
        self._wanted = 0

    def received(self, stream: StreamCall) -> None:
        """Count what a call to the member has buffered, or cancel it if that is too much."""
        account, size = self._call.account, stream.buffered * self._copies
        if size <= max(self._size, _UNCOUNTED):
            return
        if size > account.budget.limit * 3 // 4:
            account.budget.refused += 1
            error = errors.ResponseExceedsBudget if self._is_read else errors.ResponseDropped
            stream.rpc.cancel(error.code, error.message)
        # A read for the cache goes on without its first client. The others will ask again.
        elif self._is_read and (self._call.done or not account.has_room(size - self._size)):
            self._wanted = size
            stream.rpc.cancel(Code.RESOURCE_EXHAUSTED, _NO_ROOM)
        else:
            self.set(size)

    def share(self, response: bytes) -> None:
        """Count a response that was received for another call. Raises RpcError, for `fetch`."""
        size = len(response) * self._copies
        if size > max(self._size, _UNCOUNTED):
            if not self._call.account.has_room(size - self._size):
                self._wanted = size
                raise RpcError(Code.RESOURCE_EXHAUSTED, _NO_ROOM)
            self.set(size)

    def set(self, size: int) -> None:
        """Count ``size`` bytes from now on."""
        change, self._size = size - self._size, size
        if change:
            self._call.account.buffer(change)

    async def fetch(self, ask: Callable[[], Awaitable[bytes]]) -> bytes:
        """Return the result of ``ask``, which is repeated until there is room for it. Raises
        RpcError."""
        while True:
            try:
                return await ask()
            except RpcError as error:
                if not self._is_read or error.message != _NO_ROOM:
                    raise
            self.set(0)
            self._call.settle(may_refuse=False)  # the client may have to read other responses first
            await until_writable(self._call, self._wanted)
            self.set(self._wanted)
