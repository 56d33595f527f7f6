"""Tests for canceling a task while it connects."""

from __future__ import annotations

import asyncio
import os
import socket

import pytest

from harness.async_runner import async_test
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.urls import parse_url


@pytest.mark.realtime
@async_test
async def test_cancellation_survives_if_event_loop_closes_the_descriptor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The client runs on the application's event loop, which may be uvloop before 0.23."""

    async def create_connection(_: object, sock: socket.socket, **options: object) -> None:
        os.close(sock.fileno())
        raise asyncio.CancelledError

    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", create_connection)
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = parse_url(f"http://127.0.0.1:{server.getsockname()[1]}")
        with pytest.raises(asyncio.CancelledError):
            await Dialer().connect(url, asyncio.Protocol)
