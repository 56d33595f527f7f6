"""Tests for the IPC connection between a member's server process and its sidecar process."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest

from harness.embedded_member import async_test
from kvorum._common import errors
from kvorum._common.errors import Code, EtcdError
from kvorum._member.ipc.connection import DisconnectedError, ProcessConnection, RemoteFunction

NOTIFY, DOUBLE, LATER, REFUSE, FAIL = map(
    RemoteFunction, ("notify", "double", "later", "refuse", "fail")
)


class IpcConnectionPair:
    """Both ends of a connection, and the notifications that the remote end has received."""

    def __init__(self) -> None:
        self.notifications: list[Any] = []
        self.waiting, self.canceled = asyncio.Event(), asyncio.Event()
        self.disconnected = asyncio.Event()
        loop = asyncio.get_running_loop()
        handlers = [
            NOTIFY.bind(lambda *args: self.notifications.append(args)),
            DOUBLE.bind(lambda number: number * 2),
            LATER.bind(self.block_until_canceled),
            REFUSE.bind(self.raise_etcd_error),
            FAIL.bind(lambda: 1 // 0),
        ]
        self.local = ProcessConnection(loop, [], self.disconnected.set)
        self.remote = ProcessConnection(loop, handlers, lambda: None)

    async def open(self) -> IpcConnectionPair:
        loop = asyncio.get_running_loop()
        for sock, end in zip(socket.socketpair(), (self.local, self.remote), strict=True):
            await loop.create_connection(lambda end=end: end, sock=sock)
        return self

    async def block_until_canceled(self) -> None:
        self.waiting.set()
        try:
            await asyncio.Event().wait()
        finally:
            self.canceled.set()

    def raise_etcd_error(self, predefined: bool) -> None:
        if predefined:
            raise errors.Compacted
        error = EtcdError("something of its own")
        error.code, error.message = Code.DATA_LOSS, "something of its own"
        raise error


@async_test
async def test_messages_arrive_in_order() -> None:
    pair = await IpcConnectionPair().open()
    large = b"x" * 3_000_000
    for number in range(100):
        pair.local.notify(NOTIFY, number, large if number == 50 else {"a": [1.5, None, "é"]})
    assert await pair.local.request(DOUBLE, 21) == 42
    assert [args[0] for args in pair.notifications] == list(range(100))
    assert pair.notifications[50][1] == large
    assert pair.local.unsent_bytes == 0


@async_test
async def test_handler_errors_reach_caller() -> None:
    pair = await IpcConnectionPair().open()
    with pytest.raises(errors.Compacted):
        await pair.local.request(REFUSE, True)
    with pytest.raises(EtcdError, match="something of its own") as raised:
        await pair.local.request(REFUSE, False)
    assert raised.value.code == Code.DATA_LOSS
    # An exception in a handler neither closes the connection nor stops the process.
    with pytest.raises(EtcdError, match="internal error: ZeroDivisionError"):
        await pair.local.request(FAIL)
    pair.local.notify(FAIL)
    assert await pair.local.request(DOUBLE, 1) == 2


@async_test
async def test_canceling_request_cancels_handler() -> None:
    pair = await IpcConnectionPair().open()
    request = asyncio.create_task(pair.local.request(LATER))
    await pair.waiting.wait()
    request.cancel()
    await pair.canceled.wait()


@async_test
async def test_disconnect_fails_pending_and_new_requests() -> None:
    pair = await IpcConnectionPair().open()
    request = asyncio.create_task(pair.local.request(LATER))
    await pair.waiting.wait()
    pair.remote.close()
    with pytest.raises(DisconnectedError):
        await request
    await pair.disconnected.wait()
    await pair.canceled.wait()
    with pytest.raises(DisconnectedError):
        await pair.local.request(DOUBLE, 1)


@async_test
async def test_request_while_disconnected_leaks_no_future() -> None:
    connection = IpcConnectionPair().local
    with pytest.raises(DisconnectedError):
        await connection.request(DOUBLE, 1)
    assert not connection._pending_requests
