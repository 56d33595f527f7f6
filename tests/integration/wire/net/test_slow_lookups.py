"""Tests for DNS lookups that take longer than an attempt to connect."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from harness.async_runner import async_test, poll_until
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS
from harness.slow_dns import ManualResolver, make_slow_dns_env, patch_resolver
from kvorum import AsyncClient, Client, Error
from kvorum._member.bootstrap.dns_resolver import SrvRecord
from kvorum._member.peer.http_client import HttpClient
from kvorum._operations.proxy import tcp_gateway
from kvorum._wire.net import lookup
from kvorum._wire.net.async_lookup import wait_for_any_host
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.lookup import is_resolving, resolve_host, start_lookup
from kvorum._wire.net.tls.san_verification import PeerSanMismatchError, verify_peer_address
from kvorum.client.settings import CONNECT_TIMEOUT_SECONDS


@pytest.fixture
def resolver() -> Iterator[ManualResolver]:
    with patch_resolver() as resolver:
        yield resolver


@pytest.fixture
def server(members: MemberFactory, kvorum: Path) -> MemberProcess:
    return members(kvorum).start()


def resolve_ip(host: str) -> str:
    [(_, (ip, _))] = resolve_host(host, 1, 30)
    return ip


async def miss_result(resolver: ManualResolver, ip: str | None) -> None:
    """Let the lookup of a.test finish after two attempts to connect have given up."""
    for _ in range(2):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(Dialer().open_socket("a.test", 1), 0.01)
    resolver.respond("a.test", ip)
    await poll_until(lambda: not is_resolving("a.test"))


@async_test
async def test_retries_get_result_that_arrived_between_attempts(
    resolver: ManualResolver, caplog: pytest.LogCaptureFixture
) -> None:
    await miss_result(resolver, "127.0.0.1")
    assert resolve_ip("a.test") == resolve_ip("a.test") == "127.0.0.1"
    assert resolver.queries == ["a.test"]
    assert "the DNS lookup of a.test took" in caplog.text


@pytest.mark.parametrize("result", ["delivered", "fast", "failed", "expired"])
@async_test
async def test_other_results_are_not_reused(
    resolver: ManualResolver, monkeypatch: pytest.MonkeyPatch, result: str
) -> None:
    if result == "fast":
        monkeypatch.setattr(lookup, "SLOW_LOOKUP_SECONDS", 3600)
    if result == "expired":
        monkeypatch.setattr(lookup, "RETRY_WINDOW_SECONDS", 0)
    if result == "delivered":
        resolver.respond("a.test")
        resolve_ip("a.test")
    else:
        await miss_result(resolver, None if result == "failed" else "127.0.0.1")
    resolver.respond("a.test", "127.0.0.2")
    assert resolve_ip("a.test") == "127.0.0.2"


@async_test
async def test_dead_names_do_not_delay_others(resolver: ManualResolver) -> None:
    dead = [f"dead{number}.test" for number in range(64)]
    resolver.respond("unknown.test", None)
    asyncio.get_running_loop().call_later(0.1, resolver.respond, "a.test")
    await wait_for_any_host([*dead, "unknown.test", "a.test"])
    assert start_lookup("a.test").results
    assert all(map(is_resolving, dead))


@async_test
async def test_certificate_check_skips_dead_name(resolver: ManualResolver) -> None:
    resolver.respond("a.test")
    for _ in range(2):
        await verify_peer_address(
            {"subjectAltName": (("DNS", "dead.test"), ("DNS", "a.test"))}, "127.0.0.1"
        )
    assert sorted(resolver.queries) == ["a.test", "dead.test"]
    resolver.respond("b.test", "127.0.0.2")
    with pytest.raises(PeerSanMismatchError):
        await verify_peer_address({"subjectAltName": (("DNS", "b.test"),)}, "127.0.0.1")


FORK_SCRIPT = """
import atexit, os, socket, time
from kvorum._wire.net.lookup import resolve_host

socket.getaddrinfo = lambda *_: time.sleep(3600)
try:
    resolve_host("a.test", 1, 0.1)
except TimeoutError as error:
    print(error, flush=True)
socket.getaddrinfo = lambda host, *_: [(2, 0, 0, "", (host.decode(), 0))]
if os.fork() == 0:
    print(resolve_host("a.test", 1, 20), flush=True)
    os._exit(0)
os.wait()
atexit.register(lambda: print(resolve_host("b.test", 1, 20)))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "prelude", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"]
)
def test_hanging_lookup_blocks_neither_fork_nor_exit(prelude: str) -> None:
    output = subprocess.check_output(
        [sys.executable, "-c", prelude + FORK_SCRIPT], text=True, timeout=60
    )
    assert output.splitlines() == [
        "timed out during the DNS lookup of a.test",
        "[(2, ('a.test', 1))]",
        "[(2, ('b.test', 1))]",
    ]


@pytest.mark.slow
@async_test
async def test_clients_outlast_slow_lookup(resolver: ManualResolver, server: MemberProcess) -> None:
    slow, dead = (f"{name}.test:{server.client_port}" for name in ("a", "dead"))
    asyncio.get_running_loop().call_later(CONNECT_TIMEOUT_SECONDS + 0.5, resolver.respond, "a.test")
    with Client([slow, dead], timeout=30) as blocking:
        async with AsyncClient([slow, dead], timeout=30) as db:
            assert all(await asyncio.gather(db.revision(), asyncio.to_thread(blocking.revision)))
    assert resolver.queries.count("a.test") == 1


@pytest.mark.usefixtures("resolver")
@async_test
async def test_clients_name_the_lookup_that_used_up_their_time() -> None:
    message = "timed out during the DNS lookup of dead.test"
    with Client("dead.test", timeout=0.1) as blocking, pytest.raises(Error, match=message):
        blocking.revision()
    async with AsyncClient("dead.test", timeout=0.1) as db:
        with pytest.raises(Error, match=message):
            await db.revision()


@pytest.mark.slow
def test_command_for_specific_endpoint_outlasts_slow_lookup(
    tmp_path: Path, server: MemberProcess
) -> None:
    script = "from kvorum._cli.ctl.main import main; raise SystemExit(main())"
    flags = f"--endpoints=a.test:{server.client_port} --command-timeout=30s"
    subprocess.run(
        [sys.executable, "-c", script, *flags.split(), "endpoint", "status"],
        env=os.environ | make_slow_dns_env(tmp_path, CONNECT_TIMEOUT_SECONDS + 0.2),
        check=True,
    )


LOOKUP_IN_FINALIZER = """
from kvorum._wire.net.lookup import resolve_host

class Resource:
    def __del__(self):
        print(bool(resolve_host("localhost", 1, 30)))

resource = Resource()
"""

LOOKUPS_WITH_REAL_THREADS = """
from gevent import monkey
monkey.patch_all(thread=False)
import os
from kvorum._wire.net.lookup import resolve_host

before = len(os.listdir("/dev/fd"))
for _ in range(20):
    resolve_host("localhost", 1, 30)
assert len(os.listdir("/dev/fd")) < before + 20
"""


@pytest.mark.realtime
def test_lookup_works_while_interpreter_exits() -> None:
    output = subprocess.check_output(
        [sys.executable, "-c", LOOKUP_IN_FINALIZER], timeout=HANG_SECONDS
    )
    assert output.strip() == b"True"


@pytest.mark.realtime
def test_lookups_leak_nothing_if_gevent_has_not_patched_threads() -> None:
    pytest.importorskip("gevent")
    subprocess.run(
        [sys.executable, "-c", LOOKUPS_WITH_REAL_THREADS], check=True, timeout=HANG_SECONDS
    )


async def serve_http(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
        while await reader.readuntil(b"\r\n\r\n"):
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")


@pytest.mark.realtime
@async_test
async def test_forwarded_requests_share_open_connection_while_lookup_hangs(
    resolver: ManualResolver,
) -> None:
    with closing(await asyncio.start_server(serve_http, "127.0.0.1", 0)) as server:
        http, url = HttpClient(), f"http://a.test:{server.sockets[0].getsockname()[1]}"
        resolver.respond("a.test")
        await http.request("POST", url, "/", timeout=HANG_SECONDS)
        resolver.stall("a.test")
        await asyncio.gather(
            *(http.request("POST", url, "/", timeout=HANG_SECONDS) for _ in range(20))
        )
        assert is_resolving("a.test")
        await http.close()


@pytest.mark.slow
@async_test
async def test_gateway_keeps_client_during_slow_lookup(resolver: ManualResolver) -> None:
    with closing(await asyncio.start_server(serve_http, "127.0.0.1", 0)) as member:
        gateway = tcp_gateway.TcpGateway(
            [SrvRecord("a.test", member.sockets[0].getsockname()[1])], 60
        )
        with closing(
            await asyncio.start_server(gateway.forward_connection, "127.0.0.1", 0)
        ) as server:
            asyncio.get_running_loop().call_later(
                CONNECT_TIMEOUT_SECONDS + 0.3, resolver.respond, "a.test"
            )
            http, url = HttpClient(), f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            assert (await http.request("GET", url, "/", timeout=HANG_SECONDS)).status == 200
            await http.close()
