"""Connection errors name the server and say what is wrong, in both forms of the client."""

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

import pytest

from kvorum import AsyncClient, Client, Lost, Unavailable
from kvorum.testing import Factory
from tests.harness.green import GEVENT
from tests.harness.member import Member
from tests.harness.portable import PORTABLE


class Web(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        self.request.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        self.request.recv(4096)


@pytest.fixture
def web() -> Iterator[str]:
    with socketserver.TCPServer(("127.0.0.1", 0), Web) as server:
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        yield f"127.0.0.1:{server.server_address[1]}"
        server.shutdown()


def failures(db: Client) -> Iterator[str]:
    """Locks use the async form's connections."""
    for call in (db.revision, db.lock("a").acquire):
        with pytest.raises(Unavailable) as caught:
            call()
        yield str(caught.value)


def test_a_port_of_another_program(web: str) -> None:
    with Client(web, timeout=1) as db:
        for text in failures(db):
            assert text.startswith(f"cannot connect to http://{web}: not an etcd server")


def test_a_server_that_hangs(kvorum_factory: Factory) -> None:
    with kvorum_factory.member() as member, Client(member.endpoint, timeout=30) as db:
        with db.lease():  # both forms are now connected
            db.revision()
        member.pause()
        with Client(member.endpoint) as new:
            for one in (db, new):
                for text in failures(one.with_options(timeout=0.3)):
                    assert text.endswith(f"{member.url}: no response in time")
        member.resume()


def test_ctrl_c_ends_a_call_to_a_server_that_hangs(kvorum_factory: Factory) -> None:
    def press() -> None:
        if PORTABLE:  # as on Windows, this does not end a system call
            _thread.interrupt_main()
        elif GEVENT:  # from outside, or it would only interrupt this greenlet
            subprocess.run(["sh", "-c", f"sleep 0.1; kill -INT {os.getpid()}"], check=True)
        else:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    with kvorum_factory.member() as member, Client(member.endpoint, timeout=60) as db:
        db.put("a", "")
        member.pause()
        began = time.monotonic()
        threading.Timer(0.3, press).start()
        with pytest.raises(KeyboardInterrupt):
            db.put("a", "")
        assert time.monotonic() - began < 20


def test_an_address_that_does_not_respond_leaves_time_for_the_next(
    store_of_ours: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on Windows with ``localhost``, if the server does not listen on IPv6."""
    # Linux ignores further attempts to connect while a listener's queue is full.
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full:
        addresses = [full.getsockname(), ("127.0.0.1", store_of_ours.client_port)]
        with socket.create_connection(addresses[0]), Client("both:1", timeout=10) as db:
            found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", one) for one in addresses]
            monkeypatch.setattr(socket, "getaddrinfo", lambda *_: found)
            assert db.revision()


def test_a_lock_that_does_not_wait_tries_each_server_once(kvorum_factory: Factory) -> None:
    with Client("127.0.0.1:1", timeout=60) as db:
        began = time.monotonic()
        with pytest.raises(Unavailable, match=r"cannot connect to http://127\.0\.0\.1:1: "):
            db.lock("a", timeout=0).acquire()
        assert time.monotonic() - began < 1.9  # less than one connection may take
    with kvorum_factory.member() as member, Client("127.0.0.1:1", member.endpoint) as db:
        assert db.lock("a", timeout=0).acquire().held


def test_a_holder_that_was_frozen_until_the_end_gets_lost(
    kvorum_factory: Factory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after the machine was suspended: the time is up, but no timer has noticed it."""

    async def hold(endpoint: str) -> None:
        async with AsyncClient(endpoint) as db, db.lock("a", ttl=60):
            monkeypatch.setattr("kvorum.client.aio.holding.now", lambda: float("inf"))

    with kvorum_factory.member() as member, pytest.raises(Lost):
        asyncio.run(hold(member.endpoint))
