"""Lets coroutines wait for proposals and linearizable reads. This costs more than implementing a
`Caller`, so it is meant for infrequent requests."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from typing import Any

from kvorum._common.errors import EtcdError
from kvorum._common.types import ANONYMOUS, Principal
from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum._member.server.consensus.proposer import Caller, Proposer


class RequestFailedError(Exception):
    """Raised when a request fails with an error that is not one of etcd's."""


class AwaitableCaller:
    """A caller whose response can be awaited once, as in `propose_and_wait`. If the request fails,
    awaiting it raises `EtcdError` or `RequestFailedError`."""

    def __init__(self, principal: Principal = ANONYMOUS) -> None:
        self.principal = principal
        self._future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    @property
    def abandoned(self) -> bool:
        """Whether the coroutine that awaited the response was canceled."""
        return self._future.cancelled()

    def reply(self, message: bytes) -> None:
        # The waiting coroutine may have been canceled.
        if not self._future.done():
            self._future.set_result(message)

    def fail(self, code: int, message: str) -> None:
        if not self._future.done():
            # Like clients, callers receive a code and a message. The messages of etcd's errors are
            # unique.
            error_type = EtcdError.by_message.get(message)
            self._future.set_exception(
                RequestFailedError(message) if error_type is None else error_type()
            )

    def __await__(self) -> Generator[Any, None, bytes]:
        return self._future.__await__()


async def propose_and_wait(proposer: Proposer, kind: str, request: Any) -> bytes:
    """Propose a request, and return the body of its response once it has been applied. Raises
    EtcdError or RequestFailedError."""
    caller = AwaitableCaller()
    proposer.propose(kind, request, caller)
    return await caller


async def wait_for_read_index(reads: LinearizableReadQueue) -> None:
    """Return once this member has applied everything that the cluster had committed at the time of
    the call. This is a linearizable read without a request.

    Raises:
        EtcdError: there was no leader in time, or the member is stopping.
    """
    caller = AwaitableCaller()
    reads.read(_send_empty_response, None, caller)
    await caller


def _send_empty_response(request: object, caller: Caller) -> None:
    del request
    caller.reply(b"")
