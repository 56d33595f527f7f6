"""`kvorum gateway`, in front of TCP servers that say who they are."""

from __future__ import annotations

import asyncio
import os
import ssl
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

from tests.harness.certificates import Authority
from tests.harness.dns_server import Records, name_server
from tests.harness.forked import launcher
from tests.harness.loops import story
from tests.harness.member import Member, MemberFactory
from tests.harness.ports import free_port
from tests.integration.proxy.proxy_kit import Front, eventually, memory, prepare, refusal

_WITH_NAME_SERVER = """
import sys
import dns.asyncresolver
from kvorum.commands.cli import proxies
resolver = dns.asyncresolver.Resolver(configure=False)
resolver.nameservers, resolver.port = ["127.0.0.1"], int(sys.argv[1])
names = proxies.Names(resolver)
proxies.Names = lambda: names
sys.exit(proxies.main(sys.argv[2:]))
"""


async def backend(port: int = 0, tls: ssl.SSLContext | None = None) -> tuple[asyncio.Server, int]:
    """Start a server that waits for the end of the request, and responds with its port and it."""
    port = port or free_port()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, RuntimeError):
            writer.write(b"%d" % port + await reader.read())
        writer.close()

    return await asyncio.start_server(serve, "127.0.0.1", port, ssl=tls), port


async def ask(gateway: Member, request: bytes = b"") -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", gateway.client_port)
    try:
        writer.write(request)
        writer.write_eof()
        return await reader.read()
    finally:
        writer.close()


async def reached(gateway: Member, connections: int) -> Counter[int]:
    return Counter([int(await ask(gateway)) for _ in range(connections)])


def gateway_to(members: MemberFactory, ports: list[int], *flags: str) -> Member:
    endpoints = ",".join(f"127.0.0.1:{port}" for port in ports)
    return prepare(members, "gateway", f"--endpoints={endpoints}", *flags).start()


async def discovering(members: MemberFactory, records: Records, *flags: str) -> Front:
    made = prepare(members, "gateway", "--discovery-srv=example.test", *flags)
    async with name_server(records) as names:
        command = [sys.executable, "-c", _WITH_NAME_SERVER, str(names._asking.port)]
        with made.log_path.open("ab") as log:
            made.process = launcher().start(command + made.command()[1:], {}, log)
        await asyncio.to_thread(made.wait_ready)
    return made


@story
async def test_members_take_turns_and_one_that_is_down_is_avoided(members: MemberFactory) -> None:
    (first, a), (second, b) = await backend(), await backend()
    gateway = gateway_to(members, [a, b])
    assert await reached(gateway, 4) == {a: 2, b: 2}
    first.close()
    assert await reached(gateway, 4) == {b: 4}
    first, _ = await backend(a)
    assert await reached(gateway, 4) == {b: 4}
    assert gateway.log_text().count("deactivated endpoint") == 1
    second.close()
    assert await reached(gateway, 1) == {a: 1}, "an avoided member is better than none"
    first.close()
    with suppress(ConnectionResetError):
        assert await ask(gateway) == b""


@story
async def test_a_member_is_used_again_after_the_retry_delay(members: MemberFactory) -> None:
    a, (second, b) = free_port(), await backend()
    gateway = gateway_to(members, [a, b], "--retry-delay=200ms")
    assert await reached(gateway, 2) == {b: 2}
    async with (await backend(a))[0], second, asyncio.timeout(30):
        while a not in await reached(gateway, 1):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@story
async def test_the_response_arrives_after_the_client_has_finished(members: MemberFactory) -> None:
    server, port = await backend()
    request = bytes(range(256)) * 10_000
    async with server:
        assert await ask(gateway_to(members, [port]), request) == b"%d" % port + request


@story
async def test_a_client_that_does_not_read_stops_the_member(members: MemberFactory) -> None:
    stalled, ended = asyncio.Event(), asyncio.Event()

    async def flood(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            for _ in range(200):
                writer.write(bytes(1 << 20))
                try:
                    await asyncio.wait_for(writer.drain(), 0.3)
                except TimeoutError:
                    stalled.set()
                    await writer.drain()
        stalled.set()
        ended.set()

    async with await asyncio.start_server(flood, "127.0.0.1", port := free_port()):
        gateway = gateway_to(members, [port])
        before = memory(gateway)
        _, writer = await asyncio.open_connection("127.0.0.1", gateway.client_port)
        await stalled.wait()
        assert not ended.is_set()
        assert memory(gateway) < before + 20
        writer.transport.abort()
        await ended.wait()


@story
async def test_connections_are_released(members: MemberFactory) -> None:
    server, port = await backend()
    gateway = gateway_to(members, [port])
    assert gateway.process is not None
    files = f"/proc/{gateway.process.pid}/fd"
    async with server:
        await ask(gateway)
        before = len(os.listdir(files))
        for index in range(20):
            _, writer = await asyncio.open_connection("127.0.0.1", gateway.client_port)
            (writer.close if index % 2 else writer.transport.abort)()
        await ask(gateway)
        await eventually(lambda: len(os.listdir(files)) <= before, "closed sockets")


@story
async def test_priorities_and_weights(members: MemberFactory) -> None:
    (first, heavy), (second, light), (third, spare) = [await backend() for _ in range(3)]
    texts = [f"1 9 {heavy} localhost.", f"1 1 {light} localhost.", f"2 99 {spare} localhost."]
    records = {("_etcd-client-blue._tcp.example.test.", "SRV"): texts}
    flags = "--insecure-discovery", "--discovery-srv-name=blue"
    gateway = await discovering(members, records, *flags)
    counts = await reached(gateway, 200)
    assert counts.keys() == {heavy, light}
    assert counts[heavy] > 150
    first.close()
    second.close()
    async with third:
        assert await reached(gateway, 2) == {spare: 2}


@pytest.mark.slow
@story
async def test_srv_records_are_verified_with_tls(members: MemberFactory, tmp_path: Path) -> None:
    """CVE-2020-15136. Only a member with a trusted certificate for the domain is used."""
    trusted, other = Authority(tmp_path / "trusted"), Authority(tmp_path / "other")
    pairs = [
        trusted.issue("genuine", ["example.test"]),
        trusted.issue("elsewhere", ["localhost"]),
        other.issue("forged", ["example.test"]),
    ]
    ports = []
    for pair in pairs:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(pair.cert, pair.key)
        ports.append((await backend(tls=context))[1])
    ports.append((await backend())[1])
    texts = [f"0 0 {port} localhost." for port in ports]
    records = {
        ("_etcd-client-ssl._tcp.example.test.", "SRV"): texts[:3],
        ("_etcd-client._tcp.example.test.", "SRV"): texts[3:],
    }
    for flag, used in (
        (f"--trusted-ca-file={trusted.ca}", ports[:1]),
        ("--insecure-discovery", ports),
        ("--endpoints=localhost:9", [9]),  # the system's CAs have signed none of them
    ):
        entries = (await discovering(members, records, flag)).log_entries()
        [ready] = [entry for entry in entries if entry["msg"].startswith("ready")]
        assert set(ready["endpoints"]) == {f"localhost:{port}" for port in used}


@pytest.mark.parametrize("command", ["gateway", "grpc-proxy"])
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "0.0.0.0"])
def test_its_own_address_is_refused(members: MemberFactory, command: str, host: str) -> None:
    """CVE-2020-15114: it would connect to itself until it runs out of file descriptors."""
    port = free_port()
    flags = f"--listen-addr=127.0.0.1:{port}", f"--endpoints=127.0.0.1:9,{host}:{port}"
    assert f"{host}:{port} is the same as --listen-addr" in refusal(members, command, *flags)


def test_other_hosts_may_have_the_same_port(members: MemberFactory) -> None:
    gateway = prepare(members, "gateway")
    hosts = "127.0.0.2", "[fe80::1%nowhere]"  # the second one fails to resolve, without DNS
    gateway.flags += [f"--endpoints={host}:{gateway.client_port}" for host in hosts]
    gateway.start()
