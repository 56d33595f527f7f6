"""Tests that connection errors identify the server and the cause, in both the blocking and async
clients."""

from __future__ import annotations

import _thread
import asyncio
import os
import signal
import socket
import socketserver
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from harness.gevent_support import GEVENT_ACTIVE
from harness.hide_nonportable_apis import PORTABLE_MODE
from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS
from kvorum import AsyncClient, Client, LeaseLost, Unavailable
from kvorum.client.aio.lease_resource import LeaseBackedResource
from kvorum.client.aio.transport import Transport
from kvorum.client.lease import Lease
from kvorum.testing import Factory

pytestmark = pytest.mark.realtime


class BadRequestHandler(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        self.request.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        self.request.recv(4096)


@pytest.fixture
def http_endpoint() -> Iterator[str]:
    with socketserver.TCPServer(("127.0.0.1", 0), BadRequestHandler) as server:
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        yield f"127.0.0.1:{server.server_address[1]}"
        server.shutdown()


def iter_connection_errors(db: Client) -> Iterator[str]:
    """Yield the error message from a blocking connection, and then the one from an async
    connection. Acquiring a lease opens the async connection."""
    for call in (db.revision, db.lease().acquire):
        with pytest.raises(Unavailable) as caught:
            call()
        yield str(caught.value)


def test_error_identifies_non_etcd_server(http_endpoint: str) -> None:
    with Client(http_endpoint, timeout=1) as db:
        for message in iter_connection_errors(db):
            assert message.startswith(
                f"cannot connect to http://{http_endpoint}: not an etcd server"
            )


def test_error_identifies_unresponsive_server(kvorum_factory: Factory) -> None:
    with kvorum_factory.member() as member, Client(member.endpoint, timeout=30) as db:
        with db.lease():  # open both a blocking and an async connection
            db.revision()
        member.pause()
        with Client(member.endpoint) as fresh_client:
            for client in (db, fresh_client):
                for message in iter_connection_errors(client.with_options(timeout=0.3)):
                    assert message.endswith(f"{member.url}: no response in time")
        member.resume()


def test_ctrl_c_interrupts_call_to_unresponsive_server(kvorum_factory: Factory) -> None:
    def send_ctrl_c() -> None:
        if PORTABLE_MODE:  # Emulate Ctrl-C on Windows, which does not interrupt system calls.
            _thread.interrupt_main()
        # Under gevent, the signal must come from another process. Otherwise, it would interrupt
        # only this greenlet.
        elif GEVENT_ACTIVE:
            subprocess.run(["sh", "-c", f"sleep 0.1; kill -INT {os.getpid()}"], check=True)
        else:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    with kvorum_factory.member() as member, Client(member.endpoint, timeout=300) as db:
        db.put("a", "")
        member.pause()
        started_at = time.monotonic()
        threading.Timer(0.3, send_ctrl_c).start()
        with pytest.raises(KeyboardInterrupt):
            db.put("a", "")
        assert time.monotonic() - started_at < HANG_SECONDS


def test_unresponsive_address_leaves_time_for_next_address(
    shared_server_kvorum: MemberProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a host's first address does not respond, the client tries the next one before the call
    times out.

    This happens on Windows with ``localhost`` when the server does not listen on IPv6.
    """
    # Linux ignores further attempts to connect while a listener's queue is full.
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener:
        addresses = [listener.getsockname(), ("127.0.0.1", shared_server_kvorum.client_port)]
        with socket.create_connection(addresses[0]), Client("both:1", timeout=10) as db:
            resolved = [(socket.AF_INET, address) for address in addresses]
            monkeypatch.setattr(
                "kvorum.client.blocking.connection.resolve_host", lambda *_: resolved
            )
            assert db.revision()


def test_nonblocking_lock_tries_each_server_once(kvorum_factory: Factory) -> None:
    spy = patch.object(socket.socket, "connect", autospec=True, side_effect=socket.socket.connect)
    with Client("127.0.0.1:1", timeout=60) as db, spy as connect:
        with pytest.raises(Unavailable, match=r"cannot connect to http://127\.0\.0\.1:1: "):
            db.lock("a", timeout=0).acquire()
        assert connect.call_count == 1
    with kvorum_factory.member() as member, Client("127.0.0.1:1", member.endpoint) as db:
        assert db.lock("a", timeout=0).acquire().held


def test_lock_that_expired_during_suspend_raises_on_exit(
    kvorum_factory: Factory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Simulate a machine that wakes from sleep: the lease has expired, but no timer has fired
    yet."""
    now = [0.0]
    monkeypatch.setattr("kvorum.client.session.Lease", partial(Lease, clock=lambda: now[0]))

    async def hold_lock_past_expiry(endpoint: str) -> None:
        async with AsyncClient(endpoint) as db, db.lock("a", ttl=60):
            now[0] = 61

    with kvorum_factory.member() as member, pytest.raises(LeaseLost):
        asyncio.run(hold_lock_past_expiry(member.endpoint))


@pytest.mark.anyio
@pytest.mark.parametrize("is_noticed", [True, False])
async def test_late_renewal_only_ends_lock_if_application_has_noticed(
    shared_server_kvorum: MemberProcess, monkeypatch: pytest.MonkeyPatch, is_noticed: bool
) -> None:
    """A block that has stopped early because of ``held`` must not look as if it had finished."""
    now, run, renewed = [0.0], Transport.run, asyncio.Event()
    seen: list[bool] = []
    monkeypatch.setattr("kvorum.client.session.Lease", partial(Lease, clock=lambda: now[0]))

    async def delay_renewal(self: Transport, plan: Any, *, is_renewal: bool = False) -> Any:
        is_late = is_renewal and now[0] == 20
        response = await run(self, plan, is_renewal=is_renewal)
        if is_late:
            now[0] = 61
            if is_noticed:
                seen.append(lock.held)
            renewed.set()
        return response

    monkeypatch.setattr(Transport, "run", delay_renewal)
    monkeypatch.setattr(LeaseBackedResource, "_get_renewal_delay", lambda _: 0.01)
    async with AsyncClient(shared_server_kvorum.endpoint) as db:
        mutex = db.lock("late-renewal", ttl=60)
        lock = await mutex.acquire()
        now[0] = 20
        await renewed.wait()
        assert [*seen, lock.held] == ([False, False] if is_noticed else [True])
        with pytest.raises(LeaseLost) if is_noticed else nullcontext():
            await mutex.release()
        assert not await db.count(prefix="late-renewal")
