"""Charges the responses that arrive from a member to their client's memory budget."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from kvorum._common import errors
from kvorum._common.errors import Code
from kvorum._member.api.rpc.unary import wait_until_writable
from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.http2.server import ServerCall

_OVER_BUDGET_MESSAGE: Final = "the proxy has no free memory for the response now"
_PRERESERVED_BYTES: Final = 4096
"""Responses up to this size are covered by the memory that every call reserves."""


class ResponseMemoryTracker:
    """Tracks the memory for the responses to one call. Each response is counted ``copies`` times.
    If ``is_read`` is set, a response that exceeds the budget is dropped and requested again."""

    def __init__(self, call: ServerCall, copies: int, *, is_read: bool) -> None:
        self._call = call
        self._copies = copies
        self._is_read = is_read
        self._size = 0
        self._needed_bytes = 0

    def on_data(self, stream: StreamCall) -> None:
        """Count what a call to the member has buffered, or cancel it if that is too much."""
        account, size = self._call.account, stream.buffered * self._copies
        if size <= max(self._size, _PRERESERVED_BYTES):
            return
        if size > account.budget.shares.proxied_response:
            account.budget.refused += 1
            error = (
                errors.ResponseExceedsMemoryBudget
                if self._is_read
                else errors.ExecutedButResponseDropped
            )
            stream.rpc.cancel(error.code, error.message)
        # A cached read can outlive the client that started it. The other clients will retry.
        elif self._is_read and (self._call.done or not account.can_buffer(size - self._size)):
            self._needed_bytes = size
            stream.rpc.cancel(Code.RESOURCE_EXHAUSTED, _OVER_BUDGET_MESSAGE)
        else:
            self.set_usage(size)

    def charge_shared_response(self, response: bytes) -> None:
        """Count a response that was received for another call. Raises an RpcError that makes
        `fetch_within_budget` retry if the response does not fit."""
        size = len(response) * self._copies
        if size > max(self._size, _PRERESERVED_BYTES):
            if not self._call.account.can_buffer(size - self._size):
                self._needed_bytes = size
                raise RpcError(Code.RESOURCE_EXHAUSTED, _OVER_BUDGET_MESSAGE)
            self.set_usage(size)

    def set_usage(self, size: int) -> None:
        """Count ``size`` bytes from now on."""
        delta, self._size = size - self._size, size
        if delta:
            self._call.account.add_buffered(delta)

    async def fetch_within_budget(self, send: Callable[[], Awaitable[bytes]]) -> bytes:
        """Return the result of ``send``, retrying until it fits in the budget. Raises RpcError."""
        while True:
            try:
                return await send()
            except RpcError as error:
                if not self._is_read or error.message != _OVER_BUDGET_MESSAGE:
                    raise
            self.set_usage(0)
            # The client may have to read other responses first.
            self._call.memory.wait(for_client=True, may_refuse=False)
            await wait_until_writable(self._call, self._needed_bytes)
            self.set_usage(self._needed_bytes)
